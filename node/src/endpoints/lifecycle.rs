//! An endpoint's lifecycle stages, the commands that change them, and their results.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_api::control::{AgentError, SandboxId};
use weft_api::{Definition, EndpointId, Mac, NetworkId, NodeId};
use weft_ipam::{Block, BlockWant};
use weft_networkdb::{ProposalError, TableError};

use super::{AddressPlan, Container, Endpoint, EngineEndpoint, PlacedBy, Sandbox};

/// An endpoint's lifecycle stage. Each stage includes the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The endpoint has no resources, because it is new or deleted.
    Gone,
    /// The endpoint's name is registered and its network is set up on this node. The endpoint has
    /// no addresses yet.
    Named,
    /// The endpoint has its addresses.
    Addressed,
    /// The driver has created the endpoint.
    Made,
    /// The endpoint is in its sandbox, and announced to the other nodes.
    Joined,
}

/// The id of a call to the node. The response carries the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Call(pub u64);

/// A request to create an endpoint.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateEndpoint {
    /// A new, unique id. If addresses were reserved for the endpoint, the endpoint takes the id
    /// from those reservations instead.
    pub id: EndpointId,
    /// The endpoint's network.
    pub network: NetworkId,
    /// The endpoint's name. `None` derives it from the container or the id.
    pub name: Option<String>,
    /// The addresses to allocate.
    pub addresses: AddressPlan,
    /// The MAC address. `None` derives it from an IP address.
    pub mac: Option<Mac>,
    /// Driver options.
    pub options: BTreeMap<String, String>,
    /// The container engine's ids for the endpoint and related data, if an engine creates it.
    pub engine: Option<EngineEndpoint>,
    /// The CNI container that the endpoint is for.
    pub container: Option<Container>,
    /// A sandbox to join immediately. If the join fails, the endpoint is deleted.
    pub place: Option<Box<Place>>,
}

/// The sandbox (network namespace) that an endpoint should join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// Path of the namespace.
    pub key: String,
    /// Name of the interface.
    pub ifname: String,
    /// Whether the interface name was requested explicitly.
    pub is_named: bool,
    /// Whether the sandbox's default routes may go through this endpoint.
    pub default_route: bool,
    /// The sandbox's existing interfaces, by name and MAC.
    pub there: Vec<(String, Option<Mac>)>,
    /// The id to give the sandbox if no other endpoint is in it.
    pub id: String,
    /// The boot id of the host's kernel.
    pub boot: Option<String>,
    /// The component that moves the interface into the sandbox.
    pub placed_by: PlacedBy,
}

/// A command for an endpoint. Commands run one at a time, in order.
#[derive(Debug, Clone, PartialEq)]
pub enum EndpointCommand {
    /// Create the endpoint. If its container engine has already created it, return the existing
    /// one.
    Make(Box<CreateEndpoint>),
    /// Join a sandbox. If a container engine specifies a different sandbox than the current one,
    /// the endpoint leaves the current sandbox first.
    Join(Box<Place>),
    /// Leave the sandbox.
    Leave(Leave),
    /// Delete the endpoint.
    End(End),
    /// Restore the endpoint from a previous run.
    Resume {
        /// The sandbox no longer exists, or has been replaced.
        lost: bool,
    },
    /// Publish ports on this host.
    Publish(Value),
    /// Unpublish all ports.
    Unpublish,
    /// Set the names that the container engine has for the container.
    Rename(Vec<String>),
    /// Make the endpoint a backend of exactly these virtual IPs, until it leaves its sandbox.
    Serve(Vec<IpAddr>),
}

/// Selects the sandbox to leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leave {
    /// The current sandbox, if any.
    Any,
    /// Leave the current sandbox. Fails if the endpoint is not in a sandbox, or if an id is given
    /// and the sandbox has a different id.
    Its(Option<SandboxId>),
    /// Leave the current sandbox because the endpoint's interface has disappeared from it. The
    /// endpoint is marked as stale.
    Lost,
    /// Record that the sandbox at this path no longer exists. The driver has already removed the
    /// endpoint from that sandbox.
    Vanished(String),
}

/// The condition for deleting an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// Delete the endpoint, but fail if it is in a sandbox.
    Apart,
    /// Delete the endpoint even if it is in a sandbox.
    Always,
    /// Delete the endpoint, but do nothing if it is in a sandbox.
    Forgotten,
}

/// The reason that a call failed. Nothing has changed, or all changes were undone.
#[derive(Debug, Clone, PartialEq)]
pub enum Refusal {
    /// This node is leaving its cluster.
    Leaving,
    /// The network is deleted, or was never known here.
    NoNetwork(NetworkId),
    /// The network refuses new endpoints, because another network has the same name or an
    /// overlapping pool and takes priority. This can happen after a partition.
    Frozen(NetworkId),
    /// The network has no such subnet.
    NoSubnet(NetworkId, IpNetwork),
    /// The endpoint does not exist any more.
    NoEndpoint(EndpointId),
    /// The name is used by an endpoint of the network, on this node or on the given peer.
    NameTaken(NetworkId, String, Option<NodeId>),
    /// An address cannot be allocated.
    Address {
        /// The endpoint's network.
        network: NetworkId,
        /// The requested address, if any.
        asked: Option<IpAddr>,
        /// The error from the address allocator.
        error: weft_ipam::Error,
    },
    /// A Swarm's leader allocated an address to the new endpoint, but another endpoint already uses
    /// that address.
    Borrowed {
        /// The endpoint's network.
        network: NetworkId,
        /// The address.
        address: IpAddr,
        /// The node that uses the address.
        holder: String,
    },
    /// Another endpoint on the same VNI already uses the MAC.
    Mac {
        /// The endpoint's network.
        network: NetworkId,
        /// The MAC.
        mac: Mac,
        /// A description of the endpoint that uses the MAC.
        holder: String,
    },
    /// The endpoint is in a sandbox. The fields are its name and the sandbox's path.
    Joined(String, String),
    /// The endpoint with this name is not in a sandbox.
    NotJoined(String),
    /// The endpoint is in a different sandbox. The fields are its name and the requested sandbox.
    Elsewhere(String, SandboxId),
    /// The endpoint with this engine id already exists with different addresses.
    Differs(String),
    /// The network still has this many local endpoints.
    InUse(NetworkId, usize),
    /// No subnet pool or VNI could be allocated for a network.
    Block(BlockWant, weft_ipam::Error),
    /// The cluster refused a network.
    Proposal(ProposalError),
    /// A write to the cluster's tables was refused.
    Table(TableError),
    /// The driver refused the operation or failed.
    Driver(AgentError),
}

/// The result of a successful call.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// An endpoint's current state.
    Endpoint(Box<Endpoint>),
    /// An active network.
    Network(Box<Definition>),
    /// An address.
    Address(IpNetwork),
    /// A reserved subnet pool or VNI.
    Block(Block),
    /// The restore after a restart has finished. Lists the container engines' networks and the
    /// endpoints that could not be restored, each with the reason.
    Resumed(Vec<(NetworkId, Option<EndpointId>, Refusal)>),
    /// Success without a value.
    Done,
}

/// The result of a call.
pub type Answer = Result<Reply, Refusal>;

/// An endpoint and its lifecycle state.
#[derive(Debug, Clone)]
pub(crate) struct Lifecycle {
    pub(crate) endpoint: Endpoint,
    /// See [`Endpoints::revisions`](super::Endpoints::revisions).
    pub(super) revision: u64,
    pub(crate) stage: Stage,
    /// The record is on disk, so the endpoint is visible to callers and survives a restart.
    pub(crate) is_persisted: bool,
    /// A third-party plugin holds resources for the endpoint.
    pub(crate) is_at_plugin: bool,
    pub(crate) transition: Option<Transition>,
    /// The queued commands.
    pub(crate) next: VecDeque<(EndpointCommand, Option<Call>)>,
    /// Replaces the published report when the endpoint's names are next published.
    pub(crate) next_report: Option<crate::backend_reports::Report>,
}

/// An endpoint's transition in progress.
#[derive(Debug, Clone)]
pub(crate) struct Transition {
    pub(crate) call: Option<Call>,
    pub(crate) goal: Stage,
    /// If a step fails, completed steps are undone until the endpoint is back at this stage. An
    /// endpoint that has not reached this stage stays at its current stage.
    pub(crate) rollback_to: Stage,
    /// The reason for the rollback.
    pub(crate) refusal: Option<Refusal>,
    pub(crate) wait: Wait,
    /// The time until which to wait for a conflict with another node's endpoint to clear.
    pub(crate) conflict_deadline: Option<Instant>,
    pub(crate) make: Option<Box<CreateEndpoint>>,
    pub(crate) entry: Option<JoinTarget>,
    pub(crate) taken: super::SetupMode,
}

/// The event that the next step waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Nothing,
    /// Waiting for the driver to create the network, or for the allocator to grant an address.
    NetworkOrAddress,
    /// A driver operation on the endpoint.
    Driver(Step),
    /// Waiting until this time, and then checking again for a MAC or address conflict.
    Until(Instant),
}

/// The type of a driver operation on an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Allocate,
    Make,
    End,
    Join,
    Leave,
    Publish,
    Unpublish,
}

/// The sandbox that an endpoint joins.
#[derive(Debug, Clone)]
pub(crate) enum JoinTarget {
    New(Box<Place>),
    Again(Box<Sandbox>),
}

impl Lifecycle {
    pub(crate) const fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            revision: 0,
            stage: Stage::Gone,
            is_persisted: false,
            is_at_plugin: false,
            transition: None,
            next: VecDeque::new(),
            next_report: None,
        }
    }
}

impl Transition {
    pub(crate) const fn to(goal: Stage, rollback_to: Stage, call: Option<Call>) -> Self {
        Self {
            call,
            goal,
            rollback_to,
            refusal: None,
            wait: Wait::Nothing,
            conflict_deadline: None,
            make: None,
            entry: None,
            taken: super::SetupMode::First,
        }
    }

    pub(crate) fn waits(&self, now: Instant) -> bool {
        match self.wait {
            Wait::Nothing => false,
            Wait::NetworkOrAddress | Wait::Driver(_) => true,
            Wait::Until(at) => at > now,
        }
    }
}
