//! Messages between the allocators of different nodes.

use serde::{Deserialize, Serialize};
use weft_api::NodeId;

use crate::allocation::Kind;

/// Identifies a range request, an initial transfer or a handover. A node never repeats an id,
/// because `boot`, its start count, is stored on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TransferId {
    pub(crate) boot: u64,
    pub(crate) serial: u64,
}

/// An IPAM message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Requests ranges from the node that owns them.
    Ask { id: TransferId, subject: Vec<u8>, want: AskWant },
    /// The response to a range request: transfers the ranges in `delta` to the requester, which may
    /// use them at once. The exception is a single address that was requested explicitly, or
    /// because no node had a free one: that address may have been released recently, so it starts a
    /// reuse delay.
    Grant { id: TransferId, subject: Vec<u8>, delta: Vec<u8> },
    /// Refuses a request. If the sender does not own the requested value, `delta` identifies the
    /// owner. If the sender forwarded the request, `passed` is the peer that received it and will
    /// respond.
    Refuse {
        id: TransferId,
        subject: Vec<u8>,
        refusal: Refusal,
        delta: Option<Vec<u8>>,
        passed: Option<NodeId>,
    },
    /// An unsolicited transfer: an initial range of a new network, or a departing node's ranges.
    /// `rested` lists the parts that need no reuse delay.
    Transfer { id: TransferId, subject: Vec<u8>, delta: Vec<u8>, rested: Vec<(u128, u128)> },
    /// Acknowledges that a `Transfer` is stored on disk.
    Received { id: TransferId },
    /// Asks an address's owner to release the allocation that `generation` identifies.
    Release { subject: Vec<u8>, at: u128, generation: u64 },
    /// Asks an address's owner to allocate it without an endpoint, for example as a gateway.
    /// `after` is the latest generation (allocation count) that the sender knows to be released, so
    /// a delayed duplicate of this message allocates nothing.
    Hold { id: TransferId, subject: Vec<u8>, at: u128, kind: Kind, terms: Terms, after: u64 },
    /// The response to `Hold`, a request to allocate an address without an endpoint. It carries the
    /// address's allocation record, whose generation (allocation count) is above the request's
    /// `after`. The record shows either the requested allocation, or that the address was released
    /// again. In the second case, the requester sends a new `Hold`.
    Held { id: TransferId, subject: Vec<u8>, state: Vec<u8> },
    /// Asks the receiver to stop transferring ranges to the departing sender. With `last`, the
    /// sender has handed over all its known ranges and requests `Farewell`.
    Leave { id: TransferId, last: bool },
    /// The response to the final `Leave`. Lists, for each space, the ranges that the sender still
    /// records as owned by the departing node.
    Farewell { id: TransferId, yours: Vec<(Vec<u8>, Vec<u8>)> },
    /// Forwards a range request on behalf of `asker`. `tried` lists the nodes that could not
    /// satisfy the request.
    Pass { asker: NodeId, id: TransferId, subject: Vec<u8>, want: AskWant, tried: Vec<NodeId> },
}

/// What a range request asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AskWant {
    /// One specific address (as an offset in its pool) or VNI.
    Exact(u128),
    /// A range from these intervals.
    Block {
        ranges: Vec<(u128, u128)>,
        /// The number of local requests that are waiting for this grant on the requesting node.
        need: u64,
        /// Half the size of the range that the requester wants. The special value `u128::MAX` means
        /// that no node has a free address, so the requester accepts a recently released one.
        last: u128,
        urgency: Urgency,
    },
}

/// Whether a request to allocate an address without an endpoint (`Hold`) is new, or repeats an
/// earlier allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Terms {
    /// A new allocation.
    Exact,
    /// An earlier allocation that a new Swarm leader repeats. The request is resent until the
    /// address's owner responds or fails.
    Replay,
}

/// How urgent a range request is, which determines how much the responding peer may grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Urgency {
    /// A local request is waiting for an address, so the peer may grant even its last free address.
    Waiting,
    /// The request is made in advance, so the peer must keep well above the number of free values
    /// at which it would request more itself. Otherwise, two nodes that are both low would pass one
    /// range back and forth forever.
    TopUp,
}

/// The reason for a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// Nothing is free in the requested intervals.
    None,
    /// The address is allocated.
    InUse,
    /// The address's reuse delay lasts this many more milliseconds.
    Resting(u64),
    /// The address has another owner.
    NotOwner,
    /// The sender has not finished starting, is leaving the cluster, or has stopped allocating.
    NotReady,
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::codec;

    fn samples() -> Vec<Message> {
        let id = TransferId { boot: 3, serial: 4 };
        let subject = crate::space::Space::Vni.subject();
        let (delta, state) = (vec![3, 4], vec![5]);
        let asker = NodeId::from_bytes([6; 16]);
        let block = |urgency| AskWant::Block { ranges: vec![(7, 8)], need: 9, last: 10, urgency };
        let refuse = |refusal, delta, passed| {
            let subject = subject.clone();
            Message::Refuse { id, subject, refusal, delta, passed }
        };
        let hold = |terms| {
            let subject = subject.clone();
            Message::Hold { id, subject, at: 12, kind: Kind::Gateway, terms, after: 13 }
        };
        vec![
            Message::Ask { id, subject: subject.clone(), want: AskWant::Exact(11) },
            Message::Ask { id, subject: subject.clone(), want: block(Urgency::Waiting) },
            Message::Ask { id, subject: subject.clone(), want: block(Urgency::TopUp) },
            Message::Grant { id, subject: subject.clone(), delta: delta.clone() },
            refuse(Refusal::None, None, Some(asker)),
            refuse(Refusal::InUse, None, None),
            refuse(Refusal::Resting(60_000), None, None),
            refuse(Refusal::NotOwner, Some(delta.clone()), None),
            refuse(Refusal::NotReady, None, None),
            Message::Transfer {
                id,
                subject: subject.clone(),
                delta: delta.clone(),
                rested: vec![(0, 1)],
            },
            Message::Received { id },
            Message::Release { subject: subject.clone(), at: 12, generation: 13 },
            hold(Terms::Exact),
            hold(Terms::Replay),
            Message::Held { id, subject: subject.clone(), state },
            Message::Leave { id, last: true },
            Message::Farewell { id, yours: vec![(subject.clone(), delta)] },
            Message::Pass { asker, id, subject, want: block(Urgency::Waiting), tried: vec![asker] },
        ]
    }

    #[test]
    fn messages_have_their_golden_bytes() {
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/messages-1.hex");
        let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let lines: Vec<String> =
            samples().iter().map(|message| hex(codec::encode(message))).collect();
        if std::env::var_os("WEFT_BLESS").is_some() {
            std::fs::write(&path, lines.join("\n") + "\n").unwrap();
        }
        let golden = std::fs::read_to_string(path).unwrap();
        for ((line, golden), message) in lines.iter().zip(golden.lines()).zip(samples()) {
            assert_eq!(line, golden, "{message:?}");
            assert_eq!(codec::decode(&codec::encode(&message)), Some(message));
        }
        assert_eq!(lines.len(), golden.lines().count());
    }
}
