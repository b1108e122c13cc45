//! The condition `same` of allow rules: both ends have the same value of a label (ADR 83).
//!
//! [`Rule`] is released and cannot gain a field, so `except_from` ends with a separator and the
//! label's selector. Only this module knows that layout.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use crate::policy::Rule;
use crate::ports::Ports;
use crate::selector::Selector;

/// A parsed name cannot contain a space.
const SEPARATOR: &str = "same label";

impl Rule {
    /// Returns the clients that the rule leaves out, and the label of its condition.
    pub(crate) fn exceptions_and_same(&self) -> (&[Selector], Option<&Selector>) {
        match &self.except_from[..] {
            [clients @ .., Selector::Name(it), label] if it == SEPARATOR => (clients, Some(label)),
            clients => (clients, None),
        }
    }

    /// Returns the label, as `label:KEY`, of which both ends must have the same value.
    pub fn same(&self) -> Option<&Selector> {
        self.exceptions_and_same().1
    }

    pub(crate) fn same_key(&self) -> Option<&str> {
        if let Selector::Label { key, .. } = self.same()? { Some(key) } else { None }
    }

    /// Adds the condition to an allow rule that has none.
    ///
    /// # Errors
    /// The selector is not `label:KEY`.
    pub fn with_same(mut self, label: Selector) -> Result<Self, String> {
        if !matches!(&label, Selector::Label { values, .. } if values.is_empty()) {
            return Err(format!("`same` takes `label:KEY`, not `{label}`"));
        }
        self.except_from.extend([Selector::Name(SEPARATOR.to_owned()), label]);
        Ok(self)
    }
}

/// The serialised form of a [`Rule`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a rule")]
pub(crate) struct RuleJson {
    from: Vec<Selector>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    except_from: Vec<Selector>,
    to: Vec<Selector>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    except_to: Vec<Selector>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<Ports>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    same: Option<Selector>,
}

/// Reading `null` as no condition would allow too much.
fn not_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Selector>, D::Error> {
    Selector::deserialize(deserializer).map(Some)
}

pub(crate) fn deny_rules<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Rule>, D::Error> {
    let rules = Vec::<Rule>::deserialize(from)?;
    let is_valid = rules.iter().all(|rule| rule.same().is_none());
    is_valid.then_some(rules).ok_or_else(|| D::Error::custom("only allow rules can have `same`"))
}

impl From<Rule> for RuleJson {
    fn from(rule: Rule) -> Self {
        let (clients, same) = rule.exceptions_and_same();
        let (except_from, same) = (clients.to_vec(), same.cloned());
        let Rule { from, to, except_to, ports, .. } = rule;
        Self { from, except_from, to, except_to, ports, same }
    }
}

impl TryFrom<RuleJson> for Rule {
    type Error = String;

    fn try_from(json: RuleJson) -> Result<Self, String> {
        let RuleJson { from, except_from, to, except_to, ports, same } = json;
        same.into_iter().try_fold(Self { from, except_from, to, except_to, ports }, Self::with_same)
    }
}
