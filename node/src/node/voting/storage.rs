//! The quorum's records in the state file. Earlier releases ignore unknown keys in their space.

use weft_api::{NodeId, Space, Write};
use weft_networkdb::RestoreError;
use weft_networkdb::quorum::{Decision, Epoch, Quorum, Vote};

use crate::codec;

/// All keys start with this prefix.
pub(crate) const KEY_PREFIX: &[u8] = b"quorum/";
const VOTE: &[u8] = b"quorum/vote";
/// The encoded epoch follows.
const DECISION: &[u8] = b"quorum/decision/";
const RECORD_BYTES_MAX: usize = 64 << 10;

pub(crate) fn restore(
    node: NodeId,
    records: &[(Space, Vec<u8>, Vec<u8>)],
) -> Result<Quorum, RestoreError> {
    let damaged = |_| RestoreError::Undecodable { what: "quorum" };
    let (mut decisions, mut vote) = (Vec::new(), None);
    for (_, key, value) in records.iter().filter(|(space, ..)| *space == Space::Node) {
        if key == VOTE {
            vote = Some(codec::decode::<RECORD_BYTES_MAX, _>(value).map_err(damaged)?);
        } else if key.starts_with(DECISION) {
            decisions.push(codec::decode::<RECORD_BYTES_MAX, _>(value).map_err(damaged)?);
        }
    }
    Ok(Quorum::new(node, decisions, vote))
}

pub(super) fn put_vote(vote: &Vote) -> Write {
    Write { space: Space::Node, key: VOTE.to_vec(), value: Some(codec::encode(vote)) }
}

pub(super) fn put_decision(decision: &Decision) -> Write {
    Write { value: Some(codec::encode(decision)), ..remove_decision(decision.epoch) }
}

pub(super) fn remove_decision(epoch: Epoch) -> Write {
    Write { space: Space::Node, key: [DECISION, &codec::encode(&epoch)].concat(), value: None }
}

#[cfg(test)]
mod tests {
    use weft_networkdb::quorum::{Change, Evidence};

    use super::*;

    #[test]
    fn a_decision_keeps_its_bytes_and_a_truncated_one_is_refused() {
        let [author, target] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        let change = Change::Remove { targets: [target].into(), evidence: Evidence::Expired };
        let epoch = Epoch { number: 7, ..Epoch::default() };
        let write = put_decision(&Decision { epoch, author, change, voters: [author].into() });
        let bytes = [&[0, 0, 7][..], &[1; 16], &[5, 1], &[2; 16], &[2, 1], &[1; 16]].concat();
        assert_eq!(write.key, b"quorum/decision/\0\0\x07");
        assert_eq!(write.value.as_ref(), Some(&bytes));
        let read =
            |bytes: &[u8]| restore(author, &[(Space::Node, write.key.clone(), bytes.into())]);
        assert_eq!(read(&bytes).unwrap().history().succession(target), Some((author, 7)));
        assert!(read(&bytes[..30]).is_err());
    }
}
