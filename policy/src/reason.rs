//! Why a connection gets its verdict. A reason is a value, and `Display` renders its sentence.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

use crate::decide::Verdict;

/// A verdict and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judgement {
    /// The verdict.
    pub verdict: Verdict,
    /// The reason.
    pub reason: Reason,
}

/// What decides a connection, and what else the user should know about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    pub(crate) cause: Cause,
    pub(crate) mismatch: Option<Mismatch>,
    pub(crate) translation: Option<Translation>,
}

/// The kind of a [`Reason`]. Scripts use the serialised names, which the reference lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReasonCode {
    /// A deny rule matches.
    DenyRule,
    /// An allow rule matches.
    AllowRule,
    /// The client is isolated, and no allow rule matches.
    EgressIsolated,
    /// The server is isolated, and no allow rule matches.
    IngressIsolated,
    /// Neither end is isolated, and no deny rule matches.
    NotIsolated,
    /// The container connects to itself.
    SameContainer,
    /// Containers cannot reach each other on Docker's interfaces.
    DockerInterfaceNeighbour,
    /// Neither end is a container of the network.
    NoContainer,
    /// Filtering Docker's ports and egress needs `interfaces: all`.
    DockerInterfaceNotCovered,
    /// Isolation through published ports needs `interfaces: all`.
    PublishedPortNotCovered,
    /// The connection uses another network without policies.
    UnfilteredNetwork,
    /// The connection uses another network with its own policies.
    OtherNetwork,
    /// A reason that a later release has added.
    #[serde(other)]
    Unknown,
}

impl ReasonCode {
    /// The codes of this release.
    pub const ALL: &[Self] = &[
        Self::DenyRule,
        Self::AllowRule,
        Self::EgressIsolated,
        Self::IngressIsolated,
        Self::NotIsolated,
        Self::SameContainer,
        Self::DockerInterfaceNeighbour,
        Self::NoContainer,
        Self::DockerInterfaceNotCovered,
        Self::PublishedPortNotCovered,
        Self::UnfilteredNetwork,
        Self::OtherNetwork,
    ];
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    DenyRule(MatchedRule),
    AllowRule(MatchedRule),
    Isolated { policy: String, end: Role },
    NotIsolated,
    Path(PathCause),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MatchedRule {
    pub(crate) policy: String,
    /// The position among the policy's allow rules or deny rules, from 1.
    pub(crate) number: usize,
    /// The rule as a policy file has it.
    pub(crate) yaml: String,
}

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Client,
    Server,
}

/// A property of the path that decides without a rule. Of two paths with the same verdict, a
/// prediction shows the one with the earlier variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathCause {
    SameContainer,
    DockerInterfaceNeighbour,
    NoContainer,
    DockerInterfaceNotCovered,
    PublishedPortNotCovered,
    UnfilteredNetwork,
    OtherNetwork,
}

/// Why an allow rule that seems to match does not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Mismatch {
    Unidentified(Role),
    UnknownServiceLabels(Role),
    TooManyNames(Role),
    UntrustedMatch,
    /// The ends differ in this label, which the rule's `same` names.
    NotSame(String),
}

/// What an end matches after NAT, if the selectors do not show that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Translation {
    ClientAsProxy,
    ServerAsBackend,
    ClientAsOutside,
    ClientAsHost,
}

impl Reason {
    pub(crate) const fn new(cause: Cause) -> Self {
        Self { cause, mismatch: None, translation: None }
    }

    /// Returns the reason's kind.
    pub const fn code(&self) -> ReasonCode {
        match &self.cause {
            Cause::DenyRule(_) => ReasonCode::DenyRule,
            Cause::AllowRule(_) => ReasonCode::AllowRule,
            Cause::Isolated { end: Role::Client, .. } => ReasonCode::EgressIsolated,
            Cause::Isolated { end: Role::Server, .. } => ReasonCode::IngressIsolated,
            Cause::NotIsolated => ReasonCode::NotIsolated,
            Cause::Path(cause) => cause.code(),
        }
    }

    /// Returns the name of the deciding policy, if one policy decides.
    pub fn policy(&self) -> Option<&str> {
        match &self.cause {
            Cause::DenyRule(rule) | Cause::AllowRule(rule) => Some(&rule.policy),
            Cause::Isolated { policy, .. } => Some(policy),
            Cause::NotIsolated | Cause::Path(_) => None,
        }
    }

    /// Returns the deciding rule as YAML, if a rule decides.
    pub fn rule(&self) -> Option<&str> {
        match &self.cause {
            Cause::DenyRule(rule) | Cause::AllowRule(rule) => Some(&rule.yaml),
            Cause::Isolated { .. } | Cause::NotIsolated | Cause::Path(_) => None,
        }
    }

    /// Whether the client matches another selector than its address suggests.
    pub const fn is_client_translated(&self) -> bool {
        !matches!(self.translation, None | Some(Translation::ServerAsBackend))
    }
}

impl PathCause {
    const fn code(self) -> ReasonCode {
        match self {
            Self::SameContainer => ReasonCode::SameContainer,
            Self::DockerInterfaceNeighbour => ReasonCode::DockerInterfaceNeighbour,
            Self::NoContainer => ReasonCode::NoContainer,
            Self::DockerInterfaceNotCovered => ReasonCode::DockerInterfaceNotCovered,
            Self::PublishedPortNotCovered => ReasonCode::PublishedPortNotCovered,
            Self::UnfilteredNetwork => ReasonCode::UnfilteredNetwork,
            Self::OtherNetwork => ReasonCode::OtherNetwork,
        }
    }
}

impl Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cause)?;
        if let Some(mismatch) = &self.mismatch {
            write!(f, "; {mismatch}")?;
        }
        if let Some(translation) = self.translation {
            write!(f, "; {translation}")?;
        }
        Ok(())
    }
}

impl Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DenyRule(rule) => write!(f, "deny {rule}"),
            Self::AllowRule(rule) => write!(f, "allow {rule}"),
            Self::Isolated { policy, end } => {
                let direction = match end {
                    Role::Client => "egress",
                    Role::Server => "ingress",
                };
                write!(f, "policy `{policy}` isolates the {end}'s {direction}")?;
                f.write_str(", and no allow rule matches")
            }
            Self::NotIsolated => {
                f.write_str("no policy isolates either end, and no deny rule matches")
            }
            Self::Path(cause) => cause.fmt(f),
        }
    }
}

impl Display for MatchedRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { policy, number, yaml } = self;
        write!(f, "rule {number} of policy `{policy}` matches: {yaml}")
    }
}

impl Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "client",
            Self::Server => "server",
        })
    }
}

impl Display for PathCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SameContainer => "a container can always connect to itself",
            Self::DockerInterfaceNeighbour => {
                "containers cannot reach each other directly on Docker's interfaces"
            }
            Self::NoContainer => "neither end is a container of the network",
            Self::DockerInterfaceNotCovered => {
                "only policies with `interfaces: all` filter Docker's ports and egress"
            }
            Self::PublishedPortNotCovered => {
                "only policies with `interfaces: all` isolate through published ports"
            }
            Self::UnfilteredNetwork => {
                "the connection uses another network, which no policy filters"
            }
            Self::OtherNetwork => "the path is in another network",
        })
    }
}

impl Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unidentified(end) => write!(f, "the names and labels of the {end} are unknown"),
            Self::UnknownServiceLabels(end) => {
                write!(f, "the `deploy.labels` of the {end} are unknown")
            }
            Self::TooManyNames(end) => write!(f, "the {end} has too many DNS names"),
            Self::UntrustedMatch => {
                f.write_str("image labels and host names do not count in allow rules")
            }
            Self::NotSame(label) => write!(f, "the two ends do not have the same `{label}`"),
        }
    }
}

impl Display for Translation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ClientAsProxy => {
                "IPv6 clients of Docker's proxy match `host`, unless you publish the port on \
                 `0.0.0.0`"
            }
            Self::ServerAsBackend => "the server is a backend of the published port",
            Self::ClientAsOutside => "through Swarm's routing mesh, every client matches `outside`",
            Self::ClientAsHost => "through the published port, the client matches `host`",
        })
    }
}
