//! The ports that labels have lost to a host's program (ADR 73). A label must not take such a port
//! while the program restarts, so the records last until the next deployment.

use std::collections::BTreeSet;

use weft_api::NetworkId;
use weft_api::access::{PortMapping, PortRange};
use weft_api::control::AgentError;

use super::declarations::{self, Declarer};
use super::requesters::Origin;
use super::{Published, published, service_of};
use crate::records::{ClosedPorts, PortRefusal, Writes};
use crate::state::State;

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
    pub fn refusal(&self, state: &State) -> Option<AgentError> {
        let refusal = state.records.port_refusals.get(&(self.network, self.key.clone()))?;
        let origins = self.origin.as_ref().zip(refusal.origin.as_ref());
        let is_own = origins.is_none_or(|(own, refused)| own == refused);
        (is_own && self.rank <= refusal.rank).then(|| refusal.error.clone())
    }

    /// Records that a node has refused the ports, and removes the refusals of past services.
    pub fn refuse(&self, state: &State, error: AgentError) -> Writes {
        let declarers = declarations::of_network(state, self.network);
        let refusals = &state.records.port_refusals;
        let past = refusals.iter(state).filter(|((network, key), _)| {
            let is_declared = declarers.iter().any(|it| it.declaration.service == service_of(key));
            *network == self.network && !is_declared
        });
        let mut writes = Writes::from_iter(past.map(|(key, _)| refusals.put(key, None)));
        let refusal = PortRefusal { rank: self.rank, error, origin: self.origin.clone() };
        writes.push(refusals.put(&(self.network, self.key.clone()), Some(&refusal)));
        writes
    }
}

/// Returns the ports of a record that stay closed on this node, until another container's labels
/// replace the record.
pub fn closed(state: &State, key: &(NetworkId, String), record: &Published) -> Vec<PortMapping> {
    let stored = state.records.closed_ports.get(&(key.0, state.id(), key.1.clone()));
    let lost = stored.filter(|it| it.labels_of == record.labels_of);
    let lost = lost.map(|it| PortRange::expand(&it.ports)).unwrap_or_default();
    let ports = record.publication.ports.iter().copied();
    ports.filter(|port| lost.iter().any(|one| one.overlaps(port))).collect()
}

/// Lists the published ports that this node has not lost.
pub fn remaining(state: &State) -> Vec<PortMapping> {
    let mut all = Vec::new();
    for (key, record) in published(state) {
        let lost = closed(state, &key, &record);
        all.extend(record.publication.ports.into_iter().filter(|port| !lost.contains(port)));
    }
    all
}

/// Records the ports of labels that this host's programs use, and deletes the records that a
/// redeployment has ended.
pub fn close(state: &State, busy: &BTreeSet<PortMapping>) -> Writes {
    let (table, mut writes) = (&state.records.closed_ports, Writes::new());
    for (key, record) in published(state).iter().filter(|(_, it)| it.labels_of.is_some()) {
        let before = closed(state, key, record);
        let mut ports = record.publication.ports.clone();
        ports.retain(|port| busy.contains(port) || before.contains(port));
        let (own, labels_of) = ((key.0, state.id(), key.1.clone()), record.labels_of);
        if ports != before || table.get(&own).is_some_and(|it| it.labels_of != labels_of) {
            let ports = PortRange::for_records(&ports);
            let closed = (!ports.is_empty()).then_some(ClosedPorts { labels_of, ports });
            writes.push(table.put(&own, closed.as_ref()));
        }
    }
    writes
}
