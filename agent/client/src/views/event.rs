//! Cluster events with a severity, in the format that the agent stores in its event log and sends
//! to peers.

use serde::{Deserialize, Serialize};
use weft_api::control::EventQuery;

/// How urgent an event is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Normal operation.
    Info,
    /// Traffic may be affected.
    Warning,
    /// Traffic is affected.
    Error,
}

impl Severity {
    /// The serialised name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// The category of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    /// A host's Weft agent.
    Agent,
    /// A member, as observed by another member.
    Member,
    /// A network.
    Network,
    /// An endpoint, and thus its container.
    Endpoint,
    /// The agent restored kernel network state that another program had changed.
    Repair,
    /// Several endpoints use the same IP or MAC address.
    Conflict,
    /// The list is incomplete: events that `host` recorded up to `at_ms` are missing.
    Gap,
    /// The tunnel to a peer.
    Tunnel,
    /// The health of a service or of one of its backends.
    Service,
    /// A subnet is nearly out of free addresses, or has enough again.
    Pool,
    /// A network policy was applied, removed, or changed concurrently.
    Policy,
    /// A container's connections or DNS queries fail, or work again.
    Connection,
    /// A fault of a host that closes its published ports or its egress.
    Host,
    /// A category that a later release has added.
    #[serde(other)]
    Other,
}

/// An event on one host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Stored")]
pub struct Event {
    /// The time by the clock of the recording host, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The name of the member that recorded the event.
    pub host: String,
    /// The category.
    pub kind: Topic,
    /// The name of the affected network, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The name of the affected object.
    pub subject: String,
    /// The description. It is displayed after `subject`, and the two form one sentence.
    pub text: String,
    /// How urgent the event is.
    pub severity: Severity,
}

/// An event in a journal. Those that release 0.2.0 wrote have no severity.
#[derive(Deserialize)]
struct Stored {
    at_ms: u64,
    host: String,
    kind: Topic,
    network: Option<String>,
    subject: String,
    text: String,
    severity: Option<Severity>,
}

impl From<Stored> for Event {
    fn from(Stored { at_ms, host, kind, network, subject, text, severity }: Stored) -> Self {
        let severity = severity.unwrap_or(match (kind, text.as_str()) {
            (Topic::Member, "does not answer") => Severity::Error,
            (Topic::Repair | Topic::Conflict | Topic::Gap, _) => Severity::Warning,
            _ => Severity::Info,
        });
        Self { at_ms, host, kind, network, subject, text, severity }
    }
}

impl Event {
    /// Returns whether this event matches the query's time range and network. Repair, conflict,
    /// tunnel and host events match every network.
    pub fn matches(&self, query: &EventQuery) -> bool {
        let is_of_all =
            matches!(self.kind, Topic::Repair | Topic::Conflict | Topic::Tunnel | Topic::Host);
        (query.since_ms..=query.until_ms.unwrap_or(u64::MAX)).contains(&self.at_ms)
            && (is_of_all || query.network.is_none() || query.network == self.network)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_that_was_stored_without_a_severity_gets_one() {
        let old =
            r#"{"at_ms":1,"host":"a","kind":"member","subject":"b","text":"does not answer"}"#;
        let event: Event = serde_json::from_str(old).unwrap();
        assert_eq!((event.kind, event.severity), (Topic::Member, Severity::Error));
        let new = Event { kind: Topic::Tunnel, severity: Severity::Warning, ..event };
        let text = serde_json::to_string(&new).unwrap();
        assert_eq!(serde_json::from_str::<Event>(&text).unwrap(), new);
    }
}
