//! The fields of an identity that reveal a node's release, and the probe that requests them. This
//! crate's caller interprets them (ADR 85).

use weft_api::{Boot, NodeId};

use crate::membership::identity::Identity;
use crate::membership::join::JoinMessage;
use crate::wire::{Message, VERSION, codec};

/// The part of a node's identity that is known before any of its records has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Markers {
    /// The node's current agent run.
    pub boot: Boot,
    /// Increases each time the node learns that it was declared down.
    pub renewal: u32,
}

impl Markers {
    pub(crate) const fn of(identity: &Identity) -> Self {
        Self { boot: identity.boot, renewal: identity.renewal }
    }

    /// Returns the first frame of an address probe. Unlike a hello, it changes nothing on the peer.
    pub fn probe_request() -> Vec<u8> {
        let request = Message::Join(JoinMessage::WhoIs(NodeId::default()));
        Message::frame(&codec::encode(&request).expect("a node id can be encoded"))
    }

    /// Reads the reply to [`Self::probe_request`]. Returns `None` for any other frame.
    pub fn of_probe_reply(frame: &[u8]) -> Option<Self> {
        let body = frame.strip_prefix(&[VERSION])?;
        let Ok(Message::Join(JoinMessage::Members(records))) = codec::decode(body) else {
            return None;
        };
        records.first().map(|record| Self::of(record.id()))
    }
}
