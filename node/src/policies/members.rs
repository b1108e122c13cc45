//! Derives a network's containers and hosts, as policies see them, from the replicated tables.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_api::{Definition, NodeId};
use weft_networkdb::MemberState;
use weft_planner::access::HOST_LINK_ADDRESSES;
use weft_planner::{PEER_TABLE, PeerRecord};
use weft_policy::{Identity, Member, Topology};

use crate::{HOSTNAMES_TABLE, Hostnames, Node, access, services};

/// A node that has been alive for this long has sent its table entries.
const SYNC_DELAY: Duration = Duration::from_secs(10);

/// The containers of one network that the agent knew before it restarted. The peers' tables arrive
/// only after the start, and not at all while a peer's agent is down.
#[derive(Debug, Clone, Default)]
pub struct MemberMemory {
    inherited: Vec<Member>,
    alive_since: BTreeMap<NodeId, Instant>,
}

impl MemberMemory {
    /// Starts with the members of the last [`topology`] before the restart.
    pub fn new(inherited: Vec<Member>) -> Self {
        Self { inherited, ..Self::default() }
    }

    /// Forgets the containers whose address is in a current entry, or whose node has synced.
    fn expire(&mut self, node: &Node, current: &[Member], now: Instant) {
        let claimed = Claims::of(current);
        self.inherited.retain(|member| {
            let Some(owner) = node.db().member(member.node) else { return false };
            if owner.state != MemberState::Alive {
                self.alive_since.remove(&owner.id);
            }
            let has_synced = owner.state == MemberState::Alive
                && now >= *self.alive_since.entry(owner.id).or_insert(now) + SYNC_DELAY;
            !has_synced && !owner.state.is_gone() && !claimed.include(member)
        });
    }
}

/// The MAC and IP addresses of some containers.
struct Claims(BTreeSet<weft_api::Mac>, BTreeSet<std::net::IpAddr>);

impl Claims {
    fn of(members: &[Member]) -> Self {
        let addresses = members.iter().flat_map(|member| member.addresses.iter().copied());
        Self(members.iter().map(|member| member.mac).collect(), addresses.collect())
    }

    fn include(&self, member: &Member) -> bool {
        self.0.contains(&member.mac) || member.addresses.iter().any(|ip| self.1.contains(ip))
    }
}

/// Returns a network's containers and hosts. The containers of a failed node keep running, so they
/// are included unless a container on a live node has taken their address.
pub fn topology(
    node: &Node,
    network: &Definition,
    memory: &mut MemberMemory,
    now: Instant,
) -> Topology {
    let is_live =
        |member: &Member| node.db().member(member.node).is_some_and(|it| it.state.is_live());
    let mut current = members(node, network);
    // A container's two entries can arrive separately, and the first has no identity.
    let remembered: BTreeSet<_> = memory.inherited.iter().map(|member| member.endpoint).collect();
    current.retain(|(member, is_named)| *is_named || !remembered.contains(&member.endpoint));
    let current: Vec<Member> = current.into_iter().map(|(member, _)| member).collect();
    memory.expire(node, &current, now);
    let (mut members, mut others): (Vec<_>, Vec<_>) = current.into_iter().partition(is_live);
    let claimed = Claims::of(&members);
    others.retain(|member| !claimed.include(member));
    members.extend(others.into_iter().chain(memory.inherited.iter().cloned()));
    members.sort_by_key(|member| member.endpoint);
    let nodes = node.db().members().filter(|one| !one.state.is_gone()).map(|one| one.addr.ip());
    let behind_nat = access::exposures(node).into_values().filter_map(|one| one.local_address);
    let gateways = network.subnets.iter().filter_map(|subnet| subnet.gateway);
    Topology {
        pools: network.subnets.iter().map(|subnet| subnet.pool).collect(),
        hosts: nodes.chain(behind_nat).chain(gateways).chain(HOST_LINK_ADDRESSES).collect(),
        members,
        services: services::of_network(node, network).into_iter().map(|it| it.name.name).collect(),
    }
}

/// Returns the containers in the tables, each with whether its names have arrived.
fn members(node: &Node, network: &Definition) -> Vec<(Member, bool)> {
    let entries = |table| node.db().walk_counting(network.id, table).into_iter();
    let named: BTreeMap<_, _> = entries(HOSTNAMES_TABLE).map(|it| (it.key, it.value)).collect();
    let members = entries(PEER_TABLE).filter_map(|entry| {
        let (peer, endpoint) = (PeerRecord::decode(&entry.value).ok()?, entry.key.parse().ok()?);
        let named = named.get(&entry.key).and_then(|value| Hostnames::with_labels(value));
        let (names, labels) = named.map(|(it, labels)| (it.names, labels)).unwrap_or_default();
        let lower = names.iter().map(|name| name.to_ascii_lowercase()).collect();
        let member = Member {
            endpoint,
            node: entry.owner,
            name: names.first().cloned().unwrap_or_else(|| weft_api::EndpointId::short(&endpoint)),
            mac: peer.mac,
            addresses: peer.v4.into_iter().chain(peer.v6).map(|address| address.ip()).collect(),
            identity: labels.map(|labels| Identity { names: lower, labels }),
        };
        Some((member, !names.is_empty()))
    });
    members.collect()
}
