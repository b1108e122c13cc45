//! Messages between the allocators of different nodes.

use serde::{Deserialize, Serialize};
use weft_api::NodeId;

use crate::allocation::Kind;

/// Identifies an ask, an initial transfer or a handover. A node never repeats an id, because its
/// boot count is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TransferId {
    pub(crate) boot: u64,
    pub(crate) serial: u64,
}

/// An IPAM message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Requests ranges from an owner.
    Ask { id: TransferId, subject: Vec<u8>, want: AskWant },
    /// Transfers the ranges in `delta`. They need no reuse delay, except for a single address that
    /// was requested explicitly or because no owner had a free address.
    Grant { id: TransferId, subject: Vec<u8>, delta: Vec<u8> },
    /// Refuses a request. `delta` contains the actual owner, if that is not the sender. `passed` is
    /// the owner to which the sender forwarded the ask, and which responds instead.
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
    /// Acknowledges that the transfer is durable.
    Received { id: TransferId },
    /// Asks the owner to release this generation of an allocation.
    Release { subject: Vec<u8>, at: u128, generation: u64 },
    /// Asks the owner to allocate an address. `after` is the last generation that the sender knows
    /// to be released, so a delayed duplicate allocates nothing.
    Hold { id: TransferId, subject: Vec<u8>, at: u128, kind: Kind, terms: Terms, after: u64 },
    /// The response to `Hold`: the fact's state, with a generation later than `after`. The address
    /// is either allocated as requested, or released, in which case the requester sends a new
    /// `Hold`.
    Held { id: TransferId, subject: Vec<u8>, state: Vec<u8> },
    /// Asks the receiver to stop transferring ranges to the departing sender. With `last`, the
    /// sender has handed over all its known ranges and requests `Farewell`.
    Leave { id: TransferId, last: bool },
    /// The response to the final `Leave`. Lists, by subject, the marks that still name the
    /// departing node.
    Farewell { id: TransferId, yours: Vec<(Vec<u8>, Vec<u8>)> },
    /// Forwards an ask on behalf of `asker`. `tried` lists the owners that could not satisfy it.
    Pass { asker: NodeId, id: TransferId, subject: Vec<u8>, want: AskWant, tried: Vec<NodeId> },
}

/// The content of an ask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AskWant {
    /// One specific integer.
    Exact(u128),
    /// A range from these intervals.
    Block {
        ranges: Vec<(u128, u128)>,
        /// The number of waiting requests.
        need: u64,
        /// Half the size of the grant that the requester wants. Release 0.2.0 sends the size of its
        /// last grant, initially zero. `u128::MAX` means that no owner has a free address, so an
        /// address in its reuse delay is acceptable.
        last: u128,
        urgency: Urgency,
    },
}

/// The type of a `Hold` request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Terms {
    /// A new allocation.
    Exact,
    /// A Swarm leader's earlier allocation. The request is retried until the owner responds or
    /// fails.
    Replay,
}

/// Determines how much the donor may transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Urgency {
    /// A request is waiting, so the donor may transfer its last address.
    Waiting,
    /// The donor must stay well above its low-water mark. Otherwise, two nodes that are both low
    /// would pass one block back and forth forever.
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
    /// The sender is not ready, is leaving, or has stopped.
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
