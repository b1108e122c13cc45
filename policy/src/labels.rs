//! Container labels as digests. Labels can hold secrets, so their text never leaves the host.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weft_collections::SortedSet;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The length of one digest in the text form.
const DIGITS: usize = 16;

/// A container's labels. Each digest has 32 bits for the key, then 32 bits for key and value. The
/// digests are replicated, so the hash function must never change.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Labels(SortedSet<u64>);

impl Labels {
    /// The number of labels that fit into a replicated entry.
    pub const MAX: usize = 512;

    /// Computes the digests of `KEY=VALUE` pairs. Returns `None` for more than [`Self::MAX`],
    /// because a missing label could exempt a container from a deny rule.
    pub fn of<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Option<Self> {
        let digests: SortedSet<u64> = labels.into_iter().map(|(k, v)| digest(k, v)).collect();
        (digests.len() <= Self::MAX).then_some(Self(digests))
    }

    /// Returns the digest of the label with this key, by which two containers' values are compared.
    /// Ignores an image's label, which is stored together with its complement.
    #[doc(hidden)]
    pub fn digest_of(&self, key: &str) -> Option<u64> {
        let first = key_digest(key);
        let mut all = self.0.range(first..=first | u64::from(u32::MAX)).copied();
        all.find(|digest| !self.0.contains(&!digest))
    }

    /// Whether the label with this key has this value.
    pub fn has(&self, key: &str, value: &str) -> bool {
        self.0.contains(&digest(key, value))
    }

    pub(crate) fn has_key(&self, key: &str) -> bool {
        let first = key_digest(key);
        self.0.range(first..=first | u64::from(u32::MAX)).next().is_some()
    }

    /// Returns the digests under which selectors find these labels: with and without the value.
    pub(crate) fn index_keys(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(|digest| [*digest, digest >> 32 << 32])
    }
}

pub(crate) fn key_digest(key: &str) -> u64 {
    xxh3_64(key.as_bytes()) >> 32 << 32
}

pub(crate) fn digest(key: &str, value: &str) -> u64 {
    key_digest(key) | xxh3_64_with_seed(value.as_bytes(), xxh3_64(key.as_bytes())) >> 32
}

impl FromStr for Labels {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let digits = |at: usize| text.get(at..at + DIGITS).unwrap_or_default();
        let digests = (0..text.len()).step_by(DIGITS).map(|at| u64::from_str_radix(digits(at), 16));
        digests.collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|digest| write!(f, "{digest:0DIGITS$x}"))
    }
}

impl TryFrom<String> for Labels {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<Self, ParseIntError> {
        text.parse()
    }
}

impl From<Labels> for String {
    fn from(labels: Labels) -> Self {
        labels.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_match_their_labels_and_never_change() {
        let labels = Labels::of([("role", "db"), ("backup", "")]).unwrap();
        assert!(labels.has("role", "db") && labels.has("backup", "") && labels.has_key("role"));
        assert!(!labels.has("role", "web") && !labels.has("backup", "db") && !labels.has_key("db"));
        assert_eq!(labels.to_string(), "10d66c6819c853f09899248eaac5646f");
        assert_eq!(labels.to_string().parse(), Ok(labels));
        assert!("abc".parse::<Labels>().is_err());
    }
}
