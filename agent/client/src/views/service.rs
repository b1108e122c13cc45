//! Containers, and the services that they are backends of.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::EndpointId;
use weft_api::access::Publication;
use weft_api::control::{ContainerResource, ServiceResource};
use weft_api::ranking::BackendState;
use weft_collections::SortedMap;
use weft_names::{Membership, NameRule, Project};

use crate::single::Owner;

/// A container on any host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerView {
    /// The container's fields that older releases also return.
    #[serde(flatten)]
    pub container: ContainerResource,
    /// False if the container's node has failed. The container may still be running.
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

/// A service and the health of its backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceView {
    /// The fields that older releases also return. `containers` lists the healthy backends.
    #[serde(flatten)]
    pub service: ServiceResource,
    /// The backends that are not healthy. `None` if the backends are unknown.
    pub unhealthy: Option<Vec<ContainerView>>,
    /// The state of each backend. Empty from an agent of release 0.5.0.
    #[serde(default)]
    pub backends: Vec<BackendView>,
    /// The ports that every node opens for the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Publication>,
    /// The project whose labels have declared the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Project>,
    /// The name in the labels, if `service` has the unique name because another project has a
    /// service of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub short_name: Option<String>,
    /// The owner, if the service is single.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub single: Option<Owner>,
}

impl ServiceView {
    /// Returns the view of a service whose backends are unknown.
    pub const fn new(service: ServiceResource) -> Self {
        let backends = Vec::new();
        Self {
            service,
            unhealthy: None,
            backends,
            published: None,
            project: None,
            short_name: None,
            single: None,
        }
    }

    /// Returns the name that the service's containers have.
    pub fn short_name(&self) -> &str {
        self.short_name.as_ref().unwrap_or(&self.service.name)
    }

    /// Formats the number of healthy backends, such as `1/3 healthy`, or `unknown`.
    pub fn health(&self) -> String {
        let healthy = self.service.containers.len();
        self.unhealthy.as_ref().map_or("unknown".to_owned(), |unhealthy| {
            format!("{healthy}/{} healthy", healthy + unhealthy.len())
        })
    }

    /// Lists the backends that are not healthy, each with its state.
    pub fn unhealthy_states(&self) -> Vec<(&ContainerResource, BackendState)> {
        let states: SortedMap<_, _> =
            self.backends.iter().map(|it| (it.endpoint, it.state)).collect();
        let all = self.unhealthy.iter().flatten().map(
            |ContainerView { container, reachable, .. }| {
                let implied =
                    if *reachable { BackendState::NotReady } else { BackendState::Offline };
                (container, states.get(&container.endpoint).copied().unwrap_or(implied))
            },
        );
        all.collect()
    }

    /// Describes the backends that are not healthy, with their hosts and the reasons.
    pub fn down(&self) -> Vec<String> {
        let describe = |(one, state): (&ContainerResource, BackendState)| {
            // An agent of release 0.5.0 gives no reason for a backend that it can reach.
            let is_known = !self.backends.is_empty() || state == BackendState::Offline;
            let reason = if is_known { format!(" ({state})") } else { String::new() };
            format!("{} on {}{reason}", one.name, one.host)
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
        !self.service.containers.is_empty() || self.backends.iter().any(works)
    }
}
