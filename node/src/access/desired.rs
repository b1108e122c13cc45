//! Derives this host's forwarding state from the records of exposed networks and published
//! services, the cluster members and the service backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::{Definition, NetworkId};
use weft_names::TASKS;
use weft_planner::access::{Access, NetworkAccess, PublishedService};

use super::{BackendMemory, PeerBackend, exposures, published};
use crate::{HOSTNAMES_TABLE, Hostnames, Node, services};

/// A container in a network.
struct Container {
    hostnames: Hostnames,
    is_local: bool,
    is_reachable: bool,
}

/// Returns the forwarding state that the data path planner must set up on this host, and records
/// the peers' backends in `memory`.
pub fn desired(node: &Node, memory: &mut BackendMemory) -> Access {
    memory.current.clear();
    let mut networks: BTreeMap<NetworkId, NetworkAccess> = BTreeMap::new();
    let peers = node.db().members().filter(|one| one.id != node.id() && !one.state.is_gone());
    let peers: BTreeMap<_, _> = peers.map(|member| (member.id, member.addr.ip())).collect();
    for ((network, host), exposure) in exposures(node) {
        let access = networks.entry(network).or_default();
        if let Some(address) = peers.get(&host) {
            access.hosts.insert(host, *address);
            access.kubernetes_nodes.extend(exposure.kubernetes.then_some(host));
        } else {
            (access.is_exposed, access.is_kubernetes) = (true, exposure.kubernetes);
        }
    }
    for ((network, name), published) in published(node) {
        let access = networks.entry(network).or_default();
        access.hosts.clone_from(&peers);
        let mut service = PublishedService::default();
        service.publication = published.publication;
        access.published.insert(name, service);
    }
    for (id, access) in networks.iter_mut().filter(|(_, access)| access.forwards()) {
        if let Some(definition) = node.db().definition(*id) {
            add_backends(node, definition, &containers(node, *id, memory), access);
        }
    }
    let mut access = Access::default();
    (access.node, access.networks) = (node.id(), networks);
    access
}

fn containers(node: &Node, network: NetworkId, memory: &mut BackendMemory) -> Vec<Container> {
    let entries = node.db().walk_counting(network, HOSTNAMES_TABLE).into_iter();
    let known = entries.filter_map(|entry| {
        let is_reachable = node.db().entry(network, HOSTNAMES_TABLE, &entry.key).is_some();
        Some((entry.owner, Hostnames::decode(&entry.value)?, is_reachable))
    });
    let inherited = memory.inherited.iter().filter(|one| one.network == network).map(|one| {
        let is_reachable = node.db().member(one.node).is_some_and(|peer| peer.state.is_live());
        (one.node, one.hostnames.clone(), is_reachable)
    });
    let container = |(owner, hostnames, is_reachable): (_, Hostnames, _)| {
        let is_local = owner == node.id();
        if !is_local && !hostnames.serves.is_empty() {
            memory.current.push(PeerBackend { network, node: owner, hostnames: hostnames.clone() });
        }
        Container { hostnames, is_local, is_reachable }
    };
    known.chain(inherited).map(container).collect()
}

fn add_backends(
    node: &Node,
    network: &Definition,
    containers: &[Container],
    access: &mut NetworkAccess,
) {
    let backends = backends_by_virtual_ip(containers);
    let mut virtual_ips: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
    for service in services::of_network(node, network) {
        virtual_ips.entry(service.name.name).or_default().extend(service.addresses);
    }
    for Hostnames { names, addresses, serves, .. } in containers.iter().map(|one| &one.hostnames) {
        for name in names {
            if let Some(service) = access.published.get_mut(&name.to_ascii_lowercase()) {
                service.containers.extend(addresses);
            }
        }
        if let Some(service) = names.iter().find_map(|name| name.strip_prefix(TASKS)) {
            virtual_ips.entry(service.to_ascii_lowercase()).or_default().extend(serves);
        }
    }
    for (name, service) in &mut access.published {
        let addresses = virtual_ips.get(name).into_iter().flatten();
        service.backends.extend(addresses.filter_map(|ip| backends.get(ip)).flatten());
    }
    if access.is_exposed {
        let addresses = |(ip, all): (_, BTreeMap<_, _>)| (ip, all.into_keys().collect());
        access.virtual_ips = backends.into_iter().map(addresses).collect();
    }
}

/// Returns the backends of each virtual IP, each with whether it runs on this host.
///
/// The selection matches the load balancing rules inside containers: backends on unreachable nodes
/// are used only if there are no other backends.
fn backends_by_virtual_ip(containers: &[Container]) -> BTreeMap<IpAddr, BTreeMap<IpAddr, bool>> {
    let mut serving: BTreeMap<IpAddr, Vec<&Container>> = BTreeMap::new();
    for container in containers {
        for address in &container.hostnames.serves {
            serving.entry(*address).or_default().push(container);
        }
    }
    for address in containers.iter().flat_map(|container| &container.hostnames.addresses) {
        serving.remove(address);
    }
    let select = |(virtual_ip, all): (IpAddr, Vec<&Container>)| {
        let any_reachable = all.iter().any(|one| one.is_reachable);
        let usable = all.into_iter().filter(|one| one.is_reachable || !any_reachable);
        let backends = usable.filter_map(|one| {
            let mut addresses = one.hostnames.addresses.iter();
            Some((*addresses.find(|ip| ip.is_ipv4() == virtual_ip.is_ipv4())?, one.is_local))
        });
        (virtual_ip, backends.collect())
    };
    serving.into_iter().map(select).collect()
}
