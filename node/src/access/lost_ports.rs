//! The ports that labels have lost to a host's program (ADR 73). A label must not take such a port
//! while the program restarts, so the records last until the next deployment.

use std::collections::BTreeSet;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::access::{PortMapping, PortRange};
use weft_api::control::AgentError;
use weft_api::{EndpointId, NetworkId};
use weft_networkdb::RecordError;

use super::declarations::{self, Declarer};
use super::requesters::Origin;
use super::{Published, published, read, records, service_of, write};
use crate::Node;

/// The tag of a [`Refusal`]. Its key is the service's name and its containers' [`Origin`].
const REFUSAL: u8 = b'u';
/// The tag of [`Closed`]. Its key is the node's id and the key of the published ports.
pub(super) const CLOSED: u8 = b'c';

/// A node has refused a label's ports, so they are published on no node.
#[derive(Serialize, Deserialize)]
struct Refusal {
    /// The highest rank of the declarations that were refused.
    rank: u64,
    error: AgentError,
    /// Tells apart two Compose services whose keys are equal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<Vec<u8>>,
}

/// Published ports that one node could not open.
#[derive(Default, Serialize, Deserialize)]
struct Closed {
    labels_of: Option<EndpointId>,
    ports: Vec<PortRange>,
}

/// The containers of one origin that request ports for a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deployment {
    network: NetworkId,
    key: String,
    origin: Option<Vec<u8>>,
    /// Rises when one of the containers starts or gets other labels, but not when one exits.
    rank: u64,
}

impl Deployment {
    /// Returns the deployment of `first`, which is one of a service's `declarers`.
    pub fn of(network: NetworkId, first: &Declarer, declarers: &[Declarer]) -> Self {
        let service = &first.declaration.service;
        let ranks =
            declarers.iter().filter(|one| one.origin.matches(&first.origin)).map(|one| one.rank);
        let rank = ranks.max().unwrap_or_default();
        let key = match first.origin {
            Origin::Compose(project, name) => {
                format!("{service}:{:x}:{:x}", project.digest(), name.digest())
            }
            Origin::Swarm => format!("{service}:swarm"),
            Origin::Other => service.clone(),
        };
        Self { network, key, origin: first.origin.hashes(), rank }
    }

    /// Returns why a node has refused the ports of this deployment.
    pub fn refusal(&self, node: &Node) -> Option<AgentError> {
        let refusal: Refusal = read(node, (self.network, REFUSAL, self.key.as_bytes()))?;
        let origins = self.origin.as_ref().zip(refusal.origin.as_ref());
        let is_own = origins.is_none_or(|(own, refused)| own == refused);
        (is_own && self.rank <= refusal.rank).then_some(refusal.error)
    }

    /// Records that a node has refused the ports, and removes the refusals of past services.
    ///
    /// # Errors
    /// The replicated database refused the record.
    pub fn refuse(
        &self,
        node: &mut Node,
        error: AgentError,
        now: Instant,
    ) -> Result<(), RecordError> {
        let declarers = declarations::of_network(node, self.network);
        let past = records::<Refusal>(node, REFUSAL).filter_map(|(network, key, _)| {
            let service = service_of(std::str::from_utf8(key).ok()?);
            let is_declared = declarers.iter().any(|one| one.declaration.service == service);
            (network == self.network && !is_declared).then(|| key.to_vec())
        });
        for key in past.collect::<Vec<_>>() {
            write(node, (self.network, REFUSAL, &key), None::<Refusal>, now)?;
        }
        let refusal = Refusal { rank: self.rank, error, origin: self.origin.clone() };
        write(node, (self.network, REFUSAL, self.key.as_bytes()), Some(refusal), now)
    }
}

fn own_key(node: &Node, key: &str) -> Vec<u8> {
    [node.id().as_bytes(), key.as_bytes()].concat()
}

/// Returns the ports of a record that stay closed on this node, until another container's labels
/// replace the record.
pub fn closed(node: &Node, key: &(NetworkId, String), record: &Published) -> Vec<PortMapping> {
    let stored = read::<Closed>(node, (key.0, CLOSED, &own_key(node, &key.1)));
    let lost = stored.filter(|it| it.labels_of == record.labels_of).unwrap_or_default().ports;
    let lost = PortRange::expand(&lost);
    let ports = record.publication.ports.iter().copied();
    ports.filter(|port| lost.iter().any(|one| one.overlaps(port))).collect()
}

/// Lists the published ports that this node has not lost.
pub fn remaining(node: &Node) -> Vec<PortMapping> {
    let mut all = Vec::new();
    for (key, record) in published(node) {
        let lost = closed(node, &key, &record);
        all.extend(record.publication.ports.into_iter().filter(|port| !lost.contains(port)));
    }
    all
}

/// Records the ports of labels that this host's programs use, and deletes the records that a
/// redeployment has ended.
///
/// # Errors
/// The replicated database refused a record.
pub fn close(
    node: &mut Node,
    busy: &BTreeSet<PortMapping>,
    now: Instant,
) -> Result<(), RecordError> {
    for (key, record) in published(node).iter().filter(|(_, it)| it.labels_of.is_some()) {
        let before = closed(node, key, record);
        let mut ports = record.publication.ports.clone();
        ports.retain(|port| busy.contains(port) || before.contains(port));
        let (own, labels_of) = (own_key(node, &key.1), record.labels_of);
        let stored = read::<Closed>(node, (key.0, CLOSED, &own));
        if ports != before || stored.is_some_and(|it| it.labels_of != labels_of) {
            let ports = PortRange::for_peers(&ports);
            let closed = (!ports.is_empty()).then_some(Closed { labels_of, ports });
            write(node, (key.0, CLOSED, &own), closed, now)?;
        }
    }
    Ok(())
}
