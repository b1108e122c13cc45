//! Readmits a node that an eviction has locked out (ADR 75).
//!
//! Replicated records do not name their source, so the node replaces all of them with the
//! cluster's. A temporary [`Node`] with only this node's own logs fetches those records. It neither
//! votes nor allocates, and its writes take effect in one transaction with the new key.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_api::{NodeId, Space, Write};
use weft_networkdb::{JoinRefusal, Output};

use super::voting;
use crate::endpoints::{End, Endpoint, EndpointCommand};
use crate::{Effect, IPAM, Node, NodeConfig, RestoreError};

/// The agent serves no requests during a readmission.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Marks endpoints as unchecked against the cluster's records. It is a key in [`Space::Node`].
pub(crate) const UNCHECKED: &[u8] = b"readmitted";

#[derive(Debug)]
pub(crate) struct Readmission {
    /// The removals of the old records, followed by the cluster's records.
    writes: Vec<Write>,
    /// `None` once the result has been reported.
    pub(crate) deadline: Option<Instant>,
}

impl Node {
    /// Starts the temporary node, with a new boot and only the operator's key in `config`. After
    /// [`Effect::Joined`] or [`Effect::JoinFailed`], the caller must start again from its disk.
    ///
    /// # Errors
    /// [`RestoreError`] if a record cannot be decoded.
    pub fn for_readmission(
        config: NodeConfig,
        stored: Vec<(Space, Vec<u8>, Vec<u8>)>,
        seeds: &[SocketAddr],
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let (mut own, foreign): (Vec<_>, Vec<_>) =
            stored.into_iter().partition(|(space, key, _)| is_own(config.node, *space, key));
        // Without its write counts in `Space::Node`, the node would consider itself restored.
        own.retain(|(space, ..)| matches!(space, Space::Logs | Space::Proposals | Space::Node));
        let removals = foreign.into_iter().map(|(space, key, _)| Write { space, key, value: None });
        let writes = removals.chain([mark_unchecked(true)]).collect();
        let mut node = Self::new(config, own, now)?;
        // The empty allocator's write would reset the stored allocator's boot count.
        node.outputs.clear();
        node.readmission = Some(Readmission { writes, deadline: Some(now + TIMEOUT) });
        node.with_db(now, |db| db.join(seeds, now));
        Ok(node)
    }

    /// Returns whether this node comes from [`Self::for_readmission`]. Such a node knows none of
    /// the host's endpoints.
    pub const fn is_readmitting(&self) -> bool {
        self.readmission.is_some()
    }
}

fn is_own(node: NodeId, space: Space, key: &[u8]) -> bool {
    weft_networkdb::is_own_record(node, space, key)
        && (space != Space::Ipam || weft_ipam::is_own_record(key))
        && (space != Space::Node || !key.starts_with(voting::KEY_PREFIX))
}

fn mark_unchecked(is_unchecked: bool) -> Write {
    Write { space: Space::Node, key: UNCHECKED.to_vec(), value: is_unchecked.then(|| vec![1]) }
}

/// Returns an output of the database if the node may handle it as usual.
#[expect(clippy::wildcard_enum_match_arm, reason = "a new output must be dropped too")]
pub(crate) fn filter(node: &mut Node, output: Output) -> Option<Output> {
    let Some(readmission) = &mut node.readmission else { return Some(output) };
    readmission.deadline?;
    let result = match output {
        Output::Persist(write) if !is_own(node.id, write.space, &write.key) => {
            readmission.writes.push(write);
            return None;
        }
        Output::Persist(_)
        | Output::Datagram { .. }
        | Output::OpenStream { .. }
        | Output::StreamFrame { .. }
        | Output::CloseStream { .. } => return Some(output),
        Output::JoinFailed { reason } => Effect::JoinFailed(reason),
        Output::RolledBack { reason } => Effect::RolledBack(reason),
        // A node also becomes ready if its peers fail before they have sent anything.
        Output::Ready if has_records(node) => Effect::Joined,
        _ => return None,
    };
    finish(node, result);
    None
}

fn has_records(node: &Node) -> bool {
    node.state.records.has_ranges
        && node.db.members().any(|member| member.id != node.id && member.state.is_live())
}

pub(crate) fn handle_timeout(node: &mut Node, now: Instant) {
    if node.readmission.as_ref().and_then(|one| one.deadline).is_some_and(|due| due <= now) {
        let reason = "this node could not fetch the records of all live members".to_owned();
        finish(node, Effect::JoinFailed(JoinRefusal::Unreachable(reason)));
    }
}

fn finish(node: &mut Node, result: Effect) {
    let Some(readmission) = &mut node.readmission else { return };
    readmission.deadline = None;
    // A node that must take a new id needs the new key too.
    if !matches!(result, Effect::JoinFailed(_)) {
        node.outputs.extend(readmission.writes.drain(..).map(Effect::Persist));
        node.outputs.push_back(Effect::Keys(node.db.key_ring().clone()));
    }
    node.outputs.push_back(result);
}

/// Deletes the endpoints and reservations whose network or address the cluster's records do not
/// confirm. Every start repeats this until none is left.
pub(crate) fn release_unconfirmed(node: &mut Node, now: Instant) {
    let mut confirmed = Vec::new();
    for (space, address, purpose) in node.ipam.endpoint_allocations() {
        let weft_ipam::Space::Subnet { network, .. } = space else { continue };
        if node.ipam.owner(space, address) == Some(node.id) {
            confirmed.push((network, address));
            continue;
        }
        // Deleting the endpoint would not release an address of an unknown network.
        node.ipam.release(space, address, &purpose, now);
        if let Some(reservation) = node.state.endpoints.booking(network, address).cloned() {
            node.drop_reservation(&reservation, now);
        }
    }
    let is_unconfirmed = |endpoint: &&Endpoint| {
        let Some(network) = node.db.definition(endpoint.network) else {
            return !node.db.is_deleted(endpoint.network);
        };
        let is_borrowed = |ip| endpoint.engine.as_ref().is_some_and(|it| it.borrowed.contains(&ip));
        let is_confirmed = |ip| is_borrowed(ip) || confirmed.contains(&(network.id, ip));
        network.ipam == IPAM && !endpoint.addresses().all(|address| is_confirmed(address.ip()))
    };
    let unconfirmed: Vec<Endpoint> =
        node.state.endpoints.all().filter(is_unconfirmed).cloned().collect();
    if unconfirmed.is_empty() {
        node.persist(mark_unchecked(false));
    }
    for endpoint in unconfirmed {
        node.queue(endpoint.id, EndpointCommand::End(End::Always), None);
        node.outputs.push_back(Effect::Alarm(format!(
            "container `{}` was detached from network `{}`, because it got its network or address \
             while this node was locked out of the cluster; recreate the container",
            endpoint.called(),
            endpoint.network_name
        )));
    }
}
