//! Containers, and the services that they are backends of.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::access::Publication;
use weft_api::ranking::BackendState;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_names::{Membership, NameRule, Project};

use crate::single::Owner;

/// A container in one network, on any host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerView {
    /// The display name: the first of `names`, or a prefix of the endpoint id if the container's
    /// host publishes no name.
    pub name: String,
    /// The container's DNS names. Each resolves both as `NAME` and as `NAME.NETWORK`.
    pub names: Vec<String>,
    /// Name of the network.
    pub network: String,
    /// Id of the network.
    pub network_id: NetworkId,
    /// The container's endpoint in the network.
    pub endpoint: EndpointId,
    /// Name of the member whose host runs the container.
    pub host: String,
    /// Id of the member whose host runs the container.
    pub node: NodeId,
    /// The container's addresses in the network, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// When the container was attached, in seconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_s: Option<u64>,
    /// Addresses of the services for which the container is a backend.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub serves: Vec<IpAddr>,
    /// False if the container's node has failed. The container may still be running.
    #[serde(default = "is_reachable")]
    pub reachable: bool,
    /// The container's Compose project or stack, and its Compose service.
    #[serde(flatten)]
    pub membership: Membership,
    /// In the response to a lookup, the rule that has selected the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<NameRule>,
    /// Only the agent has these. Clients get them through [`ServiceView::backends`].
    #[serde(skip)]
    pub faults: ContainerFaults,
}

/// A peer of 0.6.0 omits the field. The receiver decides it from its own view anyway.
const fn is_reachable() -> bool {
    true
}

/// What decides a container's state as a backend, besides the virtual IPs that it serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerFaults {
    /// The state in those services whose checks the container passes.
    pub state: BackendState,
    /// The virtual IPs for which the container is a backend despite a fault.
    pub last_resort_for: Vec<IpAddr>,
    /// The container fails its Docker health check.
    pub is_docker_unhealthy: bool,
}

impl Default for ContainerFaults {
    fn default() -> Self {
        Self {
            state: BackendState::Healthy,
            last_resort_for: Vec::new(),
            is_docker_unhealthy: false,
        }
    }
}

/// A backend's place in its service, as the responding node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendView {
    /// The container's endpoint.
    pub endpoint: EndpointId,
    /// The container's name.
    pub name: String,
    /// The name of the container's node.
    pub host: String,
    /// The reason for the rank.
    pub state: BackendState,
    /// From 1, the best, to 3. `None` if the backend has not passed its checks.
    pub rank: Option<u8>,
    /// The backend has the best rank, and so receives new connections.
    pub selected: bool,
}

impl BackendView {
    /// Returns the command that shows why Docker's health check fails, if it does.
    pub fn health_check_hint(&self) -> Option<String> {
        (self.state == BackendState::DockerUnhealthy)
            .then(|| Self::inspect_hint(&self.name, &self.host))
    }

    /// Returns the command that shows the output of a container's Docker health check.
    pub fn inspect_hint(name: &str, host: &str) -> String {
        let command = format!("docker inspect --format '{{{{json .State.Health}}}}' {name}");
        format!("on {host}, `{command}` shows the output of Docker's health check")
    }
}

/// A service of Weft or of Docker Swarm, and the health of its backends.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceView {
    /// The service's name.
    pub name: String,
    /// Name of its network.
    pub network: String,
    /// Id of its network.
    pub network_id: NetworkId,
    /// The service's virtual IP addresses, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// TCP port for health checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The healthy backends.
    pub containers: Vec<ContainerView>,
    /// The backends that are not healthy. `None` if the backends are unknown.
    pub unhealthy: Option<Vec<ContainerView>>,
    /// The state of each backend.
    #[serde(default)]
    pub backends: Vec<BackendView>,
    /// The ports that every node opens for the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Publication>,
    /// The project whose labels have declared the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Project>,
    /// The name in the labels, if `name` is the unique name because another project has a
    /// service of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub short_name: Option<String>,
    /// The owner, if the service is single.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub single: Option<Owner>,
}

impl ServiceView {
    /// Returns the name that the service's containers have.
    pub fn short_name(&self) -> &str {
        self.short_name.as_ref().unwrap_or(&self.name)
    }

    /// Formats the number of healthy backends, such as `1/3 healthy`, or `unknown`.
    pub fn health(&self) -> String {
        let healthy = self.containers.len();
        self.unhealthy.as_ref().map_or("unknown".to_owned(), |unhealthy| {
            format!("{healthy}/{} healthy", healthy + unhealthy.len())
        })
    }

    /// Lists the backends that are not healthy, each with its state.
    pub fn unhealthy_states(&self) -> Vec<(&ContainerView, BackendState)> {
        let states: SortedMap<_, _> =
            self.backends.iter().map(|it| (it.endpoint, it.state)).collect();
        let all = self.unhealthy.iter().flatten().map(|one| {
            let implied =
                if one.reachable { BackendState::NotReady } else { BackendState::Offline };
            (one, states.get(&one.endpoint).copied().unwrap_or(implied))
        });
        all.collect()
    }

    /// Describes the backends that are not healthy, with their hosts and the reasons.
    pub fn down(&self) -> Vec<String> {
        let describe = |(one, state): (&ContainerView, BackendState)| {
            format!("{} on {} ({state})", one.name, one.host)
        };
        self.unhealthy_states().into_iter().map(describe).collect()
    }

    /// Returns the command that shows why Docker's health check fails, for the first backend whose
    /// check does.
    pub fn health_check_hint(&self) -> Option<String> {
        self.backends.iter().find_map(BackendView::health_check_hint)
    }

    /// Whether new connections go to a backend that probably accepts them.
    pub fn is_served(&self) -> bool {
        let works = |one: &BackendView| one.selected && one.state <= BackendState::Stopping;
        !self.containers.is_empty() || self.backends.iter().any(works)
    }
}
