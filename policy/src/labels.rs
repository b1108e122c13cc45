//! Container labels as digests. Labels can hold secrets, so their text never leaves the host.
//!
//! Further digests mark what grants nothing (ADR 72), and no selector matches them. Anyone can
//! choose a digest, so a label grants something only if its cryptographic hash matches too
//! (ADR 95). Labels that an earlier release stored can lack their hashes and extensions.

use std::collections::BTreeSet;
use std::fmt;
use std::num::ParseIntError;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weft_collections::SortedSet;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::hashes::{LabelHash, LabelHashes};
use crate::topology::Match;

/// The length of one digest in the text form.
const DIGITS: usize = 16;
/// Precedes the hashes in the text form.
const SEPARATOR: &str = "+000000000000000";
/// The keys of the markers. A selector's key cannot contain a space.
const HOST_NAME: &str = "host name";
const INCOMPLETE: &str = "unknown labels";
const TOO_MANY_NAMES: &str = "too many names";

/// A container's labels.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Labels {
    /// Each digest has 32 bits for the key, then 32 bits for key and value. The digests are
    /// replicated, so the hash function must never change. A trusted label also has an extension
    /// for `same`: 32 bits for its digest, then 32 further bits for key and value.
    digests: SortedSet<u64>,
    /// The hashes of the trusted labels. `None` if any label was stored without its hash.
    hashes: Option<LabelHashes>,
}

/// The value of a trusted label, for comparison with another container's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LabelValue {
    digest: u64,
    /// `None` if the label was stored without its extension.
    extension: Option<u64>,
    /// `None` if the label was stored without its hash.
    hash: Option<LabelHash>,
}

impl LabelValue {
    /// Compares what is known of both values, so that a container whose labels lack hashes still
    /// belongs to its project.
    pub fn matches(&self, other: &Self) -> bool {
        self.digest == other.digest
            && match self.hash.zip(other.hash) {
                Some((own, other)) => own == other,
                None => self.extension.zip(other.extension).is_none_or(|(own, other)| own == other),
            }
    }

    /// Returns the digest. Different values can have the same digest.
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the cryptographic hash, unless the label was stored without it.
    pub fn hash(&self) -> Option<&[u8]> {
        self.hash.as_ref().map(|hash| &hash.0[..])
    }

    /// Returns bytes that differ between unequal values.
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let numbers = [self.digest, self.extension.unwrap_or_default()].map(u64::to_le_bytes);
        [numbers.as_flattened(), &self.hash.map(|it| it.0).unwrap_or_default()].concat()
    }
}

impl Default for Labels {
    fn default() -> Self {
        Self::markers(SortedSet::new())
    }
}

impl Labels {
    /// The number of labels that fit into a replicated entry.
    pub const MAX: usize = 512;

    /// Computes the digests of `KEY=VALUE` pairs. Returns `None` for more than [`Self::MAX`],
    /// because a missing label could exempt a container from a deny rule.
    pub fn of<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Option<Self> {
        let mut all = Self::default();
        labels.into_iter().for_each(|(key, value)| all.insert(key, value));
        Self::default().with(&all)
    }

    fn insert(&mut self, key: &str, value: &str) {
        let own = digest(key, value);
        self.digests.insert(own);
        self.digests.insert(extension_key(own) | (value_hash(key, value) & u64::from(u32::MAX)));
        self.hashes.iter_mut().for_each(|hashes| hashes.insert(key, value));
    }

    /// Wraps digests among which is no trusted label.
    fn markers(digests: SortedSet<u64>) -> Self {
        Self { digests, hashes: Some(LabelHashes::default()) }
    }

    /// Wraps digests whose hashes are unknown.
    fn unhashed(digests: SortedSet<u64>) -> Self {
        Self { hashes: digests.is_empty().then(LabelHashes::default), digests }
    }

    /// Separates the digests from the hashes, which replicated records store apart.
    pub fn without_hashes(self) -> (Self, Option<LabelHashes>) {
        let hashes = self.hashes.filter(|_| !self.digests.is_empty());
        (Self::unhashed(self.digests), hashes)
    }

    /// Reverses [`Self::without_hashes`].
    #[must_use]
    pub fn with_hashes(self, hashes: Option<LabelHashes>) -> Self {
        Self { hashes: hashes.or(self.hashes), ..self }
    }

    /// Whether some of the labels were stored without their hashes.
    pub const fn lacks_hashes(&self) -> bool {
        self.hashes.is_none()
    }

    /// Returns these labels without their extensions, and the extensions. Neither has hashes.
    pub fn split(&self) -> (Self, Self) {
        // An image can choose a host name, and must not make a label look like its extension.
        let host_names = digests_of(HOST_NAME);
        let labels = self.digests.iter().filter(|it| !host_names.contains(*it));
        let extensions: SortedSet<u64> = labels.filter_map(|it| self.extension(*it)).collect();
        (Self::unhashed(&self.digests - &extensions), Self::unhashed(extensions))
    }

    /// Returns `None` for an image's label, and for a label that was stored without extension.
    fn extension(&self, digest: u64) -> Option<u64> {
        let first = extension_key(digest);
        let mut found = self.digests.range(first..=first | u64::from(u32::MAX)).copied();
        found.find(|it| [digest, *it].map(|it| self.match_digest(it)) == [Match::Yes; 2])
    }

    /// Returns the digest of the label with this key. Use [`Self::value_of`] to decide on access.
    pub fn digest_of(&self, key: &str) -> Option<u64> {
        self.value_of(key).map(|value| value.digest)
    }

    /// Returns the value of the label with this key. Ignores an image's label.
    pub fn value_of(&self, key: &str) -> Option<LabelValue> {
        self.trusted_values(key).first().copied()
    }

    /// Lists the values that `same` compares. An empty value matches no other.
    pub(crate) fn shared_values(&self, key: &str) -> Vec<LabelValue> {
        let mut values = self.trusted_values(key);
        if self.has(key, "") {
            let (digest, hash) = (digest(key, ""), LabelHash::of(key, ""));
            values.retain(|it| it.hash.map_or(it.digest != digest, |own| own != hash));
        }
        values
    }

    /// A task can have two values for a key. Each digest is then listed with each hash.
    fn trusted_values(&self, key: &str) -> Vec<LabelValue> {
        let mut values = Vec::new();
        for (digest, _) in self.digests_with(key).filter(|(_, found)| *found == Match::Yes) {
            let value = LabelValue { digest, extension: self.extension(digest), hash: None };
            let Some(hashes) = &self.hashes else {
                values.push(value);
                continue;
            };
            let hashes = hashes.of_key(key).into_iter();
            values.extend(hashes.map(|hash| LabelValue { hash: Some(hash), ..value }));
        }
        values
    }

    /// Whether both have the same value for a key, and it is an image's label in at least one.
    pub(crate) fn shares_untrusted_value(&self, other: &Self, key: &str) -> bool {
        let mut values = self.digests_with(key).filter(|(own, _)| *own != digest(key, ""));
        values.any(|(own, found)| found.min(other.match_digest(own)) == Match::Maybe)
    }

    /// Lists the digests of the labels with this key. An image's label comes with `Maybe`.
    fn digests_with(&self, key: &str) -> impl Iterator<Item = (u64, Match)> {
        self.digests.range(digests_of(key)).map(|it| (*it, self.match_digest(*it)))
    }

    /// Whether the label with this key has this value.
    pub fn has(&self, key: &str, value: &str) -> bool {
        self.digests.contains(&digest(key, value))
    }

    /// Returns the digests of an image's labels, and of untrusted names, such as a host name. A
    /// digest's complement marks it as untrusted. Two complements mark each other, so a chosen
    /// label cannot produce a trusted digest.
    pub fn untrusted<'a>(
        labels: impl IntoIterator<Item = (&'a str, &'a str)>,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let labels = labels.into_iter().map(|(key, value)| digest(key, value));
        let names = names.into_iter().map(|name| digest(HOST_NAME, name));
        Self::markers(labels.flat_map(|digest| [digest, !digest]).chain(names).collect())
    }

    /// Whether a label or a host name is marked as untrusted.
    pub fn has_untrusted(&self) -> bool {
        self.digests_with(HOST_NAME).next().is_some()
            || self.digests.iter().any(|it| self.match_digest(*it) == Match::Maybe)
    }

    /// Returns the marker for a container that may have any further label.
    pub fn incomplete() -> Self {
        Self::markers(SortedSet::from([digest(INCOMPLETE, "")]))
    }

    /// Whether these labels have the marker of [`Self::incomplete`].
    pub fn is_incomplete(&self) -> bool {
        self.has(INCOMPLETE, "")
    }

    /// Adds the marker for a container that may have any further DNS name.
    pub fn mark_too_many_names(&mut self) {
        self.digests.insert(digest(TOO_MANY_NAMES, ""));
    }

    /// Whether these labels have the marker of [`Self::mark_too_many_names`].
    pub fn has_too_many_names(&self) -> bool {
        self.has(TOO_MANY_NAMES, "")
    }

    /// Adds trusted labels. Returns `None` for more than [`Self::MAX`] digests, not counting
    /// extensions.
    pub fn with(mut self, trusted: &Self) -> Option<Self> {
        // A label whose digest is a chosen complement must not remove the marker of a host name.
        let host_names = digests_of(HOST_NAME);
        self.digests.retain(|it| host_names.contains(it) || !trusted.digests.contains(&!it));
        self.digests.extend(trusted.digests.iter().copied());
        self.hashes = self.hashes.take().zip(trusted.hashes.as_ref()).map(|(mut own, other)| {
            own.0.extend(other.0.iter().copied());
            own
        });
        let fits = |labels: &Self| labels.digests.len() <= Self::MAX;
        (fits(&self) || fits(&self.split().0)).then_some(self)
    }

    /// Like [`Self::with`], for the labels that were unknown.
    pub fn completed(mut self, trusted: &Self) -> Option<Self> {
        self.digests.remove(&digest(INCOMPLETE, ""));
        self.with(trusted)
    }

    /// Like [`Self::has`], but ignores an image's labels, and compares the hash too.
    pub fn has_trusted(&self, key: &str, value: &str) -> bool {
        self.match_digest(digest(key, value)) == Match::Yes
            && self.hashes.as_ref().is_none_or(|hashes| hashes.contains(key, value))
    }

    /// Whether the container has this DNS name only as its host name.
    pub(crate) fn is_host_name(&self, name: &str) -> bool {
        self.has(HOST_NAME, name)
    }

    /// Matches the known labels. No values stand for any value.
    pub(crate) fn matches(&self, key: &str, values: &BTreeSet<String>) -> Match {
        let is_selected =
            |own: u64| values.is_empty() || values.iter().any(|it| digest(key, it) == own);
        let is_confirmed = || match values.is_empty() {
            true => self.value_of(key).is_some(),
            false => values.iter().any(|value| self.has_trusted(key, value)),
        };
        let selected = self.digests_with(key).filter(|(own, _)| is_selected(*own));
        let found = selected.map(|(_, found)| found);
        found.filter(|found| *found != Match::Yes || is_confirmed()).max().unwrap_or(Match::No)
    }

    fn match_digest(&self, digest: u64) -> Match {
        match (self.digests.contains(&digest), self.digests.contains(&!digest)) {
            (false, _) => Match::No,
            (true, true) => Match::Maybe,
            (true, false) => Match::Yes,
        }
    }

    /// Returns the digests under which selectors find these labels: with and without the value.
    pub(crate) fn index_keys(&self) -> impl Iterator<Item = u64> {
        self.digests.iter().flat_map(|digest| [*digest, digest >> 32 << 32])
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

fn parse_numbers(text: &str) -> Result<Vec<u64>, ParseIntError> {
    let digits = |at: usize| text.get(at..at + DIGITS).unwrap_or_default();
    (0..text.len()).step_by(DIGITS).map(|at| u64::from_str_radix(digits(at), 16)).collect()
}

impl FromStr for Labels {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let parts = text.split_once(SEPARATOR);
        let digests = parse_numbers(parts.map_or(text, |(digests, _)| digests))?;
        let hashes = parts.map(|(_, hashes)| parse_numbers(hashes)).transpose()?.map(|numbers| {
            LabelHashes::from_bytes(&Vec::from_iter(numbers.into_iter().flat_map(u64::to_be_bytes)))
        });
        Ok(Self::unhashed(digests.into_iter().collect()).with_hashes(hashes))
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.digests.iter().try_for_each(|digest| write!(f, "{digest:0DIGITS$x}"))?;
        let Some(hashes) = self.hashes.as_ref().filter(|_| !self.digests.is_empty()) else {
            return Ok(());
        };
        f.write_str(SEPARATOR)?;
        let bytes = hashes.to_bytes();
        let mut numbers = bytes.as_chunks().0.iter().map(|bytes| u64::from_be_bytes(*bytes));
        numbers.try_for_each(|number| write!(f, "{number:0DIGITS$x}"))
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
        let (unhashed, hashes) = labels.clone().without_hashes();
        assert_eq!(digests.with(&extensions).as_ref(), Some(&unhashed));
        assert_eq!(
            String::from(hashes.clone().unwrap()),
            "SxaNiNyHKndTwrw1Gtmo7/4hCXYrPsysVNANhndYzvgWvEaF8lIa1cndHgmt3G50"
        );
        assert_eq!(unhashed.with_hashes(hashes), labels);
        assert_eq!(labels.to_string().parse(), Ok(labels));
        assert!("abc".parse::<Labels>().is_err());
    }

    #[test]
    fn the_text_form_is_a_list_of_numbers_with_all_digests() {
        let labels = Labels::of([("role", "db"), ("backup", "")]).unwrap();
        let parsed = parse_numbers(&labels.to_string()).unwrap();
        assert!(labels.digests.iter().all(|digest| parsed.contains(digest)));
    }

    #[test]
    fn chosen_digests_and_extensions_grant_nothing() {
        let victim = Labels::of([("project", "shop")]).unwrap();
        let mut forged = Labels::of([("other", "key")]).unwrap();
        forged.digests.extend(victim.digests.iter().copied());
        assert_eq!(forged.matches("project", &BTreeSet::new()), Match::No);
        assert_eq!(forged.value_of("project"), None);
        forged.hashes.as_mut().unwrap().insert("project", "chosen");
        assert_eq!(forged.matches("project", &["shop".to_owned()].into()), Match::No);
        let values = [&victim, &forged].map(|it| it.value_of("project").unwrap());
        assert!(values[0].matches(&values[0]) && !values[0].matches(&values[1]));

        let complement = Labels::markers([!digest(HOST_NAME, "api")].into());
        assert!(Labels::untrusted([], Some("api")).with(&complement).unwrap().is_host_name("api"));
    }

    #[test]
    fn an_images_label_stays_untrusted_in_the_text_form_until_the_operator_sets_it() {
        let text = Labels::untrusted([("role", "db"), ("env", "prod")], Some("api")).to_string();
        let labels: Labels = text.parse().unwrap();
        // Deny rules still match the label.
        assert!(labels.has("role", "db") && !labels.has_trusted("role", "db"));
        let labels = labels.with(&Labels::of([("role", "db")]).unwrap()).unwrap();
        assert!(labels.has_trusted("role", "db") && !labels.has_trusted("env", "prod"));
        assert!(labels.is_host_name("api"));
    }
}
