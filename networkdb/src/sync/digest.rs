//! Anti-entropy, first phase: detecting differences by comparing hashes (rule 9 in `sync.rs`).

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{NetworkId, NodeId};
use weft_collections::{Shared, SortedSet};

use super::message::{Message, ReplyMode};
use super::output::Carrier;
use super::{ATTACHMENTS, Sync};
use crate::table::replica::Replica;

/// Maximum number of extra messages of each kind per anti-entropy round: checks of peers whose
/// cluster-wide records are not synchronised yet, announcements for networks that this node has
/// detached from, and requests to peers that have detached.
const EXTRA_CHECKS: usize = 16;

impl Sync {
    /// Runs one anti-entropy round. Sends hashes to enough random peers that each network shared
    /// with a live peer is compared at least once.
    pub(crate) fn round(&mut self, now: Instant) {
        let tenth = self.timing.round / 10;
        let jitter = self.peers.random(201);
        let jitter = tenth * u32::try_from(jitter).unwrap_or(0) / 100;
        self.next_round = now + self.timing.round - tenth + jitter;
        self.written.retain(|_, at| now.saturating_duration_since(*at) < self.timing.round);
        let up: Vec<NodeId> = self.peers.up().collect();
        let walk = self.peers.pick(up, usize::MAX);
        let mut covered = SortedSet::new();
        let mut checked = SortedSet::new();
        for peer in walk {
            let shared = self.shared(peer);
            if shared.iter().all(|network| covered.contains(network)) {
                continue;
            }
            covered.extend(shared);
            checked.insert(peer);
            self.check(peer);
        }
        let unsynced = self.peers.unsynced().into_iter().filter(|peer| !checked.contains(peer));
        unsynced.take(EXTRA_CHECKS).collect::<Vec<_>>().into_iter().for_each(|p| self.check(p));
        self.announce_detached(EXTRA_CHECKS);
        self.pull_from_detached(EXTRA_CHECKS);
    }

    /// Brings the next anti-entropy round forward after a change.
    pub(crate) fn round_soon(&mut self, now: Instant) {
        self.next_round = self.next_round.min(now + self.timing.soon);
    }

    /// Sends a peer one hash of all shared state.
    pub(crate) fn check(&mut self, peer: NodeId) {
        let synced = self.records_synced(peer);
        let wish = if synced { ReplyMode::Difference } else { ReplyMode::Word };
        let hash = self.shared_hash(peer);
        self.send(vec![peer], Message::Check { hash, wish }, Carrier::Datagram);
    }

    pub(crate) fn take_check(&mut self, from: NodeId, hash: u64, wish: ReplyMode, now: Instant) {
        if hash != self.shared_hash(from) {
            // The hashes differ, and the repair takes four datagrams. Run the next round soon, in
            // case one of those datagrams is lost.
            self.round_soon(now);
            let hash_of = |network: &NetworkId| {
                (*network, self.replicas.get(network).map_or(0, |replica| replica.hash()))
            };
            let networks: Vec<_> = self.shared(from).iter().map(hash_of).collect();
            let carrier = self.carrier(networks.len() * 25);
            let message = Message::Hashes { records: self.records.root(), networks };
            return self.send(vec![from], message, carrier);
        }
        self.take_same(from);
        if wish == ReplyMode::Word {
            self.send(vec![from], Message::Same, Carrier::Datagram);
        }
    }

    /// Records that a peer has the same shared state as this node.
    pub(crate) fn take_same(&mut self, from: NodeId) {
        self.compared.extend(self.shared(from));
        self.mark_synced(from);
    }

    pub(crate) fn take_hashes(
        &mut self,
        from: NodeId,
        records: u64,
        networks: Vec<(NetworkId, u64)>,
        now: Instant,
    ) {
        self.round_soon(now);
        self.compare_records(from, records, now);
        for (network, hash) in networks {
            let own = self.replicas.get(&network).map_or(0, |replica| replica.hash());
            if self.holds(network) && hash == own {
                self.compared.insert(network);
            } else if self.holds(network) && !self.is_fetching(network, now) {
                self.exchange(network, from, now);
            }
        }
    }

    /// Requests a whole network from a random attached peer, after an attach.
    pub(crate) fn fetch(&mut self, network: NetworkId, now: Instant) {
        let up: Vec<NodeId> =
            self.peers.up().filter(|node| self.takes_part(*node, network)).collect();
        if let Some(peer) = self.peers.pick(up, 1).pop() {
            self.exchange(network, peer, now);
        }
    }

    /// Returns whether a request for a network's tables is outstanding.
    pub fn is_fetching(&self, network: NetworkId, now: Instant) -> bool {
        self.exchanges.get(&network).is_some_and(|(_, until)| *until > now)
    }

    /// Requests the tables of attached networks for which this node has no records from peers. An
    /// earlier request may have been impossible, because at startup this node knew no peer to ask.
    pub(crate) fn fetch_unheard(&mut self, now: Instant) {
        for network in self.attachments(self.node) {
            let own_only = |replica: &Replica| replica.logs().all(|(owner, _)| owner == self.node);
            let unheard = self.replicas.get(&network).is_none_or(own_only);
            if unheard && !self.is_fetching(network, now) {
                self.fetch(network, now);
            }
        }
    }

    /// Sends a peer the sequence numbers that this node has received of each log of a network.
    pub(crate) fn exchange(&mut self, network: NetworkId, peer: NodeId, now: Instant) {
        self.exchanges.insert(network, (peer, now + self.timing.exchange));
        let extents =
            self.replicas.get(&network).map(|replica| replica.extents()).unwrap_or_default();
        let carrier = self.carrier(extents.len() * 40);
        self.send(vec![peer], Message::Heads { network, extents }, carrier);
    }

    /// Returns the networks that both this node and a peer are attached to, sorted. The list starts
    /// with `ATTACHMENTS`, which all nodes share.
    fn shared(&self, peer: NodeId) -> Vec<NetworkId> {
        let both = |(_, nodes): &(&NetworkId, &Shared<BTreeSet<NodeId>>)| {
            nodes.contains(&peer) && nodes.contains(&self.node)
        };
        let networks = self.attached.iter().filter(both).map(|(network, _)| *network);
        std::iter::once(ATTACHMENTS).chain(networks).collect()
    }

    fn shared_hash(&self, peer: NodeId) -> u64 {
        let hashes = self
            .shared(peer)
            .into_iter()
            .filter_map(|network| self.replicas.get(&network).map(|replica| replica.hash()));
        hashes.fold(self.records.root(), u64::wrapping_add)
    }

    /// Selects a datagram or a stream for a message of about this size.
    pub(crate) fn carrier(&self, bytes: usize) -> Carrier {
        if bytes > self.limits.datagram_bytes { Carrier::Stream } else { Carrier::Datagram }
    }
}
