//! What happened in the cluster.

use serde::{Deserialize, Serialize};

/// One thing that happened at a host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventResource {
    /// When, by that host's clock: milliseconds since 1970, UTC.
    pub at_ms: u64,
    /// The member at whose host it happened, or who noticed it.
    pub host: String,
    /// What it is about.
    pub kind: EventKind,
    /// The name of the network, where it is about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The name of what it happened to.
    pub subject: String,
    /// What happened, as the rest of a sentence that begins with the subject.
    pub text: String,
}

/// What an event is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The agent of a host.
    Agent,
    /// A member, as another one sees it.
    Member,
    /// A network.
    Network,
    /// An endpoint, and so a container.
    Endpoint,
    /// Something of the kernel's that somebody had changed, and the agent has put right.
    Repair,
    /// An address or a MAC that several endpoints claim.
    Conflict,
    /// Not an event: those of this host up to this time are missing from the list.
    Gap,
    /// One that a later release tells of.
    #[serde(other)]
    Other,
}

/// The query of `GET /events`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Only what happened from then on: milliseconds since 1970, UTC.
    #[serde(default)]
    pub since_ms: u64,
    /// Only what happened up to then.
    #[serde(default)]
    pub until_ms: Option<u64>,
    /// Only what is about this network, by name, and repairs and conflicts, which may be.
    #[serde(default)]
    pub network: Option<String>,
}

impl EventQuery {
    /// Tells whether an event is asked for.
    pub fn wants(&self, event: &EventResource) -> bool {
        let is_of_all = matches!(event.kind, EventKind::Repair | EventKind::Conflict);
        (self.since_ms..=self.until_ms.unwrap_or(u64::MAX)).contains(&event.at_ms)
            && (is_of_all || self.network.is_none() || self.network == event.network)
    }
}
