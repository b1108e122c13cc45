//! The requests that an agent serves for its peers' commands.

use serde::{Deserialize, Serialize};
use weft_agent_client::views::Destination;
use weft_api::{EndpointId, NetworkId};

use crate::probe::capture::Flows;
use crate::probe::observer::{Observation, Role};
use crate::trace::name::Expected;

/// A request, and the type of its response. The serialised names are part of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// The time since which the receiver answers tunnel probes, if it does: `Option<u64>`.
    ProbeStatus,
    /// The cluster network behind each network name of the receiver's Docker Engine.
    EngineNetworks,
    /// The containers of a network that the receiver is attached to: `Vec<ContainerResource>`.
    Containers(NetworkId),
    /// The doctor's checks: `Vec<Check>`.
    Doctor(DoctorDepth),
    /// Resolves a name in an endpoint's container: `Option<Resolution>`.
    Resolve(EndpointId, Expected),
    /// Traces a connection from an endpoint's container, or from the receiver's host: `Trace`.
    Connect(Option<EndpointId>, Destination),
    /// Starts observing connections: `()`.
    Watch(WatchRequest),
    /// Ends the watch with this id: [`Observations`].
    Collect(u64),
    /// Fails unless the receiver has the return path and can open these ports: `()`.
    CheckAccess(Vec<weft_api::access::PortMapping>),
}

/// Which of the doctor's checks run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DoctorDepth {
    /// All of them.
    Full,
    /// Only the checks that are cheap enough to run on all nodes at once. Checks that pass are
    /// returned without their detail text.
    Quick,
}

/// The namespaces in which a host observes a trace's connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    /// Identifies the watch in [`Call::Collect`].
    pub id: u64,
    /// The connections.
    pub flows: Flows,
    /// The role of the host's own namespace.
    pub host: Role,
    /// The containers, by one of their endpoints.
    pub endpoints: Vec<(EndpointId, Role)>,
}

/// One host's observations. A namespace that could not be observed is missing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Observations {
    /// In the host's namespace.
    pub host: Option<Observation>,
    /// In the containers.
    pub endpoints: Vec<(EndpointId, Observation)>,
}
