//! Container labels as digests. Labels can hold secrets, so their text never leaves the host.
//!
//! Further digests mark what grants nothing (ADR 72). No selector matches them, so earlier releases
//! store and forward them unchanged.

use std::collections::BTreeSet;
use std::fmt;
use std::num::ParseIntError;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weft_collections::SortedSet;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::topology::Match;

/// The length of one digest in the text form.
const DIGITS: usize = 16;
/// The keys of the markers. A selector's key cannot contain a space.
const HOST_NAME: &str = "host name";
const INCOMPLETE: &str = "unknown labels";

/// A container's labels. Each digest has 32 bits for the key, then 32 bits for key and value. The
/// digests are replicated, so the hash function must never change. A trusted label also has an
/// extension for `same`: 32 bits for its digest, then 32 further bits for key and value.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Labels(SortedSet<u64>);

impl Labels {
    /// The number of labels that fit into a replicated entry.
    pub const MAX: usize = 512;

    /// Computes the digests of `KEY=VALUE` pairs. Returns `None` for more than [`Self::MAX`],
    /// because a missing label could exempt a container from a deny rule.
    pub fn of<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Option<Self> {
        let digests = labels.into_iter().flat_map(|(key, value)| {
            let own = digest(key, value);
            [own, extension_key(own) | (value_hash(key, value) & u64::from(u32::MAX))]
        });
        Self::default().with(&Self(digests.collect()))
    }

    /// Returns these labels without their extensions, and the extensions.
    #[doc(hidden)]
    pub fn split(&self) -> (Self, Self) {
        // An image can choose a host name, and must not make a label look like its extension.
        let host_names = digests_of(HOST_NAME);
        let labels = self.0.iter().filter(|it| !host_names.contains(*it));
        let extensions: SortedSet<u64> = labels.filter_map(|it| self.extension(*it)).collect();
        (Self(&self.0 - &extensions), Self(extensions))
    }

    /// Returns `None` for an image's label, and for a label from release 0.4.0 or earlier.
    pub(crate) fn extension(&self, digest: u64) -> Option<u64> {
        let first = extension_key(digest);
        let mut found = self.0.range(first..=first | u64::from(u32::MAX)).copied();
        found.find(|it| [digest, *it].map(|it| self.match_digest(it)) == [Match::Yes; 2])
    }

    /// Returns the digest of the label with this key, by which two containers' values are compared.
    /// Ignores an image's label, which is stored together with its complement.
    #[doc(hidden)]
    pub fn digest_of(&self, key: &str) -> Option<u64> {
        self.values(key).find(|(_, found)| *found == Match::Yes).map(|(digest, _)| digest)
    }

    /// Lists the digests of the labels with this key. An image's label comes with `Maybe`.
    pub(crate) fn values(&self, key: &str) -> impl Iterator<Item = (u64, Match)> {
        self.0.range(digests_of(key)).map(|it| (*it, self.match_digest(*it)))
    }

    /// Whether the label with this key has this value.
    pub fn has(&self, key: &str, value: &str) -> bool {
        self.0.contains(&digest(key, value))
    }

    /// Returns the digests of an image's labels, and of untrusted names, such as a host name. A
    /// digest's complement marks it as untrusted. Two complements mark each other, so a chosen
    /// label cannot produce a trusted digest.
    #[doc(hidden)]
    pub fn untrusted<'a>(
        labels: impl IntoIterator<Item = (&'a str, &'a str)>,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let labels = labels.into_iter().map(|(key, value)| digest(key, value));
        let names = names.into_iter().map(|name| digest(HOST_NAME, name));
        Self(labels.flat_map(|digest| [digest, !digest]).chain(names).collect())
    }

    /// Returns the marker for a container that may have any further label.
    #[doc(hidden)]
    pub fn incomplete() -> Self {
        Self(SortedSet::from([digest(INCOMPLETE, "")]))
    }

    /// Whether these labels have the marker of [`Self::incomplete`].
    #[doc(hidden)]
    pub fn is_incomplete(&self) -> bool {
        self.has(INCOMPLETE, "")
    }

    /// Adds trusted labels. Returns `None` for more than [`Self::MAX`] digests, not counting
    /// extensions.
    #[doc(hidden)]
    pub fn with(mut self, trusted: &Self) -> Option<Self> {
        self.0.retain(|digest| !trusted.0.contains(&!digest));
        self.0.extend(trusted.0.iter().copied());
        (self.0.len() <= Self::MAX || self.split().0.0.len() <= Self::MAX).then_some(self)
    }

    /// Like [`Self::with`], for the labels that were unknown.
    #[doc(hidden)]
    pub fn completed(mut self, trusted: &Self) -> Option<Self> {
        self.0.remove(&digest(INCOMPLETE, ""));
        self.with(trusted)
    }

    /// Like [`Self::has`], but ignores an image's labels.
    #[doc(hidden)]
    pub fn has_trusted(&self, key: &str, value: &str) -> bool {
        self.match_digest(digest(key, value)) == Match::Yes
    }

    /// Whether the container has this DNS name only as its host name.
    pub(crate) fn is_host_name(&self, name: &str) -> bool {
        self.has(HOST_NAME, name)
    }

    /// Matches the known labels. No values stand for any value.
    pub(crate) fn matches(&self, key: &str, values: &BTreeSet<String>) -> Match {
        let is_selected =
            |own: u64| values.is_empty() || values.iter().any(|it| digest(key, it) == own);
        let selected = self.values(key).filter(|(own, _)| is_selected(*own));
        selected.map(|(_, found)| found).max().unwrap_or(Match::No)
    }

    fn match_digest(&self, digest: u64) -> Match {
        match (self.0.contains(&digest), self.0.contains(&!digest)) {
            (false, _) => Match::No,
            (true, true) => Match::Maybe,
            (true, false) => Match::Yes,
        }
    }

    /// Returns the digests under which selectors find these labels: with and without the value.
    pub(crate) fn index_keys(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(|digest| [*digest, digest >> 32 << 32])
    }
}

pub(crate) fn key_digest(key: &str) -> u64 {
    xxh3_64(key.as_bytes()) >> 32 << 32
}

/// Returns the range that contains the digests of all labels with this key.
pub(crate) fn digests_of(key: &str) -> RangeInclusive<u64> {
    let first = key_digest(key);
    first..=first | u64::from(u32::MAX)
}

pub(crate) fn digest(key: &str, value: &str) -> u64 {
    key_digest(key) | value_hash(key, value) >> 32
}

fn value_hash(key: &str, value: &str) -> u64 {
    xxh3_64_with_seed(value.as_bytes(), xxh3_64(key.as_bytes()))
}

fn extension_key(digest: u64) -> u64 {
    xxh3_64(&digest.to_le_bytes()) >> 32 << 32
}

/// Whether two labels with one digest count as equal. A missing extension matches any, so that a
/// container from before an upgrade still reaches its project.
pub(crate) fn extensions_match(one: Option<u64>, other: Option<u64>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one == other)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_match_their_labels_and_never_change() {
        let labels = Labels::of([("role", "db"), ("backup", "")]).unwrap();
        assert!(labels.has("role", "db") && labels.has("backup", ""));
        assert!(!labels.has("role", "web") && !labels.has("backup", "db"));
        let any_value = |key| labels.matches(key, &BTreeSet::new());
        assert_eq!(["role", "db"].map(any_value), [Match::Yes, Match::No]);
        let (digests, extensions) = labels.split();
        assert_eq!(digests.to_string(), "10d66c6819c853f09899248eaac5646f");
        assert_eq!(digests.with(&extensions).as_ref(), Some(&labels));
        assert_eq!(labels.to_string().parse(), Ok(labels));
        assert!("abc".parse::<Labels>().is_err());
    }

    #[test]
    fn an_images_label_stays_untrusted_in_the_text_form_until_the_operator_sets_it() {
        let text = Labels::untrusted([("role", "db"), ("env", "prod")], Some("api")).to_string();
        let labels: Labels = text.parse().unwrap();
        // Release 0.4.0 finds the label with `has`, so its deny rules still match.
        assert!(labels.has("role", "db") && !labels.has_trusted("role", "db"));
        let labels = labels.with(&Labels::of([("role", "db")]).unwrap()).unwrap();
        assert!(labels.has_trusted("role", "db") && !labels.has_trusted("env", "prod"));
        assert!(labels.is_host_name("api"));
    }
}
