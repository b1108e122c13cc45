//! Writing cluster-wide records (facts), sending them to peers, and finding the records that differ
//! between two nodes by comparing hash buckets.

use std::time::Instant;

use weft_api::{NetworkId, NodeId};
use weft_collections::SharedSort;

use super::message::{Message, Relay, Rest, WireFact};
use super::output::{Bound, Carrier, Output};
use super::push::cut;
use super::{Sync, archiving};
use crate::facts::store::{BUCKETS, cut_digest};
use crate::facts::{FactError, FactKind};

/// A special bucket number, which marks a `FactDigest` message as incomplete because more hash
/// buckets differ than fit in a frame. No real bucket has this number, so nodes of Weft's first
/// release ignore it.
const PART: u8 = u8::MAX;

/// The number of record hashes, of 18 bytes each, that fit in a frame.
const DIGEST_MAX: usize = 49_152;

/// Maximum number of cluster-wide records per reply that the peer did not request, within about
/// [`super::Limits::answer_bytes`]. Requested records are all sent.
const UNREQUESTED_MAX: usize = 2_048;

impl Sync {
    /// Merges a full or partial value into a cluster-wide record. A change is stored on disk before
    /// it is sent.
    ///
    /// # Errors
    /// [`FactError`]: unknown kind, malformed bytes, or a limit would be exceeded.
    pub fn put_fact(
        &mut self,
        kind: FactKind,
        subject: &[u8],
        delta: &[u8],
        now: Instant,
    ) -> Result<(), FactError> {
        let fact = WireFact { kind, subject: subject.to_vec(), state: delta.to_vec() };
        if self.join_fact(&fact)? {
            self.push_own_fact(fact, now);
        }
        Ok(())
    }

    /// Merges a whole cluster-wide record, and sends it to peers that request it. The record is not
    /// sent to all peers until [`Self::tell_fact`] is called.
    ///
    /// # Errors
    /// As [`Self::put_fact`].
    pub fn keep_fact(
        &mut self,
        kind: FactKind,
        subject: &[u8],
        state: &[u8],
    ) -> Result<(), FactError> {
        self.join_fact(&WireFact { kind, subject: subject.to_vec(), state: state.to_vec() })?;
        Ok(())
    }

    /// Stores a valid record that follows from a change that has already succeeded, so no caller
    /// can receive an error. Only the limits that protect memory can refuse it, which is reported.
    pub(crate) fn put_decided(
        &mut self,
        kind: FactKind,
        subject: &[u8],
        state: &[u8],
        now: Instant,
    ) {
        if self.put_fact(kind, subject, state, now).is_err() {
            self.overflow(Bound::Facts);
        }
    }

    /// Sends a stored cluster-wide record to all peers.
    pub fn tell_fact(&mut self, kind: FactKind, subject: &[u8], now: Instant) {
        if let Some(state) = self.facts.get(kind, subject).map(<[u8]>::to_vec) {
            self.push_own_fact(WireFact { kind, subject: subject.to_vec(), state }, now);
        }
    }

    /// A fact's state.
    pub fn fact(&self, kind: FactKind, subject: &[u8]) -> Option<&[u8]> {
        self.facts.get(kind, subject)
    }

    /// The key (subject) and value of every cluster-wide record of one kind, sorted by key.
    pub fn facts(&self, kind: FactKind) -> impl Iterator<Item = (&[u8], &[u8])> + '_ {
        self.facts.of_kind(kind)
    }

    /// Returns whether the cluster-wide records were synchronised with a peer since this node or
    /// the peer last came up.
    pub fn facts_synced(&self, node: NodeId) -> bool {
        self.peers.get(node).is_some_and(|peer| peer.facts_synced)
    }

    pub(crate) fn resync_facts(&mut self) {
        for node in self.peers.up().collect::<Vec<_>>() {
            self.peers.add(node).facts_synced = false;
            self.check(node);
        }
    }

    pub(crate) fn take_facts(&mut self, relay: Relay, facts: Vec<WireFact>, now: Instant) {
        for fact in facts {
            match self.join_fact(&fact) {
                Ok(is_changed) => {
                    if let Some(until) = self.arc_of(relay) {
                        self.pass_fact(until, fact.clone(), now);
                    }
                    if is_changed && relay != Relay::Never {
                        self.relay_fact(fact, now);
                    }
                }
                Err(FactError::TooLarge { .. }) => self.overflow(Bound::Facts),
                Err(FactError::Kind(_) | FactError::Malformed(_)) => {
                    self.counters.malformed_fact += 1;
                }
            }
        }
    }

    /// Returns whether the merge changed the record.
    fn join_fact(&mut self, fact: &WireFact) -> Result<bool, FactError> {
        let Some(write) = self.facts.join(fact, &self.limits)? else {
            return Ok(false);
        };
        let state = write.value.clone().unwrap_or_default();
        let WireFact { kind, subject, .. } = fact;
        self.outputs.push_back(Output::Persist(write));
        if let Some(network) = network_deleted(*kind, subject) {
            let parts = self.facts.drop_parts(network);
            self.outputs.extend(parts.into_iter().map(Output::Persist));
        }
        archiving::apply_page(&mut self.facts, fact, &mut self.outputs);
        self.outputs.push_back(Output::Fact { kind: *kind, subject: subject.clone(), state });
        if let Some(node) = member_gone(*kind, subject) {
            self.remove_peer(node);
        }
        Ok(true)
    }

    /// Compares a peer's hash of all cluster-wide records with this node's, after the two nodes'
    /// hashes of all shared state differed. If the records differ, starts comparing them by hash
    /// bucket.
    pub(crate) fn compare_facts(&mut self, from: NodeId, root: u64, now: Instant) {
        if root == self.facts.root() {
            return self.mark_synced(from);
        }
        // Compare cluster-wide records with one peer at a time. After one exchange, most other
        // peers turn out to have the same records as this node.
        if self.fact_exchange.is_some_and(|(_, until)| until > now) {
            return;
        }
        self.fact_exchange = Some((from, now + self.timing.exchange));
        let buckets = self.facts.buckets().to_vec();
        self.send(vec![from], Message::FactBuckets { buckets }, Carrier::Datagram);
    }

    pub(crate) fn take_buckets(&mut self, from: NodeId, theirs: &[u64]) {
        if theirs.len() != BUCKETS {
            self.counters.malformed_message += 1;
            return;
        }
        let differing = self.facts.buckets().iter().zip(theirs).enumerate();
        let mut buckets: Vec<u8> = differing
            .filter(|(_, (own, theirs))| own != theirs)
            .filter_map(|(index, _)| u8::try_from(index).ok())
            .collect();
        if buckets.is_empty() {
            self.mark_synced(from);
        }
        let mut items = self.facts.digest(&buckets);
        let most = self.limits.facts.min(DIGEST_MAX);
        if items.len() > most {
            // The list of record hashes is too large for one frame, so some hash buckets are
            // omitted. Start at a random bucket, so that buckets that always differ do not crowd
            // out the others forever.
            let first = self.peers.random(buckets.len());
            cut_digest(&mut buckets, &mut items, first, most);
            buckets.push(PART);
        }
        let carrier = self.carrier(items.len() * 18 + buckets.len());
        self.send(vec![from], Message::FactDigest { buckets, items }, carrier);
    }

    /// Handles a peer's list of hashes of cluster-wide records. Sends the records that the peer
    /// lacks or has with another value, and requests those that this node lacks or has with another
    /// value.
    pub(crate) fn take_digest(&mut self, from: NodeId, buckets: &[u8], theirs: &[(u64, u64)]) {
        let ascending = theirs.windows(2).all(|pair| pair[0].0 < pair[1].0);
        if !ascending || buckets.windows(2).any(|pair| pair[0] >= pair[1]) {
            self.counters.malformed_message += 1;
            return;
        }
        let rest = if buckets.last() == Some(&PART) { Rest::More } else { Rest::Nothing };
        let own = self.facts.digest(buckets);
        let lacking = |from: &[(u64, u64)], to: &[(u64, u64)]| -> Vec<u64> {
            let lacks = |item: &&(u64, u64)| to.binary_search(item).is_err();
            from.iter().filter(lacks).map(|(key, _)| *key).collect()
        };
        let (mut give, pull) = (lacking(&own, theirs), lacking(theirs, &own));
        if pull.is_empty() && rest == Rest::Nothing {
            self.end_fact_exchange(from);
        }
        let rest = if self.share(&mut give) { rest } else { Rest::More };
        self.send_facts(from, &give, pull, rest);
    }

    /// Cuts a long list of cluster-wide records to send down to a random slice, and returns whether
    /// the list is still complete.
    ///
    /// All peers send records to a new node at once, so complete lists would mostly be duplicates.
    /// The new node fetches most records from a single peer anyway.
    fn share(&mut self, give: &mut Vec<u64>) -> bool {
        let (count, bytes) = (give.len(), self.facts.bytes_of(give));
        let most =
            UNREQUESTED_MAX.min(count.saturating_mul(self.limits.answer_bytes) / bytes.max(1));
        if count <= most {
            return true;
        }
        let first = self.peers.random(give.len());
        give.rotate_left(first);
        give.truncate(most.max(1));
        give.sort_unstable();
        false
    }

    pub(crate) fn take_answer(
        &mut self,
        from: NodeId,
        facts: Vec<WireFact>,
        rest: Rest,
        mut pull: Vec<u64>,
        now: Instant,
    ) {
        self.take_facts(Relay::Never, facts, now);
        if !pull.is_empty() {
            pull.sort_unstable();
            self.send_facts(from, &pull, Vec::new(), rest);
        }
        if rest == Rest::Nothing {
            self.end_fact_exchange(from);
        }
    }

    /// Sends the cluster-wide records with these key hashes. If only some hash buckets were
    /// compared, even the last message is marked `Rest::More`, so that neither node considers
    /// itself synchronised. The next anti-entropy round compares the remaining buckets.
    fn send_facts(&mut self, to: NodeId, keys: &[u64], pull: Vec<u64>, rest: Rest) {
        let mut facts = self.facts.pick(keys);
        // Send the archive first, because it makes room at the receiver. Send the records that mark
        // nodes as removed last. Such a record may be about this node, and the receiver then
        // accepts nothing more from this node.
        facts.shared_sort_by_key(|fact| {
            (member_gone(fact.kind, &fact.subject).is_some(), fact.kind < FactKind::ARCHIVING)
        });
        if rest == Rest::More {
            facts.retain(|fact| member_gone(fact.kind, &fact.subject) != Some(self.node));
        }
        let bytes: usize = facts.iter().map(WireFact::wire_len).sum();
        let carrier = self.carrier(bytes + pull.len() * 9);
        let mut batches = cut(facts, self.limits.stream_bytes, carrier, WireFact::wire_len);
        let last = batches.pop().map(|(facts, _)| facts).unwrap_or_default();
        for (facts, _) in batches {
            let message = Message::Facts { facts, rest: Rest::More, pull: Vec::new() };
            self.send(vec![to], message, carrier);
        }
        let message = Message::Facts { facts: last, rest, pull };
        self.send(vec![to], message, carrier);
    }

    fn end_fact_exchange(&mut self, peer: NodeId) {
        self.mark_synced(peer);
        if self.fact_exchange.take_if(|(with, _)| *with == peer).is_some() {
            for other in self.peers.unsynced() {
                self.check(other);
            }
        }
    }

    pub(crate) fn mark_synced(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(node) else { return };
        if !std::mem::replace(&mut peer.facts_synced, true) {
            #[expect(deprecated, reason = "this deprecated event is still emitted")]
            self.outputs.push_back(Output::FactsSynced(node));
        }
    }
}

/// Returns the network that a cluster-wide record of kind `Deleted` marks as deleted.
fn network_deleted(kind: FactKind, subject: &[u8]) -> Option<NetworkId> {
    let network = NetworkId::from_bytes(subject.try_into().ok()?);
    (kind == FactKind::DELETED).then_some(network)
}

/// Returns the node that a cluster-wide `Left` or `Forgotten` record marks as removed.
pub(crate) fn member_gone(kind: FactKind, subject: &[u8]) -> Option<NodeId> {
    let node = NodeId::from_bytes(subject.try_into().ok()?);
    (kind == FactKind::LEFT || kind == FactKind::FORGOTTEN).then_some(node)
}
