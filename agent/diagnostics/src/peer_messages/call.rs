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
    /// Requests the start time of the receiver's agent in milliseconds, or `None` if that agent
    /// cannot answer tunnel probes: `Option<u64>`.
    ProbeStatus,
    /// Requests the id of the Weft network that each network of the receiver's Docker Engine uses,
    /// by Docker network name.
    EngineNetworks,
    /// The containers of a network that the receiver is attached to: `Vec<ContainerResource>`.
    Containers(NetworkId),
    /// The doctor's checks: `Vec<Check>`.
    Doctor(DoctorDepth),
    /// Resolves a name in an endpoint's container: `Option<Resolution>`.
    Resolve(EndpointId, Expected),
    /// Traces a connection from an endpoint's container, or from the receiver's host: `Trace`.
    Connect(Option<EndpointId>, Destination),
    /// Starts capturing the packets of a trace's connections on the receiver's host: `()`.
    Watch(WatchRequest),
    /// Ends the capture that `Watch` started with this id, and returns its results:
    /// [`Observations`].
    Collect(u64),
    /// Checks that the receiver can open these ports, and supports the eBPF programs that route
    /// replies back through the host that forwarded a request: `()`.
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
    /// The connections to observe.
    pub flows: Flows,
    /// Whether the host's own namespace only carries the packets, or contains the server.
    pub host: Role,
    /// The containers to observe, each identified by one of its endpoints, with its role.
    pub endpoints: Vec<(EndpointId, Role)>,
}

/// One host's observations. A namespace that could not be observed is missing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Observations {
    /// The observation in the host's own namespace.
    pub host: Option<Observation>,
    /// The observation in each container, identified by its endpoint.
    pub endpoints: Vec<(EndpointId, Observation)>,
}
