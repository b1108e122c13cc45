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
    /// The sender's list of active cluster keys (empty if the key was never rotated) and its keys,
    /// including those of pending rotations. The dialled node sends this before `Welcome`, and the
    /// dialling node after `Welcome`.
    Ring { state: Vec<u8>, keys: Vec<NamedKey> },
    /// The new key, which the node that proposes a key rotation sends just before its proposal.
    Next(NamedKey),
}
