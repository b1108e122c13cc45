//! A policy and its limits. Its JSON form is also a valid policy file.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use crate::ports::{Port, Ports};
use crate::selector::{SameLabel, Selector};

/// The maximum number of policies per network.
pub const POLICIES_MAX: usize = 64;
const RULES_MAX: usize = 10_000;
const TESTS_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 63;
/// A replicated record holds 512 KiB, which must include the policy's version clocks.
const JSON_BYTES_MAX: usize = 448 << 10;

/// Whether a policy drops packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Denied packets are dropped.
    #[default]
    Enforce,
    /// Denied packets are only reported.
    Audit,
}

impl Mode {
    /// The serialised name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Enforce => "enforce",
            Self::Audit => "audit",
        }
    }
}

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

impl Interfaces {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The containers whose connections need an allow rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Isolation {
    /// For connections to them.
    pub ingress: Vec<Selector>,
    /// For connections from them.
    pub egress: Vec<Selector>,
}

/// Matches connections. In each list, any one item must match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a rule")]
pub struct Rule {
    /// The clients.
    pub from: Vec<Selector>,
    /// Clients that the rule leaves out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except_from: Vec<Selector>,
    /// The servers.
    pub to: Vec<Selector>,
    /// Servers that the rule leaves out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except_to: Vec<Selector>,
    /// The servers' ports. Empty matches every protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Ports>,
    /// The label of which both ends must have the same value. Only allow rules can have it.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    pub same: Option<SameLabel>,
}

impl Rule {
    /// Returns the selector of the containers that have the label of `same`.
    pub fn same_selector(&self) -> Option<&Selector> {
        self.same.as_ref().map(SameLabel::selector)
    }

    pub(crate) fn same_key(&self) -> Option<&str> {
        self.same.as_ref().map(SameLabel::key)
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector> {
        let lists = [&self.from, &self.except_from, &self.to, &self.except_to];
        lists.into_iter().flatten().chain(self.same_selector())
    }

    /// Whether the rule applies to a server's port.
    pub fn has_port(&self, port: Port) -> bool {
        self.ports.is_empty() || self.ports.iter().any(|range| range.contains(port))
    }

    /// Whether the rule has `same` or a name prefix, and so covers services that it does not name.
    pub(crate) fn is_general(&self) -> bool {
        self.same.is_some() || self.selectors().any(|it| it.prefix().is_some())
    }
}

/// The verdict that a test expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// Every matching connection passes.
    Allowed,
    /// No matching connection passes.
    Denied,
}

/// A statement that must hold before the policy is applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Test {
    /// The clients.
    pub from: Selector,
    /// The servers.
    pub to: Selector,
    /// The servers' port.
    pub port: Port,
    /// The expected verdict.
    pub is: Expected,
}

/// One policy of a network. Unknown fields are refused, because ignoring a restriction that a later
/// release adds would allow too much.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Unique in the network.
    pub name: String,
    /// The network's name.
    pub network: String,
    /// Whether denied packets are dropped.
    #[serde(default)]
    pub mode: Mode,
    /// The containers whose connections need an allow rule.
    #[serde(default)]
    pub isolate: Isolation,
    /// Exceptions to the isolation of all the network's policies.
    #[serde(default)]
    pub allow: Vec<Rule>,
    /// Connections that no allow rule can permit.
    #[serde(default, deserialize_with = "deny_rules")]
    pub deny: Vec<Rule>,
    /// Statements that held when the policy was applied.
    #[serde(default)]
    pub tests: Vec<Test>,
    /// Where the policy isolates and denies.
    #[serde(default, skip_serializing_if = "Interfaces::is_default")]
    pub interfaces: Interfaces,
}

/// A policy exceeds a limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// The name is invalid.
    #[error(
        "`{0}` is not a policy name: use up to {NAME_BYTES_MAX} letters, digits, `-`, `_`, `.`"
    )]
    Name(String),
    /// What was counted, the count and the limit.
    #[error("the policy has {1} {0}, and the limit is {2}; split it into several policies")]
    Count(&'static str, usize, usize),
}

impl Policy {
    /// The name of the policy that a network's option `enable_icc=false` stands for.
    pub const ICC: &str = "enable_icc";

    /// Returns the policy that keeps all containers of a network apart.
    pub fn without_icc(network: &str) -> Self {
        let containers = || vec![Selector::Containers];
        let deny = vec![Rule { from: containers(), to: containers(), ..Rule::default() }];
        Self { name: Self::ICC.to_owned(), network: network.to_owned(), deny, ..Self::default() }
    }

    /// Checks the name and the limits.
    ///
    /// # Errors
    /// The first limit that is exceeded.
    pub fn check(&self) -> Result<(), LimitError> {
        let is_name = self.name.len() <= NAME_BYTES_MAX
            && self.name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && self.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_name {
            return Err(LimitError::Name(self.name.clone()));
        }
        let counts = [
            ("rules", self.allow.len() + self.deny.len(), RULES_MAX),
            ("tests", self.tests.len(), TESTS_MAX),
            ("bytes as JSON", self.to_json().len(), JSON_BYTES_MAX),
        ];
        let exceeded = counts.into_iter().find(|(_, count, limit)| count > limit);
        exceeded.map_or(Ok(()), |(what, count, limit)| Err(LimitError::Count(what, count, limit)))
    }

    /// Returns the policy as a JSON file.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a policy has text keys only")
    }

    /// Whether the policy has `interfaces: all`.
    pub fn covers_all(&self) -> bool {
        self.interfaces == Interfaces::All
    }

    /// Whether the policy isolates or denies anything.
    pub fn restricts(&self) -> bool {
        self.isolate != Isolation::default() || !self.deny.is_empty()
    }

    /// Whether the policy has `same` or a name prefix.
    pub fn selects_projects(&self) -> bool {
        self.allow.iter().any(|rule| rule.same.is_some())
            || self.all_selectors().any(|it| it.prefix().is_some())
    }

    /// Returns the selectors of the rules, of the isolation and of the tests.
    pub fn all_selectors(&self) -> impl Iterator<Item = &Selector> {
        self.selectors().chain(self.tests.iter().flat_map(|test| [&test.from, &test.to]))
    }

    /// Returns the selectors of the isolation and of all rules.
    pub fn selectors(&self) -> impl Iterator<Item = &Selector> {
        let rules = self.allow.iter().chain(&self.deny).flat_map(Rule::selectors);
        self.isolate.ingress.iter().chain(&self.isolate.egress).chain(rules)
    }
}

/// Reading `null` as no condition would allow too much.
fn not_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<SameLabel>, D::Error> {
    SameLabel::deserialize(deserializer).map(Some)
}

fn deny_rules<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Rule>, D::Error> {
    let rules = Vec::<Rule>::deserialize(deserializer)?;
    if rules.iter().any(|rule| rule.same.is_some()) {
        return Err(D::Error::custom("only allow rules can have `same`"));
    }
    Ok(rules)
}
