//! The replication state of peers: which are up, hidden or removed.

use std::time::Instant;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::NodeId;
use weft_collections::{Shared, SortedMap, SortedSet};

/// One member.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    /// False if the peer has failed, or is known only from disk so far.
    pub(crate) is_up: bool,
    /// Whether the peer has been failed for so long that reads hide its entries.
    pub(crate) hidden: bool,
}

/// All members but this node.
#[derive(Debug)]
pub(crate) struct Peers {
    known: SortedMap<NodeId, Peer>,
    /// The peers with which the cluster-wide records have been synchronised since they last came
    /// up.
    pub(crate) synced: Shared<SortedSet<NodeId>>,
    /// Failed members that are to be hidden, and when.
    to_hide: SortedMap<NodeId, Instant>,
    /// The items of `to_hide`, sorted by time, because the next deadline is read after every input.
    by_time: SortedSet<(Instant, NodeId)>,
    /// Nodes that left or were removed with `weft forget`. The set only grows, and converges on all
    /// nodes.
    gone: SortedSet<NodeId>,
    rng: ChaCha8Rng,
}

impl Peers {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        Self {
            known: SortedMap::new(),
            synced: Shared::default(),
            to_hide: SortedMap::new(),
            by_time: SortedSet::new(),
            gone: SortedSet::new(),
            rng: ChaCha8Rng::from_seed(seed),
        }
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&Peer> {
        self.known.get(&node)
    }

    pub(crate) fn get_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.known.get_mut(&node)
    }

    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    /// Adds a peer unless it is already known.
    pub(crate) fn add(&mut self, node: NodeId) -> &mut Peer {
        self.known.entry(node).or_insert(Peer { is_up: false, hidden: false })
    }

    /// Removes a peer permanently. Returns false if it was already removed.
    pub(crate) fn remove(&mut self, node: NodeId) -> bool {
        self.known.remove(&node);
        self.set_synced(node, false);
        self.hide_never(node);
        self.gone.insert(node)
    }

    pub(crate) fn is_gone(&self, node: NodeId) -> bool {
        self.gone.contains(&node)
    }

    pub(crate) fn is_hidden(&self, node: NodeId) -> bool {
        self.known.get(&node).is_some_and(|peer| peer.hidden)
    }

    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.known.get(&node).is_some_and(|peer| peer.is_up)
    }

    pub(crate) fn up(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.known.iter().filter(|(_, peer)| peer.is_up).map(|(node, _)| *node)
    }

    /// Copies the set for its snapshots only if it changes.
    pub(crate) fn set_synced(&mut self, node: NodeId, is_synced: bool) {
        match (self.synced.contains(&node), is_synced && self.known.contains_key(&node)) {
            (false, true) => _ = self.synced.insert(node),
            (true, false) => _ = self.synced.remove(&node),
            (true, true) | (false, false) => {}
        }
    }

    pub(crate) fn unsynced(&self) -> Vec<NodeId> {
        self.up().filter(|node| !self.synced.contains(node)).collect()
    }

    /// When the next failed member is to be hidden.
    pub(crate) fn next_hide(&self) -> Option<Instant> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Schedules hiding a failed peer, unless it is already hidden or scheduled.
    pub(crate) fn hide_later(&mut self, node: NodeId, at: Instant) {
        if !self.is_hidden(node) {
            self.by_time.insert((*self.to_hide.entry(node).or_insert(at), node));
        }
    }

    /// Cancels the timer that would hide a failed peer's entries, because the peer has returned,
    /// was removed, or is already hidden.
    pub(crate) fn hide_never(&mut self, node: NodeId) {
        if let Some(at) = self.to_hide.remove(&node) {
            self.by_time.remove(&(at, node));
        }
    }

    pub(crate) fn due_to_hide(&self, now: Instant) -> Vec<NodeId> {
        self.by_time.iter().take_while(|(at, _)| *at <= now).map(|(_, node)| *node).collect()
    }

    pub(crate) fn random(&mut self, below: usize) -> usize {
        (self.rng.next_u64() % below.max(1) as u64) as usize
    }

    /// Picks `count` of the candidates at random, in random order.
    pub(crate) fn pick(&mut self, mut from: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        let count = count.min(from.len());
        for index in 0..count {
            let other = index + self.random(from.len() - index);
            from.swap(index, other);
        }
        from.truncate(count);
        from
    }
}
