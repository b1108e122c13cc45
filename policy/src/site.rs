//! A network as all its nodes report it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NodeId};
use weft_collections::SortedMap;

use crate::perimeter::{Perimeter, Publisher};
use crate::topology::Topology;

/// What a container's interface is connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Via {
    /// The policy's network.
    Network,
    /// `docker_gwbridge`.
    Bridge,
    /// Swarm's ingress network.
    Mesh,
    /// Another Weft network that has a policy.
    OtherPolicy,
    /// Anything else.
    Unfiltered,
}

/// A container's interface outside the policy's network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interface {
    /// What it is connected to.
    pub via: Via,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// The destinations that the container routes through it.
    pub routes: Vec<IpNetwork>,
}

impl Interface {
    pub(crate) fn is_default(&self) -> bool {
        self.routes.iter().any(|route| route.prefix() == 0)
    }
}

/// Everything that decides which path a connection takes.
#[derive(Debug, Clone, Default)]
pub struct Site {
    /// The containers and hosts.
    pub topology: Topology,
    /// The published ports.
    pub perimeter: Perimeter,
    /// The containers' other interfaces.
    pub interfaces: SortedMap<EndpointId, Vec<Interface>>,
    /// The backends of each virtual IP.
    pub virtual_ips: SortedMap<IpAddr, BTreeSet<EndpointId>>,
    /// The host addresses that only their own host and its containers reach.
    pub host_local: BTreeSet<IpAddr>,
    /// The addresses of the hosts that expose the network. Containers route UDP to them through it.
    pub exposed: BTreeSet<IpAddr>,
    /// For some nodes, why a verdict may not hold for their containers.
    pub doubts: SortedMap<NodeId, String>,
}

impl Site {
    /// Gives every node a loopback address, at which its own programs reach published ports.
    pub(crate) fn add_loopback(&mut self, ip: IpAddr) {
        let nodes = self.perimeter.owners.values().flatten().copied().collect();
        self.perimeter.owners.insert(ip, nodes);
        self.topology.hosts.insert(ip);
        self.host_local.insert(ip);
    }

    /// Returns a container's other interfaces.
    pub fn interfaces_of(&self, endpoint: EndpointId) -> &[Interface] {
        self.interfaces.get(&endpoint).map_or(&[], Vec::as_slice)
    }

    /// Whether a task is in the routing mesh, but no manager's agent has reported its ports.
    pub(crate) fn lacks_mesh_ports(&self, endpoint: EndpointId) -> bool {
        let mut own = self.perimeter.ports.iter().filter(|it| it.backends.contains(&endpoint));
        self.interfaces_of(endpoint).iter().any(|it| it.via == Via::Mesh)
            && !own.any(|it| it.binding.publisher == Publisher::Mesh)
    }
}

impl From<Topology> for Site {
    fn from(topology: Topology) -> Self {
        Self { topology, ..Self::default() }
    }
}
