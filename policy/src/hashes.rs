//! Cryptographic hashes of labels, for which nobody can choose a collision (ADR 95). They are
//! replicated and stored, so the hash function must never change.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weft_collections::SortedSet;

/// The bytes of SHA-256 that are kept for the key, and again for the key and the value.
const HALF: usize = 12;
const BYTES: usize = 2 * HALF;

/// The hash of a label's key, followed by the hash of its key and value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LabelHash(pub(crate) [u8; BYTES]);

impl LabelHash {
    pub(crate) fn of(key: &str, value: &str) -> Self {
        let mut hash = Self::bound(key, 0);
        let both = Sha256::new().chain_update((key.len() as u64).to_be_bytes());
        hash.0[HALF..]
            .copy_from_slice(&both.chain_update(key).chain_update(value).finalize()[..HALF]);
        hash
    }

    /// Returns the hash of a key, followed by copies of a byte.
    fn bound(key: &str, fill: u8) -> Self {
        let mut bytes = [fill; BYTES];
        bytes[..HALF].copy_from_slice(&Sha256::digest(key)[..HALF]);
        Self(bytes)
    }
}

/// The hashes of some labels. The serialised form is Base64.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LabelHashes(pub(crate) SortedSet<LabelHash>);

impl LabelHashes {
    /// Adds a label.
    pub fn insert(&mut self, key: &str, value: &str) {
        self.0.insert(LabelHash::of(key, value));
    }

    /// Whether the label with this key has this value.
    pub fn contains(&self, key: &str, value: &str) -> bool {
        self.0.contains(&LabelHash::of(key, value))
    }

    /// The number of labels.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Lists the hashes of the labels with this key.
    pub(crate) fn of_key(&self, key: &str) -> Vec<LabelHash> {
        self.0.range(LabelHash::bound(key, 0)..=LabelHash::bound(key, u8::MAX)).copied().collect()
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|hash| hash.0).collect()
    }

    /// Ignores an incomplete hash at the end.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.chunks(BYTES).filter_map(|it| it.try_into().ok().map(LabelHash)).collect())
    }
}

impl From<LabelHashes> for String {
    fn from(hashes: LabelHashes) -> Self {
        BASE64_STANDARD.encode(hashes.to_bytes())
    }
}

impl TryFrom<String> for LabelHashes {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let bytes = BASE64_STANDARD.decode(text).ok().filter(|it| it.len().is_multiple_of(BYTES));
        bytes.map(|bytes| Self::from_bytes(&bytes)).ok_or("invalid hashes of labels")
    }
}
