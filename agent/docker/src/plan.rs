//! The input and the output that all decisions share.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{Definition, NetworkId};
use weft_node::endpoints::Endpoint;

use crate::engine::{Part, Snapshot};

/// What a round of decisions reads besides the `Node`.
pub struct Inputs<'a> {
    /// The engine's state.
    pub engine: &'a Snapshot,
    /// False only if the `Node` has not changed since the last round.
    pub is_node_changed: bool,
    /// Returns the names in the `service:` selectors of a network's policies.
    pub selected_names: &'a dyn Fn(NetworkId) -> BTreeSet<String>,
    /// Whether a Swarm can call this agent.
    pub serves_swarm: bool,
    /// Whether the agent has refused a valid call of the Swarm's leader since the last round.
    pub has_refusal: bool,
}

/// A query to the engine's DNS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// The namespace of a container in which the server listens.
    pub sandbox: String,
    /// The name to resolve.
    pub name: String,
    pub(crate) network: String,
}

/// Work that needs I/O, or that waits for other nodes.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Read a part of the snapshot again, unless it was requested at this time or later.
    Refresh(Part, Instant),
    /// Like `Refresh`, for the Swarm service with this id.
    RefreshService(String, Instant),
    /// Send a query, and pass its result to `Coordinator::handle_answer`.
    Resolve(Query),
    /// Load the local driver, and start the containers that could not start without it (ADR 67).
    RecoverEngine,
    /// Delete an endpoint if `Orphans::is_orphaned` still holds.
    DeleteOrphan(Box<Endpoint>),
    /// Release the holds, endpoints and granted addresses of deleted Swarm networks.
    ReleaseDeleted,
    /// Schedule the deletion of a network that the Swarm has removed.
    Retire(Box<Definition>),
    /// Delete a network in whose place the Swarm uses another.
    DeleteDuplicate(Box<Definition>),
    /// Make the Swarm repeat its refused calls.
    RetryAllocations,
}

/// The result of a round.
#[derive(Debug, Default)]
pub struct Plan {
    /// The steps, which may run concurrently.
    pub steps: Vec<Step>,
    /// When to run the next round if nothing changes.
    pub deadline: Option<Instant>,
}

impl Plan {
    /// Returns whether `due` has come. Otherwise schedules a round for that time.
    pub(crate) fn is_due(&mut self, due: Instant, now: Instant) -> bool {
        if now < due {
            self.wake_at(due);
        }
        now >= due
    }

    pub(crate) fn wake_at(&mut self, due: Instant) {
        self.deadline = Some(self.deadline.map_or(due, |earlier| earlier.min(due)));
    }
}
