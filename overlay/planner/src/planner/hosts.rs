//! Lets hosts send traffic into a network. Each such host's MAC address gets an FDB entry, and the
//! host gets the network's devices even if it runs no container in the network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId, NodeId, Stamp};

use super::Planner;
use crate::access::{Access, NetworkAccess, host_mac};
use crate::network::Network;
use crate::op::KernelOp;
use crate::peer_db::{Peer, SegmentIndex};

impl Planner {
    /// Sets how hosts reach networks. It also applies to networks that are created later.
    pub fn set_access(&mut self, access: Access) {
        self.access = access;
        self.plan_all_hosts();
    }

    /// Sets this host's tunnel address, for the networks and the keys that are added from now on.
    pub fn set_address(&mut self, vtep: IpAddr) {
        self.host.vtep = vtep;
    }

    /// The state from [`Self::set_access`].
    pub fn access(&self) -> &Access {
        &self.access
    }

    pub(super) fn plan_all_hosts(&mut self) {
        for id in self.networks.keys().copied().collect::<Vec<_>>() {
            self.plan_hosts(id);
        }
    }

    pub(super) fn plan_hosts(&mut self, id: NetworkId) {
        let access = self.access.networks.get(&id);
        let forwards = access.is_some_and(NetworkAccess::forwards);
        let mut hosts = access.map(|access| access.hosts.clone()).unwrap_or_default();
        hosts.retain(|_, vtep| *vtep != self.host.vtep);
        hosts.retain(|_, vtep| vtep.is_ipv4() == self.host.vtep.is_ipv4());
        if let Some(network) = self.networks.get_mut(&id) {
            self.ops.extend(set_hosts(network, hosts));
        }
        self.set_forwarding(id, forwards);
    }

    /// Sets whether this host forwards traffic into a network. Creates or removes the network's
    /// devices if nothing else on this host needs them.
    pub(super) fn set_forwarding(&mut self, id: NetworkId, forwards: bool) {
        let Some(network) = self.networks.get_mut(&id) else { return };
        let was_built = network.is_built();
        // An encrypted network cannot be built without keys. `set_encryption` repeats this call
        // when the keys arrive.
        network.forwards = forwards && (!network.encrypted || self.encryption.is_some());
        if was_built && !network.is_built() {
            self.ops.extend(network.tear_down());
        } else if !was_built && network.is_built() {
            network.peers.forget_released();
            let ops: Vec<KernelOp> = network.build().chain(network.program_peers()).collect();
            if network.encrypted {
                self.has_wireguard = true;
                self.ops.extend(self.ensure_wireguard(BTreeSet::new()));
            }
            self.ops.extend(ops);
        }
    }
}

/// Registers each host as a peer in every segment (VNI) of the network, and returns the kernel
/// operations. These peers have a MAC but no IP address, so they get only an FDB entry.
fn set_hosts(network: &mut Network, hosts: BTreeMap<NodeId, IpAddr>) -> Vec<KernelOp> {
    let before = std::mem::replace(&mut network.hosts, hosts.clone());
    let changed = before.keys().chain(hosts.keys());
    let changed = changed.filter(|node| before.get(node) != hosts.get(node));
    let (is_built, segments) = (network.is_built(), network.segments.len());
    let (peers, entries) = network.peers_and_entries();
    let mut ops = Vec::new();
    for (node, segment) in changed.flat_map(|node| (0..segments).map(move |index| (*node, index))) {
        let (mac, stamp) = (host_mac(node), Stamp { lamport: 0, node });
        let peer = |vtep| Peer { segment, v4: None, v6: None, mac, vtep, stamp, replaces: None };
        peers.set_peer(peer_id(node, segment), hosts.get(&node).copied().map(peer), |change| {
            ops.extend(is_built.then(|| entries.op(change)));
        });
    }
    ops
}

/// A host that sends traffic into a network is stored like a remote endpoint, so it needs an
/// endpoint id. This derives one from the node id. Both kinds of id are random, so the result does
/// not collide with a real endpoint's id.
fn peer_id(node: NodeId, segment: SegmentIndex) -> EndpointId {
    let id = u128::from_be_bytes(*node.as_bytes()) ^ segment as u128;
    EndpointId::from_bytes(id.to_be_bytes())
}
