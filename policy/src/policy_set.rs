//! A policy with the keys that release 0.3.0 lacks. [`Policy`] is released and cannot gain fields.

use std::ops::{Deref, DerefMut};

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value, from_value};

use crate::policy::{Mode, Policy, Rule};
use crate::selector::Selector;

/// Precedes a policy in a record that also has a substitute for release 0.4.0. In other records, a
/// text follows this key.
const BEFORE_POLICY: &[u8] = br#"{"name":"#;
/// Appears in the substitute's rule, so that the commands of release 0.4.0 show the cause.
const UPGRADE_NOTE: &str = "this-policy-needs-weft-0.5.0";

/// The interfaces on which a policy isolates and denies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Interfaces {
    /// The containers' interfaces in the policy's network.
    #[default]
    Network,
    /// Also their interfaces on `docker_gwbridge` and in Swarm's ingress network.
    All,
}

/// A policy and its interfaces. With the default interfaces, its JSON is that of release 0.3.0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ScopedPolicy {
    /// The rules.
    #[serde(flatten)]
    pub policy: Policy,
    /// Where the rules apply.
    #[serde(skip_serializing_if = "is_default")]
    pub interfaces: Interfaces,
}

fn is_default(interfaces: &Interfaces) -> bool {
    *interfaces == Interfaces::default()
}

impl ScopedPolicy {
    /// Whether the policy has `interfaces: all`.
    pub fn covers_all(&self) -> bool {
        self.interfaces == Interfaces::All
    }

    /// Returns the replicated form. Release 0.3.0 closes a network whose policy has an unknown key,
    /// but an audit must block nothing. So a final newline replaces the key in audit mode.
    ///
    /// Release 0.4.0 keeps outdated rules in force if it cannot read a policy. A policy that
    /// selects projects is therefore the value of a repeated key, which 0.4.0 discards, in a
    /// substitute that denies everything (ADR 83).
    pub fn to_record(&self) -> Vec<u8> {
        if self.selects_projects() {
            let from = vec![Selector::All, Selector::Name(UPGRADE_NOTE.to_owned())];
            let deny = vec![Rule { from, to: vec![Selector::All], ..Rule::default() }];
            let (name, network) = (self.name.clone(), self.network.clone());
            let policy = Policy { name, network, mode: self.mode, deny, ..Policy::default() };
            let substitute = Self { policy, interfaces: self.interfaces }.to_record();
            return [BEFORE_POLICY, &self.to_json(), b",", &substitute[1..]].concat();
        }
        if self.covers_all() && self.mode == Mode::Audit {
            return [&self.policy.to_json()[..], b"\n"].concat();
        }
        self.to_json()
    }

    /// Decodes the replicated form.
    ///
    /// # Errors
    /// The record is malformed, or has a key of a later release.
    pub fn from_record(record: &[u8]) -> serde_json::Result<Self> {
        if let Some(rest) = record.strip_prefix(BEFORE_POLICY).filter(|it| it.starts_with(b"{")) {
            return Self::deserialize(&mut serde_json::Deserializer::from_slice(rest));
        }
        let policy = serde_json::from_slice(record)?;
        Ok(if record.ends_with(b"\n") {
            Self { interfaces: Interfaces::All, ..policy }
        } else {
            policy
        })
    }

    /// Returns the policy as a JSON file.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a policy has text keys only")
    }
}

/// A derived implementation with `flatten` would ignore unknown fields.
impl<'de> Deserialize<'de> for ScopedPolicy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut fields = Map::deserialize(deserializer)?;
        let interfaces = fields.remove("interfaces").map(from_value).transpose();
        Ok(Self {
            interfaces: interfaces.map_err(D::Error::custom)?.unwrap_or_default(),
            policy: from_value(Value::Object(fields)).map_err(D::Error::custom)?,
        })
    }
}

impl From<Policy> for ScopedPolicy {
    fn from(policy: Policy) -> Self {
        Self { policy, interfaces: Interfaces::Network }
    }
}

impl Deref for ScopedPolicy {
    type Target = Policy;

    fn deref(&self) -> &Policy {
        &self.policy
    }
}

impl DerefMut for ScopedPolicy {
    fn deref_mut(&mut self) -> &mut Policy {
        &mut self.policy
    }
}

/// Selects the restrictions that apply to a connection. Allow rules always apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// On the network's interface: all of them.
    Network,
    /// From that interface to a published port's backend: all deny rules, and the isolation of the
    /// policies with `interfaces: all`.
    Detour,
    /// On one of Docker's interfaces: those of the policies with `interfaces: all`.
    Engine,
}

/// The policies of one network.
#[derive(Debug, Clone, Default)]
pub struct PolicySet<'a>(pub(crate) Vec<(&'a Policy, Interfaces)>);

impl<'a> PolicySet<'a> {
    pub(crate) fn unscoped(policies: &[&'a Policy]) -> Self {
        Self(policies.iter().map(|policy| (*policy, Interfaces::Network)).collect())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &'a Policy> {
        self.0.iter().map(|(policy, _)| *policy)
    }

    pub(crate) fn enforced(&self) -> Self {
        Self(self.0.iter().filter(|(policy, _)| policy.mode == Mode::Enforce).copied().collect())
    }

    /// The stricter mode of the policies with `interfaces: all`, or `None` without such a policy.
    pub fn engine_mode(&self) -> Option<Mode> {
        let covering = self.0.iter().filter(|(_, interfaces)| *interfaces == Interfaces::All);
        covering.map(|(policy, _)| policy.mode).max_by_key(|mode| *mode == Mode::Enforce)
    }

    /// Whether a published port's backends can affect a verdict.
    pub(crate) fn restricts_host_ports(&self) -> bool {
        self.engine_mode().is_some() || self.all().any(|policy| !policy.deny.is_empty())
    }

    /// With `enable_icc=false`, published ports stay open to containers, as on Docker's bridges.
    pub(crate) fn detour_scope(&self) -> Scope {
        if self.all().any(|it| it.name == Policy::ICC) { Scope::Engine } else { Scope::Detour }
    }
}

impl<'a> FromIterator<&'a ScopedPolicy> for PolicySet<'a> {
    fn from_iter<T: IntoIterator<Item = &'a ScopedPolicy>>(all: T) -> Self {
        Self(all.into_iter().map(|one| (&one.policy, one.interfaces)).collect())
    }
}
