//! The host addresses and published ports through which connections enter and leave a network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NodeId};
use weft_collections::{SortedMap, SortedSet};

use crate::ports::{Port, Ports};
use crate::topology::{Party, Zone, covers};

/// The component that forwards a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Publisher {
    /// Weft, to the container's interface in the network.
    Weft,
    /// The Docker Engine, to the interface that has the container's default route.
    Engine,
    /// Swarm's routing mesh.
    Mesh,
}

/// Consecutive host ports that are forwarded to consecutive ports of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Binding {
    /// Who forwards the ports.
    pub publisher: Publisher,
    /// The unspecified address matches all addresses of its family, and `None` those of both.
    pub address: Option<IpAddr>,
    ports: Ports,
    /// The container's port for the first host port.
    target: u16,
}

impl Binding {
    /// Returns the binding of one port, or `None` for port 0.
    pub fn new(by: Publisher, address: Option<IpAddr>, port: Port, target: u16) -> Option<Self> {
        let is_valid = port.number != 0 && target != 0;
        is_valid.then(|| Self { publisher: by, address, ports: port.into(), target })
    }

    /// Joins consecutive ports into ranges.
    pub fn merged(all: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut all = Vec::from_iter(SortedSet::from_iter(all));
        all.dedup_by(|next, range| {
            let ports = Ports { last: next.ports.last, ..range.ports };
            let joined = Self { ports, ..*range };
            let continues = (next.publisher, next.address) == (range.publisher, range.address)
                && range.ports.last.checked_add(1) == Some(next.ports.first)
                && joined.target_of(next.first()).is_some_and(|it| it.number == next.target);
            if continues {
                *range = joined;
            }
            continues
        });
        all
    }

    /// The host's ports.
    pub const fn ports(&self) -> Ports {
        self.ports
    }

    const fn first(&self) -> Port {
        Port { protocol: self.ports.protocol, number: self.ports.first }
    }

    /// Returns the container's port for a host port.
    pub fn target_of(&self, port: Port) -> Option<Port> {
        let offset = self.ports.contains(port).then(|| port.number - self.ports.first)?;
        Some(Port { number: self.target.checked_add(offset)?, ..port })
    }

    /// Returns the host port for a container's port.
    pub(crate) fn port_of(&self, target: Port) -> Option<Port> {
        let number = self.ports.first.checked_add(target.number.checked_sub(self.target)?)?;
        Some(Port { number, ..target }).filter(|port| self.ports.contains(*port))
    }

    /// Splits the host's ports at these ports of the container. Returns each part with the
    /// container's first port.
    pub(crate) fn split(&self, boundaries: &SortedSet<Port>) -> Vec<(Ports, Port)> {
        let first = Port { number: self.target, ..self.first() };
        let mut parts = Vec::new();
        let mut rest = (self.ports, first);
        for target in boundaries.range(first..).filter(|target| **target != first) {
            let Some(port) = self.port_of(*target) else { break };
            parts.push((Ports { last: port.number - 1, ..rest.0 }, rest.1));
            rest = (Ports { first: port.number, ..rest.0 }, *target);
        }
        parts.push(rest);
        parts
    }
}

/// Host ports that lead to containers of the network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The node that has the ports, or `None` for all nodes.
    pub node: Option<NodeId>,
    /// The ports.
    pub binding: Binding,
    /// The containers that can receive a connection.
    pub backends: Vec<EndpointId>,
}

/// What verdicts depend on besides the policies and the [`Topology`](crate::Topology).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Perimeter {
    /// The nodes that have each host address. Floating and host-local addresses can have several.
    pub owners: SortedMap<IpAddr, BTreeSet<NodeId>>,
    /// The host addresses that a deny rule without `interfaces: all` also matches as `outside`.
    pub secondary: BTreeSet<IpAddr>,
    /// The subnets of `docker_gwbridge`.
    pub bridge_subnets: BTreeSet<IpNetwork>,
    /// The published ports.
    pub ports: Vec<PublishedPort>,
}

impl Perimeter {
    /// Lists the ports that are published at an address, with their indexes in `ports`.
    pub fn ports_at(&self, ip: IpAddr) -> impl Iterator<Item = (usize, &PublishedPort)> {
        self.owners.get(&ip).into_iter().flat_map(move |owners| {
            let is_bound =
                move |it: IpAddr| it == ip || (it.is_unspecified() && it.is_ipv4() == ip.is_ipv4());
            self.ports.iter().enumerate().filter(move |(_, port)| {
                port.node.is_none_or(|node| owners.contains(&node))
                    && port.binding.address.is_none_or(is_bound)
            })
        })
    }

    /// Returns a secondary host address as an `outside` party.
    pub(crate) fn former(&self, party: &Party) -> Option<Party> {
        let is_secondary = self.secondary.contains(&party.host_address()?);
        is_secondary.then(|| Party { zone: Zone::Outside, ..party.clone() })
    }

    /// Whether a party is a container's address on `docker_gwbridge`.
    pub(crate) fn is_on_bridge(&self, party: &Party) -> bool {
        let is_inside = |own: &IpNetwork| self.bridge_subnets.iter().any(|it| covers(*it, *own));
        party.zone == Zone::Outside && party.ranges.iter().any(is_inside)
    }

    /// Returns what gives a party its own class besides the selectors.
    /// It is empty for most parties.
    pub(crate) fn distinction(&self, party: &Party) -> Vec<u8> {
        let ports = party.host_address().into_iter().flat_map(|ip| self.ports_at(ip));
        let ports = ports.flat_map(|(_, port)| {
            serde_json::to_vec(&(port.node, port.binding)).expect("it has no map")
        });
        let kind = u8::from(self.former(party).is_some()) + 2 * u8::from(self.is_on_bridge(party));
        let mut bytes = Vec::from_iter(ports);
        if kind != 0 || !bytes.is_empty() {
            bytes.extend(u64::MAX.to_le_bytes().into_iter().chain([kind]));
        }
        bytes
    }
}
