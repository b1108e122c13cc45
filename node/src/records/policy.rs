//! The replicated form of a policy, and its merge function.
//!
//! A record is a JSON header, a newline, and the JSON of the winning edit. The header has a version
//! vector for each edit that no other edit has superseded, so concurrent edits remain visible. Only
//! the winner's rules are stored, so that merging two records cannot exceed the size limit.

use std::sync::Arc;

use crdts::{CmRDT, CvRDT, VClock};
use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, NodeId, Stamp};
use weft_networkdb::{Join, JoinError, Joined, RecordKind, Snapshot};
use xxhash_rust::xxh3::xxh3_64;

use super::RecordWrite;

/// One policy's current version, without its rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Orders the policy's edits, and names the author of this one.
    pub stamp: Stamp,
    /// The authors of concurrent edits that lost against this one.
    pub overruled: Vec<NodeId>,
    /// A hash of the policy, or `None` if this edit removed it.
    pub digest: Option<u64>,
}

const HEADER_BYTES_MAX: usize = 60 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Edit {
    /// Greater than the stamp of every edit in `clock`, so the winner is never superseded.
    stamp: Stamp,
    /// The hash of the policy. `None` for a removal.
    digest: Option<u64>,
    clock: VClock<NodeId>,
}

/// A policy, or its removal, with the edits that no other edit has superseded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyRecord {
    /// Never empty. Sorted, with the winner last.
    edits: Vec<Edit>,
    /// Empty for a removal.
    value: Arc<[u8]>,
}

impl PolicyRecord {
    /// Returns the record of a new edit. Its stamp is `earliest` or later.
    pub(crate) fn after(current: Option<&PolicyRecord>, earliest: Stamp, value: &[u8]) -> Self {
        let (mut clock, mut stamp) = (VClock::new(), earliest);
        for edit in current.iter().flat_map(|record| &record.edits) {
            clock.merge(edit.clock.clone());
            stamp.lamport = stamp.lamport.max(edit.stamp.lamport.saturating_add(1));
        }
        clock.apply(crdts::Dot::new(stamp.node, stamp.lamport));
        let digest = (!value.is_empty()).then(|| xxh3_64(value));
        Self { edits: vec![Edit { stamp, digest, clock }], value: value.into() }
    }

    pub(super) fn decode(state: &[u8]) -> Result<Self, JoinError> {
        let malformed =
            |cause: &dyn std::fmt::Display| JoinError(format!("policy record: {cause}"));
        let end = state.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n');
        let end = end.ok_or_else(|| malformed(&"no header"))?;
        let edits: Vec<Edit> = serde_json::from_slice(&state[..end]).map_err(|e| malformed(&e))?;
        if edits.is_empty() {
            return Err(malformed(&"no edit"));
        }
        Ok(Self { edits, value: state[end + 1..].into() })
    }

    fn encode(&self) -> Vec<u8> {
        let header = serde_json::to_vec(&self.edits).expect("node ids are text");
        [&header[..], b"\n", &self.value].concat()
    }

    pub(crate) fn value(&self) -> Option<&[u8]> {
        Some(&*self.value).filter(|value| !value.is_empty())
    }

    /// Returns the write that merges this into a network's policy of a name.
    pub(crate) fn write(&self, network: NetworkId, name: &str) -> RecordWrite {
        RecordWrite::of_state(RecordKind::POLICY, subject(network, name), self.encode())
    }

    /// Returns the earliest Lamport time of an edit that the archive does not override.
    pub(crate) fn archived_until(cluster: &Snapshot, network: NetworkId, name: &str) -> u64 {
        let removal = cluster.removed_version(network, RecordKind::POLICY, &subject(network, name));
        removal.unwrap_or_default()
    }

    fn winner(&self) -> &Edit {
        self.edits.last().expect("a record has an edit")
    }

    /// Concurrent edits with the same result are no conflict.
    pub(crate) fn version(&self) -> Version {
        let &Edit { stamp, digest, .. } = self.winner();
        let overruled = self.edits.iter().filter(|edit| edit.digest != digest);
        Version { stamp, overruled: overruled.map(|edit| edit.stamp.node).collect(), digest }
    }

    /// Merges with `other`, and adds an edit if that is needed for this record's outcome to stand.
    pub(crate) fn overriding(self, other: Self) -> Self {
        let (own, value) = (self.version(), self.value.clone());
        let merged = self.merge(other);
        if merged.value == value && merged.version().overruled.len() <= own.overruled.len() {
            return merged;
        }
        Self::after(Some(&merged), own.stamp, &value)
    }

    pub(crate) fn merge(self, other: Self) -> Self {
        let rank =
            |record: &Self| (record.winner().stamp, record.winner().digest, record.value.clone());
        let value = rank(&self).max(rank(&other)).2;
        let mut edits = [self.edits, other.edits].concat();
        let order = |edit: &Edit| (edit.stamp, edit.digest, edit.clock.dots.clone());
        edits.sort_by_cached_key(order);
        edits.dedup();
        let is_superseded = |at: usize| edits[at + 1..].iter().any(|it| it.clock > edits[at].clock);
        let current = (0..edits.len()).filter(|at| !is_superseded(*at));
        Self { edits: current.map(|at| edits[at].clone()).collect(), value }
    }
}

fn subject(network: NetworkId, name: &str) -> Vec<u8> {
    [network.as_bytes(), name.as_bytes()].concat()
}

pub(super) fn parse_subject(subject: &[u8]) -> Option<(NetworkId, String)> {
    let (network, name) = subject.split_first_chunk()?;
    Some((NetworkId::from_bytes(*network), str::from_utf8(name).ok()?.to_owned()))
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PolicyJoin;

impl Join for PolicyJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let new = PolicyRecord::decode(incoming)?;
        let known = current.map_or_else(|| Ok(new.clone()), PolicyRecord::decode)?;
        let merged = known.merge(new).encode();
        PolicyRecord::decode(&merged)?;
        Ok(if current == Some(&merged) { Joined::Unchanged } else { Joined::Changed(merged) })
    }

    fn network(&self, subject: &[u8]) -> Option<NetworkId> {
        subject.first_chunk().copied().map(NetworkId::from_bytes)
    }

    fn parts(&self, network: NetworkId) -> Option<Vec<u8>> {
        Some(network.as_bytes().to_vec())
    }

    /// The header is one line, and the policy follows it.
    fn is_removal(&self, state: &[u8]) -> bool {
        state.iter().position(|byte| *byte == b'\n').is_some_and(|end| end + 1 == state.len())
    }

    /// A removal that has won against a concurrent edit must also override that edit in the
    /// archive, where an edit wins a tie.
    fn version(&self, state: &[u8]) -> Option<u64> {
        let record = PolicyRecord::decode(state).ok()?;
        let has_won = record.value.is_empty() && record.edits.len() > 1;
        Some(record.winner().stamp.lamport.saturating_add(has_won.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    fn edit(current: Option<&[u8]>, author: u8, value: &str) -> Vec<u8> {
        let current = current.map(|state| PolicyRecord::decode(state).unwrap());
        let earliest = Stamp { lamport: 1, node: node(author) };
        PolicyRecord::after(current.as_ref(), earliest, value.as_bytes()).encode()
    }

    fn merged(states: &[&[u8]]) -> Vec<u8> {
        let join = |current: Option<Vec<u8>>, state: &&[u8]| match PolicyJoin
            .join(current.as_deref(), state)
            .unwrap()
        {
            Joined::Changed(state) => Some(state),
            Joined::Unchanged => current,
        };
        states.iter().fold(None, join).unwrap()
    }

    #[test]
    fn concurrent_edits_converge_in_any_order_and_stay_visible_until_the_next_edit() {
        let base = edit(None, 1, "base");
        let (one, other) = (edit(Some(&base), 2, "one"), edit(Some(&base), 3, "other"));
        let states: [&[u8]; 3] = [&base, &one, &other];
        let all = merged(&states);
        for order in [[0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            assert_eq!(merged(&order.map(|index| states[index])), all, "{order:?}");
        }
        let record = PolicyRecord::decode(&all).unwrap();
        assert_eq!((&*record.value, record.version().overruled), (&b"other"[..], vec![node(2)]));
        let removal = edit(Some(&all), 1, "");
        assert_eq!(merged(&[&one, &removal, &all]), removal);
        let version = PolicyRecord::decode(&removal).unwrap().version();
        assert_eq!((version.digest, version.overruled), (None, Vec::new()));
    }

    #[test]
    fn an_edit_without_history_overrides_a_later_removal_once() {
        let (new, removal) = (edit(None, 1, "new"), edit(Some(&edit(None, 2, "old")), 2, ""));
        let own = PolicyRecord::decode(&new).unwrap();
        let copy = own.clone().overriding(PolicyRecord::decode(&removal).unwrap());
        assert_eq!((&*copy.value, copy.version().overruled), (&b"new"[..], Vec::new()));
        assert_eq!(merged(&[&removal, &new, &copy.encode()]), copy.encode());
        assert_eq!(own.overriding(copy.clone()), copy);
    }

    #[test]
    fn an_archived_removal_overrides_the_concurrent_edit_that_it_has_beaten() {
        let base = edit(None, 1, "base");
        let (loser, removal) = (edit(Some(&base), 2, "loser"), edit(Some(&base), 3, ""));
        let marker = merged(&[&loser, &removal]);
        assert!(PolicyJoin.is_removal(&marker) && !PolicyJoin.is_removal(&loser));
        assert!(PolicyJoin.version(&marker) > PolicyJoin.version(&loser));
    }

    #[test]
    fn equal_concurrent_edits_are_no_conflict() {
        let all = merged(&[&edit(None, 1, "same"), &edit(None, 2, "same")]);
        assert_eq!(PolicyRecord::decode(&all).unwrap().version().overruled, []);
    }

    #[test]
    fn the_stored_form_never_changes() {
        let id = node(1);
        let stamp = format!(r#""stamp":{{"lamport":1,"node":"{id}"}}"#);
        let state =
            format!("[{{{stamp},\"digest\":null,\"clock\":{{\"dots\":{{\"{id}\":1}}}}}}]\n");
        assert_eq!(String::from_utf8(edit(None, 1, "")).unwrap(), state);
        for malformed in [&b""[..], b"[]\n", b"{}\n", &[b' '; HEADER_BYTES_MAX + 1]] {
            assert!(PolicyJoin.join(None, malformed).is_err());
        }
    }
}
