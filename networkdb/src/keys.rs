//! Cluster keys, the key ring, and key rotation.

mod keyring;
mod message;
mod records;

use std::fmt;

use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{AeadInOut, KeyInit};
use serde::{Deserialize, Serialize};

pub(crate) use keyring::{Keyring, Output};
pub(crate) use message::{KeysMessage, NamedKey};
pub(crate) use records::{RING_SUBJECT, RingJoin, RingState, UseJoin, UseState};

/// The nonce reserved for fingerprints. Datagram nonces are random, so they never equal it.
const FINGERPRINT_NONCE: [u8; 24] = *b"weft key fingerprint v01";

/// The nonce reserved for tunnel secrets.
const TUNNEL_NONCE: [u8; 24] = *b"weft tunnel secret   v01";

/// The placeholder key id that is sent when a key's real id is unknown.
const GUESS: u8 = 1;

/// A cluster key: 32 secret bytes. Its `Debug` form does not show them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key([u8; 32]);

impl Key {
    /// Creates a key from its bytes.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the 32 bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the key's public identifier: the first bytes of a keystream that has no other use.
    /// It reveals nothing about the key, and two keys collide with probability 2^-64.
    pub fn fingerprint(&self) -> Fingerprint {
        let mut bytes = [0; Fingerprint::BYTES];
        XChaCha20Poly1305::new((&self.0).into())
            .encrypt_inout_detached(&FINGERPRINT_NONCE.into(), &[], bytes.as_mut_slice().into())
            .expect("eight bytes are far below the cipher's limit");
        Fingerprint(bytes)
    }

    /// Derives the shared secret of encrypted tunnels from a keystream that has no other use. The
    /// cluster key cannot be recovered from the secret.
    pub fn tunnel_secret(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        XChaCha20Poly1305::new((&self.0).into())
            .encrypt_inout_detached(&TUNNEL_NONCE.into(), &[], bytes.as_mut_slice().into())
            .expect("32 bytes are far below the cipher's limit");
        bytes
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// Identifies a key without revealing it. Prints as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fingerprint([u8; Self::BYTES]);

impl Fingerprint {
    const BYTES: usize = 8;

    /// Creates a fingerprint from its bytes.
    pub const fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes.
    pub const fn as_bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

/// One key of a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Slot {
    /// The id that identifies the key in datagrams and handshakes.
    id: u8,
    /// Whether `id` is only a placeholder, because the key came from a join token, which omits the
    /// id. The key is then tried on messages with any key id.
    guessed: bool,
    key: Key,
}

/// Up to three keys, each with a one-byte id. The first key is used to encrypt, and all keys are
/// used to decrypt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRing {
    slots: Vec<Slot>,
    /// An unverified key from an operator, used only for outgoing streams.
    lent: Option<Key>,
}

impl KeyRing {
    /// The ring's capacity: the primary, previous and next keys. A fourth key may be present
    /// briefly during two concurrent rotations.
    pub const MAX: usize = 3;

    /// Creates a ring with one key.
    pub fn new(id: u8, key: Key) -> Self {
        Self { slots: vec![Slot { id, guessed: false, key }], lent: None }
    }

    /// Creates a ring from a token's key. Tokens omit the key id, so the key is tried for every id
    /// until a peer sends the cluster's ring.
    pub fn of_token(id: u8, key: Key) -> Self {
        Self { slots: vec![Slot { id, guessed: true, key }], lent: None }
    }

    /// Returns the id and the key used for encryption.
    pub fn primary(&self) -> (u8, &Key) {
        let slot = self.slots.first().expect("a ring is made with one key and never emptied");
        (slot.id, &slot.key)
    }

    /// Returns all keys with their ids, the primary key first.
    pub fn iter(&self) -> impl Iterator<Item = (u8, &Key)> {
        self.slots.iter().map(|slot| (slot.id, &slot.key))
    }

    /// Returns the keys to try, in order, when opening a stream.
    pub fn to_call_with(&self) -> impl Iterator<Item = (u8, &Key)> {
        self.iter().chain(self.lent.iter().map(|key| (GUESS, key)))
    }

    /// Returns the keys that may decrypt a message with this key id.
    pub(crate) fn candidates(&self, id: u8) -> impl Iterator<Item = &Key> {
        self.slots.iter().filter(move |slot| slot.guessed || slot.id == id).map(|slot| &slot.key)
    }

    /// Returns whether a key is in the ring.
    pub fn contains(&self, key: &Key) -> bool {
        self.slots.iter().any(|slot| slot.key == *key)
    }

    /// Adds a key for decryption only. This is for callers without a
    /// [`NetworkDb`](crate::NetworkDb), which manages its own ring.
    pub fn add(&mut self, id: u8, key: Key) {
        self.push(Slot { id, guessed: false, key });
    }

    fn push(&mut self, slot: Slot) {
        if !self.contains(&slot.key) {
            self.slots.push(slot);
        }
    }
}

#[cfg(test)]
mod tests;
