//! Operations for this node's drivers, and their results.

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_api::control::AgentError;
use weft_api::driver::TableEntry;
use weft_api::{Definition, EndpointId, Mac, NetworkId};

use super::{AddressPlan, Endpoint, Sandbox};

/// The id of a driver operation. The operation's outcome is reported with the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId(pub u64);

/// Whether an operation runs for the first time, or is repeated after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetupMode {
    /// The operation runs for the first time.
    First,
    /// The agent already performed the operation before it restarted, so the existing kernel
    /// objects are reused.
    Again,
}

/// A driver operation. At most one is in progress per endpoint, and one per network.
#[derive(Debug, Clone, PartialEq)]
pub enum Operation {
    /// Create a network.
    MakeNetwork(Box<Definition>),
    /// Delete a network that is no longer used on this node.
    EndNetwork(NetworkId),
    /// Stop keeping a network's devices for a future container. The network still has other users
    /// on this node, and the driver deletes it when the last user leaves.
    LetGo(NetworkId),
    /// Allocate addresses from a third-party IPAM driver.
    Allocate {
        /// The network.
        definition: Box<Definition>,
        /// The endpoint's id.
        endpoint: EndpointId,
        /// The addresses to allocate.
        wanted: Box<AddressPlan>,
        /// The requested MAC.
        mac: Option<Mac>,
    },
    /// Create an endpoint.
    MakeEndpoint {
        /// The endpoint's network.
        definition: Box<Definition>,
        /// The endpoint, with its addresses.
        endpoint: Box<Endpoint>,
        /// Whether the endpoint is new or restored.
        taken: SetupMode,
    },
    /// Delete an endpoint, and release the resources that plugins allocated for it.
    EndEndpoint {
        /// The endpoint's network.
        network: NetworkId,
        /// The endpoint.
        endpoint: EndpointId,
    },
    /// Join an endpoint to a sandbox.
    Join {
        /// The endpoint's network.
        definition: Box<Definition>,
        /// The endpoint.
        endpoint: Box<Endpoint>,
        /// The sandbox to join. The driver fills in the remaining fields and returns the completed
        /// record.
        sandbox: Box<Sandbox>,
        /// Whether the interface's name was requested explicitly.
        is_named: bool,
        /// Whether this is a first join, or repeats a join from before the agent restarted.
        taken: SetupMode,
    },
    /// Remove an endpoint from its sandbox.
    Leave {
        /// The endpoint's network.
        network: NetworkId,
        /// The endpoint.
        endpoint: EndpointId,
        /// Whether to keep the network's devices for the next container.
        keep: bool,
    },
    /// Publish an endpoint's ports on this host.
    Publish {
        /// The endpoint.
        endpoint: Box<Endpoint>,
        /// The ports, in libnetwork's format.
        ports: Value,
    },
    /// Unpublish an endpoint's ports.
    Unpublish {
        /// The endpoint's network.
        network: NetworkId,
        /// The endpoint.
        endpoint: EndpointId,
    },
}

/// The result of a successful driver operation.
#[derive(Debug, Clone, PartialEq)]
pub enum Done {
    /// Success without a value. After a delete operation, the objects are gone or will be removed
    /// later.
    Whole,
    /// The addresses from a third-party IPAM driver, and the MAC that was sent to it.
    Allocated(Vec<IpNetwork>, Option<Mac>),
    /// The endpoint's MAC, as determined by the driver.
    Made(Option<Mac>),
    /// The endpoint joined its sandbox. Holds the sandbox record with the fields that the driver
    /// filled in, and the entries to publish in the cluster's replicated tables.
    Joined(Box<Sandbox>, Vec<TableEntry>),
    /// The published ports, as resolved by the driver.
    Published(Value),
}

/// The result of a driver operation. A failed operation leaves nothing behind.
pub type Outcome = Result<Done, AgentError>;
