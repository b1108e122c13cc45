//! Key distribution messages. They contain secrets, so they are sent only on streams.

use serde::{Deserialize, Serialize};

use super::Key;

/// A key and its one-byte id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NamedKey {
    pub(crate) id: u8,
    pub(crate) key: Key,
}

/// A key distribution message. The order of the variants is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeysMessage {
    /// Sent by the responder before `Welcome`, and by the initiator after it. Contains the ring
    /// fact (empty if never rotated) and the keys, including those of pending rotations.
    Ring { state: Vec<u8>, keys: Vec<NamedKey> },
    /// The new key, which the claimant of a rotation sends just before its proposal.
    Next(NamedKey),
}
