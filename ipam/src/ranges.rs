//! The owners of address ranges, stored in a cluster-wide record of kind 5.
//!
//! Each address, VNI or default pool has a mark (version, owner), and a merge keeps the greater
//! mark. Only the current owner writes a mark, incrementing the version, so each version has one
//! owner. Two owners for one version mean that two nodes share a node id. The owner with the
//! greater id then wins, and [`crate::Alarm::TwoOwners`] is raised.

use serde::{Deserialize, Serialize};
use weft_api::NodeId;

use crate::codec;
use crate::interval::IntervalMap;

/// A replicated record from a peer cannot be decoded. No state has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed {0} record")]
pub struct JoinError(pub(crate) &'static str);

/// The ownership record of a value: its owner, and a version that increases with each change of
/// owner. A merge keeps the greater record by the derived order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mark {
    pub(crate) version: u64,
    pub(crate) owner: NodeId,
}

/// The change that a merge made to one interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) low: u128,
    pub(crate) high: u128,
    pub(crate) before: Option<Mark>,
    pub(crate) after: Mark,
}

/// The ownership of one space: the owner of each range, or `Dropped` permanently because the
/// space's network is deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ranges {
    Marked(IntervalMap<Mark>),
    Dropped,
}

/// The wire format lists each owner once, and encodes each interval relative to the previous one.
#[derive(Serialize, Deserialize)]
enum Wire {
    Marked { owners: Vec<NodeId>, spans: Vec<WireSpan> },
    Dropped,
}

#[derive(Serialize, Deserialize)]
struct WireSpan {
    gap: u128,
    more: u128,
    version: u64,
    owner: u32,
}

impl Ranges {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Dropped => codec::encode(&Wire::Dropped),
            Self::Marked(marks) => encode_marks(marks),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, JoinError> {
        let malformed = JoinError("ranges");
        let (owners, spans) = match codec::decode(bytes).ok_or(malformed)? {
            Wire::Dropped => return Ok(Self::Dropped),
            Wire::Marked { owners, spans } => (owners, spans),
        };
        let mut marks = IntervalMap::default();
        let mut next = Some(0u128);
        for span in spans {
            let low = next.and_then(|n| n.checked_add(span.gap)).ok_or(malformed)?;
            let high = low.checked_add(span.more).ok_or(malformed)?;
            let owner = usize::try_from(span.owner).ok().and_then(|index| owners.get(index));
            let owner = *owner.ok_or(malformed)?;
            marks.set(low, high, Mark { version: span.version, owner });
            next = high.checked_add(1);
        }
        Ok(Self::Marked(marks))
    }
}

/// Returns `None` if the bytes are malformed, or mark the space as dropped.
pub(crate) fn decode_marks(bytes: &[u8]) -> Option<IntervalMap<Mark>> {
    let Ok(Ranges::Marked(marks)) = Ranges::decode(bytes) else { return None };
    Some(marks)
}

pub(crate) fn encode_marks(marks: &IntervalMap<Mark>) -> Vec<u8> {
    let mut owners: Vec<NodeId> = marks.iter().map(|(_, _, mark)| mark.owner).collect();
    owners.sort_unstable();
    owners.dedup();
    let mut next = 0;
    let spans = marks.iter().map(|(low, high, mark)| {
        let index = owners.binary_search(&mark.owner).expect("each owner was listed");
        let owner = u32::try_from(index).expect("fewer owners than intervals");
        let span = WireSpan { gap: low - next, more: high - low, version: mark.version, owner };
        // No interval can follow `u128::MAX`, so saturating is safe.
        next = high.saturating_add(1);
        span
    });
    let spans = spans.collect();
    codec::encode(&Wire::Marked { owners, spans })
}

/// Merges `incoming` into `marks` and returns the changes.
pub(crate) fn merge(marks: &mut IntervalMap<Mark>, incoming: &IntervalMap<Mark>) -> Vec<Change> {
    let mut changes = Vec::new();
    for (low, high, &after) in incoming.iter() {
        let mut next = Some(low);
        for (l, h, &before) in marks.within(low, high) {
            if let Some(n) = next.filter(|&n| n < l) {
                changes.push(Change { low: n, high: l - 1, before: None, after });
            }
            if after > before {
                changes.push(Change { low: l, high: h, before: Some(before), after });
            }
            next = h.checked_add(1);
        }
        if let Some(n) = next.filter(|&n| n <= high) {
            changes.push(Change { low: n, high, before: None, after });
        }
    }
    for change in &changes {
        marks.set(change.low, change.high, change.after);
    }
    changes
}

/// Merges two states of one space, keeping the greater (version, owner) for each address. The
/// states may be partial, and the result is canonical. Returns `None` if `incoming` changes
/// nothing.
///
/// # Errors
/// Either state cannot be decoded.
pub fn join_ranges(current: Option<&[u8]>, incoming: &[u8]) -> Result<Option<Vec<u8>>, JoinError> {
    let incoming = Ranges::decode(incoming)?;
    let Some(current) = current else {
        return Ok(Some(incoming.encode()));
    };
    match (Ranges::decode(current)?, incoming) {
        (Ranges::Dropped, _) => Ok(None),
        (Ranges::Marked(_), Ranges::Dropped) => Ok(Some(Ranges::Dropped.encode())),
        (Ranges::Marked(mut marks), Ranges::Marked(incoming)) => {
            let changes = merge(&mut marks, &incoming);
            Ok((!changes.is_empty()).then(|| encode_marks(&marks)))
        }
    }
}

/// One interval of a space and its owner, decoded from the space's replicated ownership record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The first integer.
    pub first: u128,
    /// The last integer.
    pub last: u128,
    /// The ownership version, which increases with each change of owner.
    pub version: u64,
    /// The current owner.
    pub owner: NodeId,
}

/// Decodes the ranges of a space in ascending order. Returns `None` if the space is dropped because
/// its network is deleted. This is for external observers; nodes use [`crate::Ipam::holdings`].
///
/// # Errors
/// The bytes are not a record of this kind.
pub fn read_ranges(bytes: &[u8]) -> Result<Option<Vec<Span>>, JoinError> {
    let marks = match Ranges::decode(bytes)? {
        Ranges::Dropped => return Ok(None),
        Ranges::Marked(marks) => marks,
    };
    let span = |(first, last, mark): (u128, u128, &Mark)| {
        let Mark { version, owner } = *mark;
        Span { first, last, version, owner }
    };
    Ok(Some(marks.iter().map(span).collect()))
}

#[cfg(test)]
mod tests;
