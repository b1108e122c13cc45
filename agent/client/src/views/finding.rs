//! The results of `weft doctor`.

use std::net::SocketAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use weft_api::control::CheckStatus;

use super::{Code, Condition, Subject};

/// One result of a check.
///
/// Code reads `code`, `subject` and `arguments`. The three strings are only for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The check's ID, such as `tunnel h2`.
    pub check: String,
    /// The outcome.
    pub status: CheckStatus,
    /// The description.
    pub detail: String,
    /// The suggested fix. `None` if the check passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The condition. `None` for a code that a later release has added.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
    /// The object that has the condition. `None` if a later release has sent an unknown form.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
    /// Further values of the condition.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Arguments::is_empty")]
    pub arguments: Arguments,
}

/// The values of a finding that other code reads. Each code sets only some of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Arguments {
    /// The peer's gossip address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// The protocols that do not reach that address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked: Option<BlockedProtocols>,
    /// The size of the largest packet that a tunnel carries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packet_bytes_max: Option<usize>,
    /// The share of a tunnel's flows that are lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_percent: Option<usize>,
    /// A service's backends that are down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backends_down: Option<BackendsDown>,
    /// Where failing connections or DNS queries go.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<FailingPath>,
    /// The parts of a description that can differ between nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parts: Option<DetailParts>,
    /// The error that the description quotes. It is not sent.
    #[serde(skip)]
    pub error: Option<String>,
}

/// The protocols on which a peer's gossip port does not reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BlockedProtocols {
    /// Only TCP.
    Tcp,
    /// Only UDP.
    Udp,
    /// TCP and UDP.
    Both,
}

/// The numbers of a service's backends that receive no connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendsDown {
    /// The backends whose host is reachable.
    pub unhealthy: usize,
    /// The backends whose host is unreachable.
    pub unreachable: usize,
}

/// The properties of failing traffic that decide which other findings can explain it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailingPath {
    /// The names of the nodes that have the destination.
    pub nodes: Vec<String>,
    /// The destination's network.
    pub network: Option<String>,
    /// The destination's DNS names.
    pub names: Vec<String>,
    /// The traffic leaves Weft's networks.
    pub is_egress: bool,
}

/// A description in two parts. Warnings that differ only in their specifics are merged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetailParts {
    /// What is wrong.
    pub summary: String,
    /// This node's objects or error.
    pub specifics: String,
}

/// The response of `GET /doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// The results, in the order in which the checks ran.
    pub checks: Vec<Finding>,
}

/// A finding, and the nodes that reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFinding {
    /// The result.
    #[serde(flatten)]
    pub finding: Finding,
    /// The names of the nodes on which the check gave this result.
    pub nodes: Vec<String>,
}

/// The response of `GET /cluster/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Findings {
    /// The results, with the worst first.
    pub checks: Vec<SharedFinding>,
}

impl Finding {
    /// Creates a passed check.
    pub fn ok(condition: Condition<'_>, detail: impl Into<String>) -> Self {
        Self::new(condition, CheckStatus::Ok, detail.into(), None)
    }

    /// Creates a warning.
    pub fn warn(
        condition: Condition<'_>,
        detail: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self::new(condition, CheckStatus::Warn, detail.into(), Some(hint.into()))
    }

    /// Creates a failed check.
    pub fn fail(
        condition: Condition<'_>,
        detail: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self::new(condition, CheckStatus::Fail, detail.into(), Some(hint.into()))
    }

    /// Creates a finding whose status depends on more than its condition.
    pub fn new(
        condition: Condition<'_>,
        status: CheckStatus,
        detail: String,
        hint: Option<String>,
    ) -> Self {
        let (code, subject, check) = condition.resolve();
        let (code, subject, arguments) = (Some(code), Some(subject), Arguments::default());
        Self { check, status, detail, hint, code, subject, arguments }
    }

    /// Appends a colon and the part of the description that can differ between nodes.
    #[must_use]
    pub fn with_specifics(mut self, specifics: &str) -> Self {
        let summary = std::mem::take(&mut self.detail);
        self.detail = format!("{summary}: {specifics}");
        self.arguments.parts = Some(DetailParts { summary, specifics: specifics.to_owned() });
        self
    }

    /// Records the error that the description already quotes.
    #[must_use]
    pub fn with_error(mut self, error: &str) -> Self {
        self.arguments.error = Some(error.to_owned());
        self
    }

    /// Appends an error as the specifics, and records it.
    #[must_use]
    pub fn because(self, error: &str) -> Self {
        self.with_specifics(error).with_error(error)
    }

    /// Returns whether the finding has one of these codes.
    pub fn is_any(&self, codes: &[Code]) -> bool {
        self.code.is_some_and(|code| codes.contains(&code))
    }

    /// Returns the name of the subject, if it has one.
    pub fn subject_name(&self) -> Option<&str> {
        self.subject.as_ref()?.name.as_deref()
    }

    /// Returns whether both findings are results of one check of one subject.
    pub fn is_same_check(&self, other: &Self) -> bool {
        let same_check = |(one, other): (Code, Code)| one.row().check == other.row().check;
        self.code.zip(other.code).is_some_and(same_check) && self.subject == other.subject
    }
}

impl Arguments {
    fn is_empty(&self) -> bool {
        Self { error: None, ..self.clone() } == Self::default()
    }
}

impl BlockedProtocols {
    /// Returns the protocols' names.
    pub const fn names(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Both => "TCP and UDP",
        }
    }
}

/// Decodes a field, or returns its default if a later release has sent an unknown value.
fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn json_has_the_documented_fields() {
        let finding = Finding::warn(Condition::ServiceDown("web", "blue"), "down", "start it");
        let expected = json!({
            "check": "services", "status": "warn", "detail": "down", "hint": "start it",
            "code": "service_down",
            "subject": { "kind": "service", "name": "web", "network": "blue" },
        });
        assert_eq!(to_value(&finding).unwrap(), expected);
        assert_eq!(from_value::<Finding>(expected).unwrap(), finding);
    }

    #[test]
    fn unknown_values_of_a_later_release_are_ignored() {
        let later = |code: &str, arguments: Value| {
            let finding = json!({
                "check": "relay", "status": "fail", "detail": "down", "nodes": ["h1"], "new": 1,
                "code": code, "subject": { "kind": "relay", "name": "r1" }, "arguments": arguments,
            });
            from_value::<SharedFinding>(finding).unwrap().finding
        };
        let unknown = later("relay_down", json!({ "blocked": "quic" }));
        assert_eq!((unknown.code, unknown.detail.as_str()), (None, "down"));
        assert_eq!(unknown.arguments, Arguments::default());
        let known = later("tunnel_lossy", json!({ "loss_percent": 50, "relays": [1] }));
        assert_eq!((known.code, known.arguments.loss_percent), (Some(Code::TunnelLossy), Some(50)));
    }
}
