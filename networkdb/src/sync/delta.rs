//! Anti-entropy, second phase: sending and requesting the differences.

use std::time::{Duration, Instant};

use weft_api::{NetworkId, NodeId};

use super::message::{Delta, Message, ReplyMode, Rest};
use super::output::Carrier;
use super::receive::Accept;
use super::{ATTACHMENTS, Sync};
use crate::table::log::{Extent, Log};
use crate::table::record::Record;
use crate::table::replica::Replica;

/// Maximum number of requests for records that were announced but have not arrived. After that,
/// anti-entropy delivers the records.
const PULLS_MAX: u32 = 5;

/// A log for which a peer announced new records that have not arrived.
#[derive(Debug)]
pub(crate) struct Awaited {
    /// The peer that announced it.
    pub(crate) from: NodeId,
    /// The announced sequence number, up to which this node expects records.
    pub(crate) head: u64,
    /// When to request the missing records.
    pub(crate) due: Instant,
    pause: Duration,
    pulled: u32,
}

impl Sync {
    /// Compares a peer's received sequence numbers for a network's logs with this node's. Sends the
    /// records that the peer lacks, and requests those that this node lacks.
    pub(crate) fn take_heads(
        &mut self,
        from: NodeId,
        network: NetworkId,
        extents: Vec<(NodeId, Extent)>,
    ) {
        if !self.is_canonical(&extents) {
            return;
        }
        let wanted: Vec<_> = extents
            .iter()
            .filter_map(|(owner, theirs)| self.wants(from, network, *owner, theirs))
            .collect();
        let theirs = |owner: NodeId| {
            let found = extents.binary_search_by_key(&owner, |(owner, _)| *owner);
            found.map(|index| extents[index].1.clone()).unwrap_or_default()
        };
        let logs = self.replicas.get(&network).into_iter().flat_map(Replica::logs);
        let asked = logs.map(|(owner, _)| (owner, theirs(owner))).collect();
        self.serve(from, network, asked);
        self.pull(from, network, wanted);
    }

    pub(crate) fn take_pull(
        &mut self,
        from: NodeId,
        network: NetworkId,
        extents: Vec<(NodeId, Extent)>,
    ) {
        if self.is_canonical(&extents) {
            self.serve(from, network, extents);
        }
    }

    /// Handles a peer's announcement of the latest sequence numbers (heads) of logs. Missing
    /// records may still be in flight, so they are requested only after a delay.
    pub(crate) fn take_announce(
        &mut self,
        from: NodeId,
        network: NetworkId,
        heads: Vec<(NodeId, u64)>,
        wish: ReplyMode,
        now: Instant,
    ) {
        let mut held = Vec::new();
        for (owner, head) in heads {
            let theirs = Extent { head: head.min(Record::NUMBER_MAX), ..Extent::default() };
            // If this node does not replicate the network, acknowledge at once, because it has no
            // entries that could be stale.
            if !self.holds(network) {
                held.push((owner, head));
            } else if self.wants(from, network, owner, &theirs).is_some() {
                self.await_log(network, owner, from, head, now);
            } else if self.accept(owner, from) == Accept::Yes {
                held.push((owner, head));
            }
        }
        if wish == ReplyMode::Word && !held.is_empty() {
            self.send(vec![from], Message::Held { network, heads: held }, Carrier::Datagram);
        }
    }

    /// Pulls announced records that have not arrived. Schedules a limited number of retries,
    /// because the pull or its reply may be lost.
    pub(crate) fn pull_due(&mut self, now: Instant) {
        let mut due = Vec::new();
        for (log, awaited) in self.pulls.iter_mut().filter(|(_, awaited)| awaited.due <= now) {
            due.push((*log, awaited.from));
            awaited.pulled += 1;
            awaited.due = now + awaited.pause;
            awaited.pause *= 2;
        }
        self.pulls.retain(|_, awaited| awaited.pulled <= PULLS_MAX);
        for ((network, owner), from) in due {
            self.pull(from, network, vec![(owner, self.extent(network, owner))]);
        }
    }

    /// Requests the deletions of detached peers that still have entries here. A third node can pass
    /// on such entries after their owner has stopped announcing its deletions.
    pub(crate) fn pull_from_detached(&mut self, most: usize) {
        let mut stale = Vec::new();
        for (network, replica) in self.replicas.iter().filter(|(id, _)| self.is_attached(**id)) {
            for (owner, log) in replica.logs().filter(|(_, log)| log.live_entries() > 0) {
                if !self.takes_part(owner, *network) && self.peers.is_up(owner) {
                    stale.push((*network, owner, log.extent().clone()));
                }
            }
        }
        for (network, owner, extent) in stale.into_iter().take(most) {
            self.pull(owner, network, vec![(owner, extent)]);
        }
    }

    fn await_log(
        &mut self,
        network: NetworkId,
        owner: NodeId,
        from: NodeId,
        head: u64,
        now: Instant,
    ) {
        let due = now + self.timing.pull_after;
        let pause = self.timing.pull_again;
        let fresh = Awaited { from, head, due, pause, pulled: 0 };
        let awaited = self.pulls.entry((network, owner)).or_insert(fresh);
        awaited.head = awaited.head.max(head);
        awaited.due = awaited.due.min(due);
        self.round_soon(now);
    }

    pub(crate) fn take_deltas(
        &mut self,
        from: NodeId,
        network: NetworkId,
        deltas: &[Delta],
        rest: Rest,
        now: Instant,
    ) {
        let hash = |sync: &Self| sync.replicas.get(&network).map(Replica::hash);
        let before = hash(self);
        deltas.iter().for_each(|delta| self.take_delta(from, network, delta, now));
        let progress = hash(self) != before;
        if self.exchanges.get(&network).is_some_and(|(peer, _)| *peer == from) {
            self.exchanges.remove(&network);
            if rest != Rest::More {
                self.compared.insert(network);
            }
        }
        // Request the rest of a truncated reply only if this part changed something. If nothing
        // could be stored (an unknown owner, a full log), asking again would loop forever.
        if rest == Rest::More && progress && self.holds(network) {
            self.exchange(network, from, now);
        }
        if network == ATTACHMENTS && progress {
            self.fetch_unheard(now);
        }
    }

    /// If the peer has records of a log that this node lacks, returns the sequence numbers that
    /// this node has received, for use in a `Pull` request.
    fn wants(
        &mut self,
        from: NodeId,
        network: NetworkId,
        owner: NodeId,
        theirs: &Extent,
    ) -> Option<(NodeId, Extent)> {
        if owner == self.node {
            self.check_own_extent(network, theirs);
            return None;
        }
        let own = self.extent(network, owner);
        if own.includes(theirs) || !self.holds(network) {
            return None;
        }
        (self.accept(owner, from) == Accept::Yes).then_some((owner, own))
    }

    fn pull(&mut self, from: NodeId, network: NetworkId, extents: Vec<(NodeId, Extent)>) {
        if !extents.is_empty() {
            let carrier = self.carrier(extents.len() * 40);
            self.send(vec![from], Message::Pull { network, extents }, carrier);
        }
    }

    /// Sends a peer the records that it lacks, in messages of bounded size. `asked` has the
    /// sequence numbers that the peer has received of each log.
    fn serve(&mut self, to: NodeId, network: NetworkId, asked: Vec<(NodeId, Extent)>) {
        // This node drops its peers' logs of a network when it detaches from the network. In that
        // case, send only this node's own log, so that a peer never gets partial tables.
        let own_only = network != ATTACHMENTS && !self.is_attached(network);
        let piece = self.limits.stream_bytes;
        let mut batches = vec![(Vec::new(), 0)];
        let (mut total, mut rest) = (0, Rest::Nothing);
        for (owner, theirs) in asked {
            if (own_only && owner != self.node) || self.peers.is_gone(owner) {
                continue;
            }
            let Some(log) = self.log(network, owner) else { continue };
            if total > self.limits.answer_bytes {
                rest = Rest::More;
                break;
            }
            total += add_deltas(&mut batches, log, owner, &theirs, piece);
        }
        let last = batches.len() - 1;
        let carrier = self.carrier(total);
        for (index, (deltas, _)) in batches.into_iter().enumerate() {
            let rest = if index == last { rest } else { Rest::Nothing };
            self.send(vec![to], Message::Deltas { network, deltas, rest }, carrier);
        }
    }

    fn is_canonical(&mut self, extents: &[(NodeId, Extent)]) -> bool {
        let canonical = extents.windows(2).all(|pair| pair[0].0 < pair[1].0)
            && extents.iter().all(|(_, extent)| extent.above.is_canonical());
        if !canonical {
            self.counters.malformed_message += 1;
        }
        canonical
    }
}

fn add_deltas(
    batches: &mut Vec<(Vec<Delta>, usize)>,
    log: &Log,
    owner: NodeId,
    theirs: &Extent,
    piece: usize,
) -> usize {
    let mut total = 0;
    for delta in log.deltas(owner, theirs, piece) {
        let bytes = 64 + delta.records.iter().map(Record::wire_len).sum::<usize>();
        total += bytes;
        match batches.last_mut() {
            Some((open, size)) if *size == 0 || *size + bytes <= piece => {
                *size += bytes;
                open.push(delta);
            }
            Some(_) | None => batches.push((vec![delta], bytes)),
        }
    }
    total
}
