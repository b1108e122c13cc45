//! The service backends on other nodes that the agent knew before it restarted.
//!
//! The peers' tables arrive only after the agent has started, and not at all while a peer's agent
//! is down. Published ports must keep working until then, so they use these backends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, NodeId};
use weft_networkdb::MemberState;

use crate::{HOSTNAMES_TABLE, Hostnames, Node};

/// How long to wait for a peer's table entries. If a peer has been alive for this long and has no
/// entries in a network, it is assumed to have no containers there.
const SYNC_DELAY: Duration = Duration::from_secs(10);

/// A healthy backend on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerBackend {
    pub(super) network: NetworkId,
    pub(super) node: NodeId,
    pub(super) hostnames: Hostnames,
}

/// The backends on other nodes that the agent knew before its restart, and those to store for its
/// next start.
#[derive(Debug, Clone, Default)]
pub struct BackendMemory {
    pub(super) inherited: Vec<PeerBackend>,
    pub(super) current: Vec<PeerBackend>,
    alive_since: BTreeMap<NodeId, Instant>,
}

impl BackendMemory {
    /// Starts with the backends that [`Self::current`] returned before the agent restarted.
    pub fn new(stored: Vec<PeerBackend>) -> Self {
        Self { inherited: stored.clone(), current: stored, alive_since: BTreeMap::new() }
    }

    /// The service backends on other nodes, as of the last call of [`desired`](super::desired()).
    pub fn current(&self) -> &[PeerBackend] {
        &self.current
    }

    /// Drops the backends that were remembered for a peer from before this agent restarted, once
    /// that peer's current backends are known.
    pub fn expire(&mut self, node: &Node, now: Instant) {
        let networks: BTreeSet<_> = self.inherited.iter().map(|one| one.network).collect();
        let entries = |id| node.db().walk_counting(id, HOSTNAMES_TABLE).into_iter();
        let heard = networks.into_iter().flat_map(|id| entries(id).map(move |one| (id, one.owner)));
        let heard: BTreeSet<_> = heard.collect();
        self.inherited.retain(|backend| {
            let Some(peer) = node.db().member(backend.node) else { return false };
            if peer.state != MemberState::Alive {
                self.alive_since.remove(&peer.id);
            }
            let has_synced = peer.state == MemberState::Alive
                && now >= *self.alive_since.entry(peer.id).or_insert(now) + SYNC_DELAY;
            !has_synced && !peer.state.is_gone() && !heard.contains(&(backend.network, peer.id))
        });
    }
}
