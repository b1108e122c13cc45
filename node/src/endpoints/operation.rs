//! What is asked of the drivers of this node, and what they answer.

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_api::control::ControlError;
use weft_api::driver::TableEntry;
use weft_api::{Definition, EndpointId, Mac, NetworkId};

use super::{Endpoint, Sandbox, Wanted};

/// Names one piece of work; what came of it names it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkId(pub u64);

/// Whether something is done for the first time, or found again after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Taken {
    /// For the first time.
    First,
    /// An earlier start did it; what the kernel has of it is adopted.
    Again,
}

/// One thing to do. Of one endpoint, and of one network, never two are under way.
#[derive(Debug, Clone, PartialEq)]
pub enum Work {
    /// The driver is to know a network.
    MakeNetwork(Box<Definition>),
    /// Nothing here uses a network any more.
    EndNetwork(NetworkId),
    /// A network that was kept for its next container is used by others, and goes when they do.
    LetGo(NetworkId),
    /// An IPAM driver of others is to give addresses.
    Allocate {
        /// The network.
        definition: Box<Definition>,
        /// For whom.
        endpoint: EndpointId,
        /// Which.
        wanted: Box<Wanted>,
        /// The MAC that was asked for.
        mac: Option<Mac>,
    },
    /// The driver is to know an endpoint.
    MakeEndpoint {
        /// Its network.
        definition: Box<Definition>,
        /// The endpoint, with its addresses.
        endpoint: Box<Endpoint>,
        /// Whether the driver knew it before.
        taken: Taken,
    },
    /// The driver is to know an endpoint no more, and what plugins gave it is given back.
    EndEndpoint {
        /// Its network.
        network: NetworkId,
        /// The endpoint.
        endpoint: EndpointId,
    },
    /// An endpoint is to be in a sandbox.
    Join {
        /// Its network.
        definition: Box<Definition>,
        /// The endpoint.
        endpoint: Box<Endpoint>,
        /// The sandbox; what the driver settles is open.
        sandbox: Box<Sandbox>,
        /// Whether the interface's name was asked for.
        is_named: bool,
        /// Whether it was in it before.
        taken: Taken,
    },
    /// An endpoint is to be in no sandbox.
    Leave {
        /// Its network.
        network: NetworkId,
        /// The endpoint.
        endpoint: EndpointId,
        /// Whether the network stays as it is for the next container.
        keep: bool,
    },
    /// Ports of this host are to lead to an endpoint.
    Publish {
        /// The endpoint.
        endpoint: Box<Endpoint>,
        /// Which ports, in the contract's words.
        ports: Value,
    },
    /// No port of this host is to lead to an endpoint.
    Unpublish {
        /// Its network.
        network: NetworkId,
        /// The endpoint.
        endpoint: EndpointId,
    },
}

/// What came of a piece of work.
#[derive(Debug, Clone, PartialEq)]
pub enum Done {
    /// Nothing more to say. What is taken down is gone, or will be.
    Whole,
    /// Addresses that an IPAM driver of others gave, and the MAC that it was told.
    Allocated(Vec<IpNetwork>, Option<Mac>),
    /// The endpoint's MAC, as the driver settled it.
    Made(Option<Mac>),
    /// The sandbox as the driver settled it, and what other nodes are to be told.
    Joined(Box<Sandbox>, Vec<TableEntry>),
    /// The ports as the driver settled them.
    Published(Value),
}

/// What came of it, or why nothing did; then nothing is left of it.
pub type Outcome = Result<Done, ControlError>;
