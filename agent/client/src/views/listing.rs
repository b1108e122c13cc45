//! The containers and services of all networks.

use serde::{Deserialize, Serialize};
use weft_api::access::Publication;
use weft_api::control::{ContainerResource, ServiceResource};

/// A cluster-wide list of containers or services. It is incomplete if the containers of some
/// networks could not be listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing<T> {
    /// The known items.
    pub items: Vec<T>,
    /// The networks whose containers could not be listed.
    pub unknown: Vec<UnknownNetwork>,
}

/// A network whose containers are unknown, because none of its nodes responded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownNetwork {
    /// The network's name.
    pub network: String,
    /// Why the containers could not be listed, as a sentence for the user.
    pub reason: String,
}

/// A container on any host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerView {
    /// The container's fields that older releases also return.
    #[serde(flatten)]
    pub container: ContainerResource,
    /// False if the container's node has failed. The container may still be running.
    pub reachable: bool,
}

/// A service and the health of its backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceView {
    /// The fields that older releases also return. `containers` lists the healthy backends.
    #[serde(flatten)]
    pub service: ServiceResource,
    /// The backends that receive no connections. `None` if the backends are unknown.
    pub unhealthy: Option<Vec<ContainerView>>,
    /// The ports that every node opens for the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Publication>,
}

impl ServiceView {
    /// Formats the number of healthy backends, such as `1/3 healthy`, or `unknown`.
    pub fn health(&self) -> String {
        let healthy = self.service.containers.len();
        self.unhealthy.as_ref().map_or("unknown".to_owned(), |unhealthy| {
            format!("{healthy}/{} healthy", healthy + unhealthy.len())
        })
    }

    /// Lists the unhealthy backends with their hosts.
    pub fn down(&self) -> Vec<String> {
        let describe = |ContainerView { container, reachable }: &ContainerView| {
            let mark = if *reachable { "" } else { " (unreachable)" };
            format!("{} on {}{mark}", container.name, container.host)
        };
        self.unhealthy.iter().flatten().map(describe).collect()
    }
}
