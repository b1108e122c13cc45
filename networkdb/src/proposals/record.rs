//! Proposals on disk: `Space::Proposals`.
//!
//! | key | value |
//! | --- | --- |
//! | `m` | [`Meta`] |
//! | `o`, number | [`ProposalBody`] of an own proposal that is open |
//! | `h`, proposer, number | [`HeldRecord`] of a peer's proposal |

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_api::{NodeId, Space, Write};

use super::RestoreError;
use super::message::{ProposalBody, ProposalId};
use crate::wire::codec;

pub(crate) const META_KEY: &[u8] = b"m";

/// Counters that persist across proposals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Meta {
    /// Number of the next attempt.
    pub(super) next: u64,
    /// The greatest Lamport time assigned to one of this node's definitions.
    pub(super) lamport: u64,
}

/// Whether this node accepted a peer's proposal, or only received it while joining the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Promise {
    /// This node accepted the proposal, and the proposing node may rely on that acceptance.
    Accepted,
    /// This node received the proposal from the peer that admitted it to the cluster. The proposal
    /// blocks conflicting ones, but this node has not accepted it yet.
    Heard,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeldRecord {
    pub(super) promise: Promise,
    pub(super) body: ProposalBody,
}

/// A decoded record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Record {
    Meta(Meta),
    Own(u64, ProposalBody),
    Held(ProposalId, HeldRecord),
}

pub(super) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    codec::encode(value).expect("the size was checked on receipt")
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    codec::decode(bytes).ok()
}

pub(super) fn put_meta(meta: &Meta) -> Write {
    write(META_KEY.to_vec(), Some(encode(meta)))
}

pub(super) fn put_own(number: u64, body: &ProposalBody) -> Write {
    write(own_key(number), Some(encode(body)))
}

pub(super) fn remove_own(number: u64) -> Write {
    write(own_key(number), None)
}

pub(super) fn put_held(proposal: ProposalId, record: &HeldRecord) -> Write {
    write(held_key(proposal), Some(encode(record)))
}

pub(super) fn remove_held(proposal: ProposalId) -> Write {
    write(held_key(proposal), None)
}

pub(super) fn read(key: &[u8], value: &[u8]) -> Result<Record, RestoreError> {
    let damaged = || RestoreError(key.iter().map(|byte| format!("{byte:02x}")).collect());
    parse(key, value).ok_or_else(damaged)
}

fn parse(key: &[u8], value: &[u8]) -> Option<Record> {
    match key {
        META_KEY => Some(Record::Meta(decode(value)?)),
        [b'o', number @ ..] => Some(Record::Own(read_number(number)?, decode(value)?)),
        [b'h', proposal @ ..] => Some(Record::Held(read_proposal(proposal)?, decode(value)?)),
        _ => None,
    }
}

fn write(key: Vec<u8>, value: Option<Vec<u8>>) -> Write {
    Write { space: Space::Proposals, key, value }
}

fn own_key(number: u64) -> Vec<u8> {
    [b"o".as_slice(), &number.to_be_bytes()].concat()
}

fn held_key(proposal: ProposalId) -> Vec<u8> {
    [b"h".as_slice(), proposal.node.as_bytes(), &proposal.number.to_be_bytes()].concat()
}

fn read_number(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

fn read_proposal(bytes: &[u8]) -> Option<ProposalId> {
    let (node, number) = bytes.split_first_chunk::<16>()?;
    Some(ProposalId { node: NodeId::from_bytes(*node), number: read_number(number)? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_api::NetworkId;

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let proposal = ProposalId { node: NodeId::from_bytes([7; 16]), number: 9 };
        let body = ProposalBody::Delete(NetworkId::from_bytes([3; 16]));
        let held = HeldRecord { promise: Promise::Heard, body: body.clone() };
        let meta = Meta { next: 300, lamport: 2 };
        for (write, record) in [
            (put_meta(&meta), Record::Meta(meta)),
            (put_own(9, &body), Record::Own(9, body)),
            (put_held(proposal, &held), Record::Held(proposal, held.clone())),
        ] {
            assert_eq!(read(&write.key, &write.value.unwrap()), Ok(record));
        }
    }

    #[test]
    fn a_damaged_record_is_an_error_that_names_its_key() {
        for (key, value) in [(&b"m"[..], &b""[..]), (b"o12", b"\0"), (b"x", b""), (b"", b"")] {
            assert!(read(key, value).is_err());
        }
        assert_eq!(read(b"x", b""), Err(RestoreError("78".to_owned())));
        let long = [encode(&Meta::default()), vec![0]].concat();
        assert!(read(b"m", &long).is_err());
    }
}
