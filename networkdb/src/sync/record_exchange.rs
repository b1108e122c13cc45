//! Writing cluster-wide records, sending them to peers, and finding the records that differ
//! between two nodes by comparing hash buckets.

use std::time::Instant;

use weft_api::{NetworkId, NodeId};
use weft_collections::SharedSort;

use super::message::{Message, Relay, Rest, WireRecord};
use super::output::{Bound, Carrier, Output};
use super::push::cut;
use super::{Sync, archiving};
use crate::records::store::{BUCKETS, cut_digest};
use crate::records::{RecordError, RecordKind};

/// A special bucket number, which marks a `RecordDigest` message as incomplete because more hash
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
    /// [`RecordError`]: unknown kind, malformed bytes, or a limit would be exceeded.
    pub fn put_record(
        &mut self,
        kind: RecordKind,
        subject: &[u8],
        delta: &[u8],
        now: Instant,
    ) -> Result<(), RecordError> {
        let record = WireRecord { kind, subject: subject.to_vec(), state: delta.to_vec() };
        if self.join_record(&record)? {
            self.push_own_record(record, now);
        }
        Ok(())
    }

    /// Merges a whole cluster-wide record, and sends it to peers that request it. The record is not
    /// sent to all peers until [`Self::tell_record`] is called.
    ///
    /// # Errors
    /// As [`Self::put_record`].
    pub fn keep_record(
        &mut self,
        kind: RecordKind,
        subject: &[u8],
        state: &[u8],
    ) -> Result<(), RecordError> {
        self.join_record(&WireRecord { kind, subject: subject.to_vec(), state: state.to_vec() })?;
        Ok(())
    }

    /// Stores a valid record that follows from a change that has already succeeded, so no caller
    /// can receive an error. Only the limits that protect memory can refuse it, which is reported.
    pub(crate) fn put_decided(
        &mut self,
        kind: RecordKind,
        subject: &[u8],
        state: &[u8],
        now: Instant,
    ) {
        if self.put_record(kind, subject, state, now).is_err() {
            self.overflow(Bound::ClusterRecords);
        }
    }

    /// Sends a stored cluster-wide record to all peers.
    pub fn tell_record(&mut self, kind: RecordKind, subject: &[u8], now: Instant) {
        if let Some(state) = self.records.get(kind, subject).map(<[u8]>::to_vec) {
            self.push_own_record(WireRecord { kind, subject: subject.to_vec(), state }, now);
        }
    }

    /// A record's state.
    pub fn record(&self, kind: RecordKind, subject: &[u8]) -> Option<&[u8]> {
        self.records.get(kind, subject)
    }

    /// The key (subject) and value of every cluster-wide record of one kind, sorted by key.
    pub fn records(&self, kind: RecordKind) -> impl Iterator<Item = (&[u8], &[u8])> + '_ {
        self.records.of_kind(kind)
    }

    /// Returns whether the cluster-wide records were synchronised with a peer since this node or
    /// the peer last came up.
    pub fn records_synced(&self, node: NodeId) -> bool {
        self.peers.synced.contains(&node)
    }

    pub(crate) fn resync_records(&mut self) {
        for node in self.peers.up().collect::<Vec<_>>() {
            self.peers.set_synced(node, false);
            self.check(node);
        }
    }

    pub(crate) fn take_cluster_records(
        &mut self,
        relay: Relay,
        records: Vec<WireRecord>,
        now: Instant,
    ) {
        for record in records {
            match self.join_record(&record) {
                Ok(is_changed) => {
                    if let Some(until) = self.arc_of(relay) {
                        self.pass_cluster_record(until, record.clone(), now);
                    }
                    if is_changed && relay != Relay::Never {
                        self.relay_record(record, now);
                    }
                }
                Err(RecordError::TooLarge { .. } | RecordError::ClusterFull { .. }) => {
                    self.overflow(Bound::ClusterRecords)
                }
                Err(RecordError::Kind(_) | RecordError::Malformed(_)) => {
                    self.counters.malformed_fact += 1;
                }
            }
        }
    }

    /// Returns whether the merge changed the record.
    fn join_record(&mut self, record: &WireRecord) -> Result<bool, RecordError> {
        let Some(write) = self.records.join(record, &self.limits)? else {
            return Ok(false);
        };
        let state = write.value.clone().unwrap_or_default();
        let WireRecord { kind, subject, .. } = record;
        self.outputs.push_back(Output::Persist(write));
        if let Some(network) = network_deleted(*kind, subject) {
            let parts = self.records.drop_parts(network);
            self.outputs.extend(parts.into_iter().map(Output::Persist));
        }
        archiving::apply_page(&mut self.records, record, &mut self.outputs);
        self.outputs.push_back(Output::Record { kind: *kind, subject: subject.clone(), state });
        if let Some(node) = member_gone(*kind, subject) {
            self.remove_peer(node);
        }
        Ok(true)
    }

    /// Compares a peer's hash of all cluster-wide records with this node's, after the two nodes'
    /// hashes of all shared state differed. If the records differ, starts comparing them by hash
    /// bucket.
    pub(crate) fn compare_records(&mut self, from: NodeId, root: u64, now: Instant) {
        if root == self.records.root() {
            return self.mark_synced(from);
        }
        // Compare cluster-wide records with one peer at a time. After one exchange, most other
        // peers turn out to have the same records as this node.
        if self.record_exchange.is_some_and(|(_, until)| until > now) {
            return;
        }
        self.record_exchange = Some((from, now + self.timing.exchange));
        let buckets = self.records.buckets().to_vec();
        self.send(vec![from], Message::RecordBuckets { buckets }, Carrier::Datagram);
    }

    pub(crate) fn take_buckets(&mut self, from: NodeId, theirs: &[u64]) {
        if theirs.len() != BUCKETS {
            self.counters.malformed_message += 1;
            return;
        }
        let differing = self.records.buckets().iter().zip(theirs).enumerate();
        let mut buckets: Vec<u8> = differing
            .filter(|(_, (own, theirs))| own != theirs)
            .filter_map(|(index, _)| u8::try_from(index).ok())
            .collect();
        if buckets.is_empty() {
            self.mark_synced(from);
        }
        let mut items = self.records.digest(&buckets);
        let most = self.limits.cluster_records.min(DIGEST_MAX);
        if items.len() > most {
            // The list of record hashes is too large for one frame, so some hash buckets are
            // omitted. Start at a random bucket, so that buckets that always differ do not crowd
            // out the others forever.
            let first = self.peers.random(buckets.len());
            cut_digest(&mut buckets, &mut items, first, most);
            buckets.push(PART);
        }
        let carrier = self.carrier(items.len() * 18 + buckets.len());
        self.send(vec![from], Message::RecordDigest { buckets, items }, carrier);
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
        let own = self.records.digest(buckets);
        let lacking = |from: &[(u64, u64)], to: &[(u64, u64)]| -> Vec<u64> {
            let lacks = |item: &&(u64, u64)| to.binary_search(item).is_err();
            from.iter().filter(lacks).map(|(key, _)| *key).collect()
        };
        let (mut give, pull) = (lacking(&own, theirs), lacking(theirs, &own));
        if pull.is_empty() && rest == Rest::Nothing {
            self.end_record_exchange(from);
        }
        let rest = if self.share(&mut give) { rest } else { Rest::More };
        self.send_records(from, &give, pull, rest);
    }

    /// Cuts a long list of cluster-wide records to send down to a random slice, and returns whether
    /// the list is still complete.
    ///
    /// All peers send records to a new node at once, so complete lists would mostly be duplicates.
    /// The new node fetches most records from a single peer anyway.
    fn share(&mut self, give: &mut Vec<u64>) -> bool {
        let (count, bytes) = (give.len(), self.records.bytes_of(give));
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
        records: Vec<WireRecord>,
        rest: Rest,
        mut pull: Vec<u64>,
        now: Instant,
    ) {
        self.take_cluster_records(Relay::Never, records, now);
        if !pull.is_empty() {
            pull.sort_unstable();
            self.send_records(from, &pull, Vec::new(), rest);
        }
        if rest == Rest::Nothing {
            self.end_record_exchange(from);
        }
    }

    /// Sends the cluster-wide records with these key hashes. If only some hash buckets were
    /// compared, even the last message is marked `Rest::More`, so that neither node considers
    /// itself synchronised. The next anti-entropy round compares the remaining buckets.
    fn send_records(&mut self, to: NodeId, keys: &[u64], pull: Vec<u64>, rest: Rest) {
        let mut records = self.records.pick(keys);
        // Send the archive first, because it makes room at the receiver. Send the records that mark
        // nodes as removed last. Such a record may be about this node, and the receiver then
        // accepts nothing more from this node.
        records.shared_sort_by_key(|record| {
            (
                member_gone(record.kind, &record.subject).is_some(),
                record.kind < RecordKind::ARCHIVING,
            )
        });
        if rest == Rest::More {
            records.retain(|record| member_gone(record.kind, &record.subject) != Some(self.node));
        }
        let bytes: usize = records.iter().map(WireRecord::wire_len).sum();
        let carrier = self.carrier(bytes + pull.len() * 9);
        let mut batches = cut(records, self.limits.stream_bytes, carrier, WireRecord::wire_len);
        let last = batches.pop().map(|(records, _)| records).unwrap_or_default();
        for (records, _) in batches {
            let message = Message::Records { records, rest: Rest::More, pull: Vec::new() };
            self.send(vec![to], message, carrier);
        }
        let message = Message::Records { records: last, rest, pull };
        self.send(vec![to], message, carrier);
    }

    fn end_record_exchange(&mut self, peer: NodeId) {
        self.mark_synced(peer);
        if self.record_exchange.take_if(|(with, _)| *with == peer).is_some() {
            for other in self.peers.unsynced() {
                self.check(other);
            }
        }
    }

    pub(crate) fn mark_synced(&mut self, node: NodeId) {
        self.peers.set_synced(node, true);
    }
}

/// Returns the network that a cluster-wide record of kind `Deleted` marks as deleted.
fn network_deleted(kind: RecordKind, subject: &[u8]) -> Option<NetworkId> {
    let network = NetworkId::from_bytes(subject.try_into().ok()?);
    (kind == RecordKind::DELETED).then_some(network)
}

/// Returns the node that a cluster-wide `Left` or `Forgotten` record marks as removed.
pub(crate) fn member_gone(kind: RecordKind, subject: &[u8]) -> Option<NodeId> {
    let node = NodeId::from_bytes(subject.try_into().ok()?);
    (kind == RecordKind::LEFT || kind == RecordKind::FORGOTTEN).then_some(node)
}
