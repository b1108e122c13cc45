//! `/events`: the cluster's event log.

use serde::{Deserialize, Serialize};

/// An event recorded on one host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventResource {
    /// The time of the event by the clock of the recording host, in milliseconds since the Unix
    /// epoch.
    pub at_ms: u64,
    /// The name of the member that recorded the event: the member on whose host the event occurred,
    /// or the member that observed it.
    pub host: String,
    /// The event's category.
    pub kind: EventKind,
    /// The name of the affected network, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The name of the affected object.
    pub subject: String,
    /// The event's description. It is displayed after `subject`, and the two form one sentence.
    pub text: String,
}

/// The category of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// An event about a host's Weft agent.
    Agent,
    /// An event about a member, as observed by another member.
    Member,
    /// An event about a network.
    Network,
    /// An event about an endpoint, and thus about its container.
    Endpoint,
    /// The agent restored kernel network state that another program had changed.
    Repair,
    /// Several endpoints use the same IP or MAC address.
    Conflict,
    /// A marker that the list is incomplete: events that the member `host` recorded up to the time
    /// `at_ms` are missing.
    Gap,
    /// A category introduced by a later release.
    #[serde(other)]
    Other,
}

/// The query of `GET /events`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Selects events at or after this time, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub since_ms: u64,
    /// Selects events at or before this time, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub until_ms: Option<u64>,
    /// Selects the events of the network with this name. All `Repair` and `Conflict` events are
    /// selected too, because they may affect any network.
    #[serde(default)]
    pub network: Option<String>,
}

impl EventQuery {
    /// Returns whether `event` matches the query.
    pub fn wants(&self, event: &EventResource) -> bool {
        let is_of_all = matches!(event.kind, EventKind::Repair | EventKind::Conflict);
        (self.since_ms..=self.until_ms.unwrap_or(u64::MAX)).contains(&event.at_ms)
            && (is_of_all || self.network.is_none() || self.network == event.network)
    }
}
