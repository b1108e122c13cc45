//! Derives a network's containers and hosts, as policies see them, from the catalog.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use weft_api::{Definition, EndpointId, NodeId};
use weft_collections::{SharedSort, SortedSet};
use weft_planner::access::HOST_LINK_ADDRESSES;
use weft_policy::{Identity, Member, Topology};

use super::shared_addresses;
use crate::access;
use crate::catalog::{Container, Network};
use crate::hostnames::NAMES_MAX;
use crate::mesh::host_addresses::identifies_host;
use crate::peers::HostState;
use crate::state::State;

/// What a network's [`Topology`] is built from. Reading it from the node visits no container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopologySource {
    own: NodeId,
    pools: Vec<IpNetwork>,
    hosts: BTreeSet<IpAddr>,
    /// The live nodes whose current records have arrived.
    current: BTreeSet<NodeId>,
    network: Arc<Network>,
    /// The end of the DNS name `NAME.NETWORK`.
    suffix: String,
}

impl TopologySource {
    /// Takes a snapshot of a network.
    pub fn of(state: &State, network: &Definition) -> Self {
        let nodes = state.members().filter(|one| !one.state.is_gone());
        let nodes = nodes.map(|one| (one.id, one.addr.ip()));
        let exposures = access::exposures(state).into_iter();
        let behind_nat = exposures.filter_map(|((_, id), one)| Some((id, one.local_address?)));
        let hosts = nodes.chain(behind_nat).filter(|(id, ip)| identifies_host(state, *id, *ip));
        let gateways = network.subnets.iter().filter_map(|subnet| subnet.gateway);
        let live = state.members().filter(|one| one.state.is_live()).map(|one| one.id);
        Self {
            own: state.id(),
            pools: network.subnets.iter().map(|subnet| subnet.pool).collect(),
            hosts: hosts.map(|(_, ip)| ip).chain(gateways).chain(HOST_LINK_ADDRESSES).collect(),
            current: live.filter(|id| !state.tracker.is_restored(network.id, *id)).collect(),
            network: state.catalog().network(network.id),
            suffix: format!(".{}", network.name),
        }
    }

    /// Returns the containers and hosts. The containers of a failed node keep running, so they are
    /// included unless a container on a more recently seen node has taken their address.
    pub fn build(&self) -> Topology {
        let services = self.network.services().iter().map(|one| one.name.name.clone()).collect();
        Topology { services, ..self.build_part(&|_, _| true) }
    }

    /// Whether [`Self::build`] has omitted a container or an address from `topology`.
    pub fn has_omissions(&self, topology: &Topology) -> bool {
        let known = self.network.containers().filter(|(_, one)| one.mac.is_some());
        let known: usize = known.map(|(_, one)| 1 + one.addresses.len()).sum();
        known != topology.members.iter().map(|one| 1 + one.addresses.len()).sum::<usize>()
    }

    /// Whether another snapshot has the same subnets and hosts.
    pub fn has_hosts_of(&self, other: &Self) -> bool {
        self.pools == other.pools && self.hosts == other.hosts
    }

    /// Lists the members that differ from those of an earlier snapshot, ignoring omissions.
    pub fn changes_since(&self, earlier: &Self) -> Vec<(EndpointId, Option<Member>)> {
        let of = |source: &Self, id| member(id, source.network.record(id)?, &source.suffix);
        let changed = self.network.changed_since(&earlier.network).into_iter();
        let changed = changed.map(|id| (id, of(self, id)));
        changed.filter(|(id, new)| *new != of(earlier, *id)).collect()
    }

    /// Like [`Self::build`], with only the selected containers and without the services.
    pub(super) fn build_part(&self, selects: &dyn Fn(EndpointId, &Container) -> bool) -> Topology {
        let (mut members, mut reachable, mut unreachable) = (Vec::new(), Vec::new(), Vec::new());
        for (endpoint, container) in self.network.containers().filter(|(id, one)| selects(*id, one))
        {
            let is_running =
                self.current.contains(&container.node) || container.host == HostState::AgentSilent;
            let group = match (is_running, container.host.has_live_agent()) {
                (true, _) => &mut members,
                (false, true) => &mut reachable,
                (false, false) => &mut unreachable,
            };
            group.extend(member(endpoint, container, &self.suffix));
        }
        shared_addresses::resolve(&mut members, &self.network, self.own);
        for mut group in [reachable, unreachable].into_iter().filter(|group| !group.is_empty()) {
            let macs: SortedSet<_> = members.iter().map(|one| one.mac).collect();
            let taken: SortedSet<_> = members.iter().flat_map(|one| &one.addresses).collect();
            group.retain(|one| {
                !macs.contains(&one.mac) && !one.addresses.iter().any(|ip| taken.contains(ip))
            });
            members.append(&mut group);
        }
        members.shared_sort_by_key(|member| member.endpoint);
        let services = BTreeSet::new();
        Topology { pools: self.pools.clone(), hosts: self.hosts.clone(), members, services }
    }
}

fn member(endpoint: EndpointId, container: &Container, suffix: &str) -> Option<Member> {
    // A network with shared names does not resolve the unique name, but a deny rule must match it.
    let unique = container.membership.unique_name().filter(|name| !container.has_name(name));
    let names = container.names.iter().chain(&unique).map(String::as_str).chain([suffix]);
    let names = names.map(str::to_ascii_lowercase).collect();
    let mut labels = container.labels.clone();
    if let Some(labels) = labels.as_mut().filter(|_| container.names.len() > NAMES_MAX) {
        labels.mark_too_many_names();
    }
    Some(Member {
        endpoint,
        node: container.node,
        name: container.display_name(endpoint),
        mac: container.mac?,
        addresses: container.addresses.clone(),
        identity: labels.map(|labels| Identity { names, labels }),
    })
}
