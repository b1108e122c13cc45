//! The released forms of a container's and a service's view, which have no backend states.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_agent_client::views::{self, ContainerFaults};
use weft_api::access::Publication;
use weft_api::control::{ContainerResource, ServiceResource};
use weft_api::{NodeId, Subnet};

use crate::health::pools::PoolUsage;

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
    /// The backends that are not healthy. `None` if the backends are unknown.
    pub unhealthy: Option<Vec<ContainerView>>,
    /// The ports that every node opens for the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Publication>,
}

impl ServiceView {
    /// Formats the number of healthy backends, such as `1/3 healthy`, or `unknown`.
    pub fn health(&self) -> String {
        self.current().health()
    }

    /// Lists the unhealthy backends with their hosts.
    pub fn down(&self) -> Vec<String> {
        self.current().down()
    }

    pub(super) fn current(&self) -> views::ServiceView {
        let Self { service, unhealthy, published } = self.clone();
        let convert = |ContainerView { container, reachable }| views::ContainerView {
            membership: weft_names::Membership::default(),
            rule: None,
            container,
            reachable,
            faults: ContainerFaults::default(),
        };
        let unhealthy = unhealthy.map(|all| all.into_iter().map(convert).collect());
        views::ServiceView { unhealthy, published, ..views::ServiceView::new(service) }
    }
}

impl PoolUsage {
    /// Counts the usage. `failed_shares` gives each failed node's name, and the number of addresses
    /// in the part of the subnet that the node allocates from.
    pub fn of(
        network: &str,
        subnet: &Subnet,
        containers: &[ContainerView],
        reserved: impl IntoIterator<Item = IpAddr>,
        failed_shares: BTreeMap<NodeId, (String, u128)>,
    ) -> Self {
        let containers = Vec::from_iter(containers.iter().map(|one| &one.container));
        Self::count(network, subnet, &containers, reserved, failed_shares)
    }
}
