//! The cluster-wide records of each node's addresses and of its containers' published ports
//! (ADR 53). Unlike entries, they remain while the node's agent is down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_names::TASKS;
use weft_policy::{Binding, Perimeter, Port, Protocol, PublishedPort, Publisher, Topology};

use super::TopologySource;
use crate::access::{self, declarations, swarm_services};
use crate::mesh::host_addresses::identifies_host;
pub use crate::records::ContainerPorts;
use crate::records::Writes;
use crate::state::State;

/// The number of addresses that a node shares with its peers.
pub const ADDRESSES_MAX: usize = 256;
/// The number of port ranges that fit into one record.
const PART_LENGTH: usize = 64;

/// The addresses of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostAddresses {
    /// The addresses that other hosts can reach.
    pub shared: BTreeSet<IpAddr>,
    /// The addresses of host-local bridges and of Weft's own links.
    pub local: BTreeSet<IpAddr>,
    /// The subnets of `docker_gwbridge`.
    pub bridge_subnets: BTreeSet<IpNetwork>,
}

impl HostAddresses {
    /// Makes these addresses of a node match `host`, except those in the network's subnets.
    pub fn add_to(&self, node: NodeId, topology: &mut Topology, perimeter: &mut Perimeter) {
        let all = self.shared.iter().chain(&self.local);
        for ip in all.filter(|ip| !topology.pools.iter().any(|pool| pool.contains(**ip))) {
            perimeter.owners.entry(*ip).or_default().insert(node);
            if topology.hosts.insert(*ip) {
                perimeter.secondary.insert(*ip);
            }
        }
        perimeter.bridge_subnets.extend(&self.bridge_subnets);
    }
}

fn addresses_of(state: &State, id: NodeId) -> BTreeSet<IpAddr> {
    state.records.host_addresses.get(&id).cloned().unwrap_or_default()
}

/// Publishes this node's addresses if they have changed.
pub fn set_addresses(state: &State, own: &HostAddresses) -> Writes {
    let shared = own.shared.iter().take(ADDRESSES_MAX).copied().collect();
    if addresses_of(state, state.id()) == shared {
        return Writes::new();
    }
    let write = state.records.host_addresses.put(&state.id(), Some(&shared));
    vec![write.exceeding("HostAddresses", own.shared.len() > ADDRESSES_MAX)]
}

fn parts(state: &State, network: NetworkId, id: NodeId) -> impl Iterator<Item = &ContainerPorts> {
    (0..u16::MAX).map_while(move |part| state.records.container_ports.get(&(network, id, part)))
}

/// Returns the ports that a node has published for its containers in a network.
pub fn ports_of(state: &State, network: NetworkId, id: NodeId) -> ContainerPorts {
    parts(state, network, id).flatten().copied().collect()
}

/// Publishes the ports of this node's containers. Writes only the records that change.
pub fn set_ports(state: &State, network: NetworkId, ports: &ContainerPorts) -> Writes {
    let wanted = Vec::from_iter(ports.chunks(PART_LENGTH).map(<[_]>::to_vec));
    let count = parts(state, network, state.id()).count().max(wanted.len());
    let changed = (0..u16::MAX).zip(0..count).filter_map(|(part, index)| {
        state.records.container_ports.update(&(network, state.id(), part), wanted.get(index))
    });
    changed.collect()
}

/// What a network's [`Perimeter`] is built from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PerimeterSource {
    advertised: BTreeMap<NodeId, IpAddr>,
    /// Each node's addresses.
    pub addresses: SortedMap<NodeId, HostAddresses>,
    /// The ports of each node's containers.
    pub ports: SortedMap<NodeId, ContainerPorts>,
    /// The ports that are open on all nodes, each with the DNS name of its backends.
    services: Vec<(String, Binding)>,
}

impl PerimeterSource {
    /// Reads a network's records. `own` has this node's addresses.
    pub fn of(state: &State, network: NetworkId, own: &HostAddresses) -> Self {
        let mut source = Self::default();
        for member in state.members().filter(|one| !one.state.is_gone()) {
            let is_host = |ip: &IpAddr| identifies_host(state, member.id, *ip);
            let shared = addresses_of(state, member.id).into_iter().filter(is_host).collect();
            let advertised = Some(member.addr.ip()).filter(is_host);
            source.advertised.extend(advertised.map(|ip| (member.id, ip)));
            source.addresses.insert(member.id, HostAddresses { shared, ..Default::default() });
            source.ports.insert(member.id, ports_of(state, network, member.id));
        }
        source.addresses.insert(state.id(), own.clone());
        let mut pools = state.definition(network).into_iter().flat_map(|it| &it.subnets);
        let any = pools.all(|subnet| subnet.pool.is_ipv4()).then_some(IpAddr::from([0; 4]));
        let mut labels = SortedMap::<_, SortedSet<_>>::new();
        for (_, it) in declarations::all(state, network) {
            let ports = it.publication.iter().flat_map(|publication| &publication.ports);
            labels.entry(it.service.clone()).or_default().extend(ports.copied());
        }
        for ((_, key), it) in access::published(state).iter().filter(|it| it.0.0 == network) {
            let name = access::service_of(key).to_owned();
            let ports = it.checked_ports(labels.get(&name).into_iter().flatten());
            let bindings = Binding::merged(ports.into_iter().filter_map(|mapping| {
                let protocol = if mapping.is_udp { Protocol::UDP } else { Protocol::TCP };
                let (port, at) = (Port { protocol, number: mapping.port }, mapping.address.or(any));
                Binding::new(Publisher::Weft, at, port, mapping.target)
            }));
            source.services.extend(bindings.into_iter().map(|binding| (name.clone(), binding)));
        }
        for service in swarm_services::of_network(state, network) {
            let name = format!("{TASKS}{}", service.name.to_ascii_lowercase());
            source.services.extend(service.mesh_ports.iter().map(|port| (name.clone(), *port)));
        }
        source
    }

    /// Returns the perimeter, and a topology whose only members are its possible backends.
    pub fn build_from(&self, source: &TopologySource) -> (Perimeter, Topology) {
        let names: SortedSet<_> = self.services.iter().map(|(name, _)| name).collect();
        let with_ports: SortedSet<_> = self.ports.values().flatten().map(|(id, _)| *id).collect();
        let is_published = |name: &String| names.contains(&name.to_ascii_lowercase());
        let mut topology = source.build_part(&|id, container| {
            with_ports.contains(&id)
                || container.labels.is_none()
                || (!names.is_empty() && container.names.iter().any(is_published))
        });
        (self.build(&mut topology), topology)
    }

    /// Returns the perimeter, and adds the nodes' addresses to the topology's hosts.
    pub fn build(&self, topology: &mut Topology) -> Perimeter {
        let mut perimeter = Perimeter::default();
        for (node, ip) in &self.advertised {
            perimeter.owners.entry(*ip).or_default().insert(*node);
        }
        self.addresses.iter().for_each(|(node, it)| it.add_to(*node, topology, &mut perimeter));
        let running: SortedSet<_> = topology.members.iter().map(|member| member.endpoint).collect();
        for (node, ports) in &self.ports {
            for &(endpoint, binding) in ports.iter().filter(|it| running.contains(&it.0)) {
                let (node, backends) = (Some(*node), vec![endpoint]);
                perimeter.ports.push(PublishedPort { node, binding, backends });
            }
        }
        let mut named = SortedMap::from_iter(self.services.iter().map(|(it, _)| (it, Vec::new())));
        for member in &topology.members {
            for name in member.identity.iter().flat_map(|identity| &identity.names) {
                named.get_mut(&name).into_iter().for_each(|all| all.push(member));
            }
        }
        for (name, binding) in &self.services {
            let mut backends = named[&name].clone();
            backends.dedup_by_key(|member| member.endpoint);
            if backends.is_empty() && binding.publisher == Publisher::Weft {
                // The load balancer also uses containers whose labels are unknown.
                backends.extend(topology.members.iter().filter(|it| it.identity.is_none()));
            }
            let backends = backends.iter().map(|it| it.endpoint).collect();
            perimeter.ports.push(PublishedPort { node: None, binding: *binding, backends });
        }
        perimeter
    }
}
