//! The engine's state, as last read.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use weft_agent_client::engine::swarm::{Membership, SwarmNode};
use weft_collections::SortedMap;

use super::{Containers, Exits, Network, Plugin, ProjectContainers, Service, SwarmListing};

/// Why a request to the engine failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// How far the request got.
    pub kind: FailureKind,
    /// The cause, for users.
    pub reason: String,
}

/// How far a failed request got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The engine has stopped, or the [`Gate`](super::Gate) refused a connection.
    Stopped,
    /// The socket is missing, or refused the connection.
    Socket,
    /// The response was late, invalid or an error.
    Response,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// Whether the agent follows the engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Status {
    /// The agent has not needed the engine yet, or is connecting for the first time.
    #[default]
    Unknown,
    /// The engine does not run.
    Stopped,
    /// The engine runs containers or calls the plugin, but its API cannot be read.
    Unreadable(Failure),
    /// The agent receives the engine's events, and has listed its containers.
    Running,
}

/// Why the engine has not responded for longer than a restart or a load peak would explain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// The engine accepts requests, but does not respond.
    Hanging,
    /// The engine does not run. Its containers may.
    Stopped,
}

/// A part of the [`Snapshot`] that one request reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the snapshot's fields describe them")]
pub enum Part {
    Membership,
    Networks,
    Plugins,
    Nodes,
    Services,
    SwarmListing,
    HasUnallocated,
}

/// The result of the last attempt to read a [`Part`]. A failed read has no value, so it cannot be
/// mistaken for an empty one.
#[derive(Debug, Clone)]
pub struct Reading<T>(pub(crate) Option<(Instant, Result<Arc<T>, Failure>)>);

impl<T> Default for Reading<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Reading<T> {
    /// Returns the value, unless it is unknown.
    pub fn get(&self) -> Option<&Arc<T>> {
        self.result()?.ok()
    }

    /// Returns the value, or the reason why it is unknown.
    ///
    /// # Errors
    /// The last read failed, or there was none.
    pub fn require(&self) -> Result<&Arc<T>, Failure> {
        let reason = "Docker has not responded yet".to_owned();
        let result = self.result().ok_or(Failure { kind: FailureKind::Response, reason })?;
        result.map_err(Failure::clone)
    }

    /// Returns the last result, however old it is.
    pub fn result(&self) -> Option<Result<&Arc<T>, &Failure>> {
        self.0.as_ref().map(|(_, result)| result.as_ref())
    }

    /// Returns the result if its request was sent at `time` or later.
    pub fn since(&self, time: Instant) -> Option<Result<&Arc<T>, &Failure>> {
        self.result().filter(|_| self.at() >= Some(time))
    }

    fn at(&self) -> Option<Instant> {
        self.0.as_ref().map(|(at, _)| *at)
    }
}

/// The engine's state. A clone is cheap, and shares the objects that do not change.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// Whether the engine runs.
    pub status: Status,
    /// A lasting fault of the engine.
    pub outage: Option<Outage>,
    /// The number of event streams so far. The engine may have restarted between two of them.
    pub session: u64,
    /// The running containers.
    pub containers: Arc<Containers>,
    /// The containers of Compose's services, also those that do not run.
    pub project_containers: Arc<ProjectContainers>,
    /// How the containers that still exist have stopped.
    pub exits: Arc<Exits>,
    /// The engine's role in a Swarm.
    pub membership: Reading<Membership>,
    /// All networks. A manager omits the Swarm's networks while it cannot reach the leader.
    pub networks: Reading<Vec<Network>>,
    /// The managed plugins.
    pub plugins: Reading<Vec<Plugin>>,
    /// On a manager, the Swarm's nodes.
    pub nodes: Reading<Vec<SwarmNode>>,
    /// On a manager, the Swarm's services by id.
    pub services: Reading<SortedMap<String, Arc<Service>>>,
    /// When each service was requested by its id, since the last list. `None` is a removed service,
    /// whose id is never reused.
    pub service_reads: Arc<SortedMap<String, Option<Instant>>>,
    /// On a manager, the complete list of the Swarm's networks. It is read only on request.
    pub swarm_listing: Reading<SwarmListing>,
    /// On a manager, whether a network or task waits for its allocation. Read only on request.
    pub has_unallocated: Reading<bool>,
}

impl Snapshot {
    /// Returns whether the engine is known to be a Swarm manager.
    pub fn is_manager(&self) -> bool {
        self.membership.get().is_some_and(|own| own.is_manager)
    }

    /// Returns whether the engine hangs, so that all readings may be outdated.
    pub fn is_hanging(&self) -> bool {
        self.outage == Some(Outage::Hanging)
    }

    /// Returns when a part's last result was requested.
    pub fn read_at(&self, part: Part) -> Option<Instant> {
        match part {
            Part::Membership => self.membership.at(),
            Part::Networks => self.networks.at(),
            Part::Plugins => self.plugins.at(),
            Part::Nodes => self.nodes.at(),
            Part::Services => self.services.at(),
            Part::SwarmListing => self.swarm_listing.at(),
            Part::HasUnallocated => self.has_unallocated.at(),
        }
    }

    /// Returns whether a service's state, or its absence, is at least as recent as `since`.
    pub(crate) fn has_read_service(&self, id: &str, since: Instant) -> bool {
        self.services.at() >= Some(since)
            || self.service_reads.get(id).is_some_and(|at| at.is_none_or(|at| at >= since))
    }

    pub(super) fn fail(&mut self, part: Part, failure: Failure, at: Instant) {
        match part {
            Part::Membership => self.membership.0 = Some((at, Err(failure))),
            Part::Networks => self.networks.0 = Some((at, Err(failure))),
            Part::Plugins => self.plugins.0 = Some((at, Err(failure))),
            Part::Nodes => self.nodes.0 = Some((at, Err(failure))),
            Part::Services => self.services.0 = Some((at, Err(failure))),
            Part::SwarmListing => self.swarm_listing.0 = Some((at, Err(failure))),
            Part::HasUnallocated => self.has_unallocated.0 = Some((at, Err(failure))),
        }
    }
}
