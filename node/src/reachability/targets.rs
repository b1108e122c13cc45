//! Selects the tunnels that a node probes.

use std::net::IpAddr;

use weft_api::{Mac, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::MemberState;

use crate::boot;
use crate::peers::{Transport, Tunnel, Verdict};
use crate::state::State;

/// The peer at the end of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// The peer's tunnel address.
    pub address: IpAddr,
    /// The destination MAC with which the peer's kernel answers this node.
    pub reply_mac: Mac,
    /// The tunnel leads to a backend, or to a container that shares a name with another host's.
    pub is_used: bool,
    /// The peer's agent has set its kernel up to answer, so a first reply need not allow for
    /// stalls.
    pub expects_kernel: bool,
    /// Gossip reaches the peer's agent.
    pub is_live: bool,
    /// The verdict in the table of peers, which may come from the previous agent.
    pub stored: Option<Verdict>,
}

/// The tunnels that a node probes, and the members whose probes it answers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Targets {
    /// This node's id.
    pub own: NodeId,
    /// The hash of this host's boot id.
    pub host_boot: u16,
    /// The address of each member that may send probes, and whether gossip shows it as alive.
    pub members: SortedMap<NodeId, (IpAddr, bool)>,
    /// The tunnels to probe.
    pub tunnels: SortedMap<Tunnel, Target>,
}

impl Targets {
    /// Selects the tunnels that lead to containers, and those that a new container would need.
    pub fn of(state: &State) -> Self {
        let own = state.id();
        let (mut is_used, mut with_containers) = (SortedMap::new(), SortedSet::new());
        // If no network uses VXLAN, a firewall may block the VXLAN port.
        if state.definitions().any(|network| !network.is_encrypted()) {
            let tunnel = |node| Tunnel { node, transport: Transport::Vxlan };
            is_used.extend(state.members().map(|member| (tunnel(member.id), false)));
        }
        let networks = state.own_attachments().into_iter().filter_map(|id| state.definition(id));
        for network in networks {
            let Some(transport) = Transport::of(network) else { continue };
            let tunnel = |node| Tunnel { node, transport };
            // WireGuard ignores the handshakes of a peer whose clock went back. Probes give such a
            // peer a session, even if this host's containers send nothing.
            if network.is_encrypted()
                && state.endpoints().of(network.id).any(|it| it.sandbox.is_some())
            {
                for peer in state.attached(network.id) {
                    is_used.entry(tunnel(peer)).or_default();
                }
            }
            let known = state.catalog().network(network.id);
            for (_, one) in known.containers() {
                with_containers.insert(tunnel(one.node));
                *is_used.entry(tunnel(one.node)).or_default() |= one.virtual_ips().next().is_some();
            }
            let mut hosts = SortedMap::new();
            let is_any_unused = is_used
                .iter()
                .any(|(it, is_used)| !is_used && it.node != own && with_containers.contains(it));
            for (_, one) in known.containers().filter(|_| is_any_unused) {
                for name in &one.names {
                    let first = *hosts.entry(name.to_ascii_lowercase()).or_insert(one.node);
                    if first != one.node {
                        is_used.extend([first, one.node].map(|node| (tunnel(node), true)));
                    }
                }
            }
        }
        let host_boot = |id| state.member(id).and_then(boot::host_boot_of).unwrap_or_default();
        let tunnels = is_used.into_iter().filter_map(|(tunnel, is_used)| {
            let id = tunnel.node;
            let member = state.member(id)?;
            let path = state.peers().get(id)?.selected_path(tunnel.transport)?;
            let target = Target {
                address: member.addr.ip(),
                reply_mac: Self::reply_mac(own, host_boot(id)),
                is_used,
                expects_kernel: tunnel.transport == Transport::WireGuard
                    || state.has_current_record(member),
                is_live: member.state.is_live(),
                stored: path.verdict,
            };
            let is_needed = member.state.is_live() || with_containers.contains(&tunnel);
            is_needed.then_some((tunnel, target))
        });
        let members = state.members().filter(|one| !one.state.is_gone());
        let members = members.map(|it| (it.id, (it.addr.ip(), it.state == MemberState::Alive)));
        Self {
            own,
            host_boot: host_boot(own),
            members: members.collect(),
            tunnels: tunnels.collect(),
        }
    }

    /// Returns the MAC of a host's FDB entry for its replies to a node. The MAC depends on the
    /// host's boot, so that a rebooted host does not answer for the containers that it has lost.
    pub fn reply_mac(asker: NodeId, host_boot: u16) -> Mac {
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(asker.as_bytes(), host_boot.into());
        let [a, b, c, d, e, ..] = hash.to_be_bytes();
        Mac::from_bytes([0x06, a, b, c, d, e])
    }
}
