//! The database's rules for mesh nodes (ADR 101), and its part of their introductions.
//!
//! A mesh node's streams run inside WireGuard. A removed node gets no tunnel, and so must learn of
//! its removal without a stream.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_api::mesh::{is_mesh_address, is_mesh_pair};

use crate::db::{Joining, NetworkDb};
use crate::output::{RolledBackBy, StreamId};

/// How long a starting node waits for the records of a peer in a mesh pair.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

impl NetworkDb {
    /// Returns whether this node becomes ready without a peer's records, as if the peer had failed.
    /// Indirect probes can keep a peer alive that has no tunnel to this node.
    pub(super) fn stops_awaiting(&self, node: NodeId, now: Instant) -> bool {
        let own = self.config.advertise.ip();
        let has_records = || {
            let is_restored = !self.asked_to_join && !is_mesh_address(own);
            is_restored || self.membership.alive().any(|it| self.sync.records_synced(it.id))
        };
        now >= self.syncing_since + SYNC_TIMEOUT
            && self.member(node).is_some_and(|peer| is_mesh_pair(own, peer.addr.ip()))
            && has_records()
    }

    /// Returns whether a mesh node's hello has bypassed WireGuard. A node that became a member in
    /// that way would be alive without receiving anything.
    pub(super) fn bypasses_tunnel(&self, stream: StreamId, sender: SocketAddr) -> bool {
        is_mesh_address(sender.ip()) && self.streams.source(stream) != Some(sender.ip())
    }

    /// Returns whether an unfinished eviction forbids all communication with a node.
    pub fn is_excluded_by_eviction(&self, node: NodeId) -> bool {
        self.is_fenced(node)
    }

    /// Returns whether this node would admit a new node now.
    pub fn admits_new_nodes(&self) -> bool {
        self.is_shut().is_none() && !self.rolled_back && self.membership.roster().has_room()
    }

    /// Returns whether a peer has answered since this process started, and is not under suspicion.
    pub fn is_in_contact(&self, node: NodeId) -> bool {
        let is_alive = self.member(node).is_some_and(|it| it.state == crate::MemberState::Alive);
        is_alive && !self.membership.roster().is_unheard(node)
    }

    /// Handles a peer's report that this node was removed. As in a handshake, a removed node cannot
    /// remove this one.
    pub fn handle_removal_report(&mut self, by: NodeId, address: SocketAddr) {
        if self.join == Joining::Idle && !self.is_forgotten(by) && !self.is_fenced(by) {
            self.told_by = Some(address);
            self.roll_back(RolledBackBy::Forgotten);
        }
    }

    /// Dials all unreachable peers and join addresses without waiting for their backoff.
    pub fn redial(&mut self, now: Instant) {
        self.dialer.retry_now(now);
        self.dial(now);
    }
}
