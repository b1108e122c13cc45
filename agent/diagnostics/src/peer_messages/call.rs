//! The remote calls that an agent serves when a command such as `weft doctor` or `weft trace` runs
//! on a peer.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use weft_agent_client::invitations::InviteRequest;
use weft_agent_client::policy::FlowQuery;
use weft_agent_client::views::{Destination, Protocol, TraceFinding};
use weft_api::{EndpointId, NetworkId, NodeId, Stamp};

use super::{FarEnd, SurveyDepth};
use crate::probe::capture::Flows;
use crate::probe::expected::ExpectedProbes;
use crate::probe::observer::{Observation, Role};
use crate::trace::name::Expected;

/// A request from a peer. Each variant's comment names the type of its response. The serialised
/// names are part of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// Requests the start time of the receiver's agent in milliseconds. The response is an
    /// `Option<u64>`, which is `None` if that agent cannot answer tunnel probes.
    ProbeStatus,
    /// Requests a map from the name of each network in the receiver's Docker Engine to the id of
    /// the Weft network that it uses.
    EngineNetworks,
    /// Lists the containers of a network that the receiving node is attached to. The response is a
    /// `Vec<ContainerView>`.
    Containers(NetworkId),
    /// Lists the recent connections of the receiver's containers. The response is a
    /// `Vec<ConnectionView>`.
    Connections,
    /// Runs the checks of `weft doctor`. The response is a `Vec<Check>`.
    Doctor(DoctorDepth),
    /// Resolves a DNS name inside an endpoint's container. The response is an `Option<Resolution>`.
    Resolve(EndpointId, Expected),
    /// Traces a connection from an endpoint's container, or from the receiver's host if no endpoint
    /// is given. The response is a `Trace`.
    Connect(Option<EndpointId>, Destination),
    /// Starts capturing the packets of a trace's connections on the receiver's host. The response
    /// is empty.
    Watch(WatchRequest),
    /// Ends the capture that `Watch` started with this id. The response is the capture's
    /// [`Observations`].
    Collect(u64),
    /// Inspects the receiver's part of the path from a host to a container. The response is a
    /// [`HostPath`](crate::trace::HostPath).
    HostPath(HostPathRequest),
    /// Finds what stops this traffic on the receiver's host. The response is a `Vec<Finding>`.
    Obstacles(HostTraffic),
    /// Names the receiver's container that has this address on `docker_gwbridge`. The response is
    /// an `Option<String>`.
    BridgeOwner(IpAddr),
    /// Lists the receiver's addresses that other hosts can reach. The response is a `Vec<IpAddr>`.
    HostAddresses,
    /// Checks that the receiver can publish these ports for a service: it can open the ports, and
    /// supports the eBPF programs that route replies back through the host that forwarded a
    /// request. The response is empty.
    CheckAccess(Vec<weft_api::access::PortRange>),
    /// Checks that the receiver can create a WireGuard device. The response is empty.
    CheckWireguard,
    /// Reports the receiver's containers in a network, for a policy request. The response is a
    /// [`Survey`](super::Survey).
    Survey(NetworkId, SurveyDepth),
    /// Waits until this edit of a network's policy is in force. The response is empty.
    AwaitPolicy(NetworkId, String, Stamp),
    /// Lists the flows that the receiver has recorded. The response is a `Vec<Flow>`.
    Flows(FlowQuery),
    /// Waits until the receiver's Docker Engine has followed a change. The response is an
    /// `EngineState`.
    AwaitEngine(NetworkChange),
    /// Asks whether a service's virtual IP prefers local backends. The response is a `bool`.
    PrefersLocal(NetworkId, String),
    /// Lists the endpoints whose namespace a Docker container on the receiver's host shares through
    /// `--network container:`. The response is a `Vec<ContainerView>`.
    SharedEndpoints(String),
    /// Lists the receiver's endpoints whose container stores data in a named volume on that host.
    /// The response is a [`Volumes`](crate::doctor::compose::Volumes).
    Volumes,
    /// Lists the stopped standalone containers of the receiver's Docker Engine in the network with
    /// this name. The response is a `Vec<String>` of their names.
    StoppedContainers(String),
    /// Lists the containers of the receiver's running Swarm tasks. The response is a
    /// `Vec<TaskContainer>`.
    TaskContainers,
    /// Asks whether the receiver's Docker Engine has enabled the Swarm's plugin. The response is a
    /// `bool`.
    HasSwarmPlugin,
    /// Lists the services of the receiver's stopped standalone containers in Weft's networks. The
    /// response is a `Vec<ExpectedService>`.
    StoppedServices,
    /// Lists the peers that the receiver reaches only through this relay. The response is a
    /// `Vec<String>` of their names.
    ReachedOnlyThrough(weft_api::NodeId),
    /// Creates an invitation for a sender that new hosts cannot reach. The response is an
    /// `InviteResponse`.
    Invite(InviteRequest),
    /// Lists the receiver's invitations. The response is a `Vec<InvitationResource>`.
    Invitations,
    /// Revokes the receiver's invitation that has this id or id prefix. The response is empty.
    RevokeInvitation(String),
}

/// The creation or deletion of a network with `--docker`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkChange {
    /// The network's id.
    pub id: NetworkId,
    /// The network's name.
    pub name: String,
    /// Whether the change is the deletion.
    pub is_deleted: bool,
}

/// Selects which checks of `weft doctor` run.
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
    /// The flows that the receiver must not count as real traffic.
    #[serde(default)]
    pub probes: ExpectedProbes,
}

/// A connection that a host must forward.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostTraffic {
    /// From a local container to a destination outside its networks.
    Egress {
        /// The addresses of all the container's interfaces.
        from: Vec<IpAddr>,
        /// The destination.
        to: SocketAddr,
        /// The protocol.
        protocol: Protocol,
    },
    /// To a published port.
    Published {
        /// The host's address, and the port.
        to: SocketAddr,
        /// The protocol.
        protocol: Protocol,
        /// The network of the port's service. `None` unless Weft publishes the port.
        network: Option<NetworkId>,
    },
}

/// The path on which a host sends or forwards packets to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPathRequest {
    /// The container's network.
    pub network: NetworkId,
    /// The sending host's node.
    pub from: NodeId,
    /// The container.
    pub to: FarEnd,
    /// The container's address.
    pub address: IpAddr,
}

/// What one host observed of a trace's connections. Namespaces that could not be observed are
/// omitted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Observations {
    /// The packets and sockets observed in the host's own network namespace.
    pub host: Option<Observation>,
    /// The packets and sockets observed in each container, which is identified by its endpoint.
    pub endpoints: Vec<(EndpointId, Observation)>,
    /// The connections that the host's policy filter denied or would deny, by source port.
    #[serde(default)]
    pub denials: Vec<(u16, TraceFinding)>,
}
