//! The desired state of exposed networks and published services on one host (ADR 41).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use weft_api::access::Publication;
use weft_api::{Mac, NetworkId, NodeId};

/// The first two bytes of the MAC address from which a host sends into networks. `host_frames.h`
/// contains the same bytes.
const MAC_PREFIX: [u8; 2] = [0x0e, 0x77];
/// The number of hash buckets of a sticky service. Changing it reassigns clients to backends.
const STICKY_SLOTS: u64 = 1024;
const BACKENDS_MAX: usize = 4096;

/// The IPv4 address of the host's end of every network's egress link.
pub const HOST_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 237, 253);
/// The IPv6 address of the host's end of every network's egress link.
pub const HOST_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0x7765, 0x6674, 1);
/// The addresses of the host's end of every network's egress link.
pub const HOST_LINK_ADDRESSES: [IpAddr; 2] = [IpAddr::V4(HOST_V4), IpAddr::V6(HOST_V6)];

/// The source MAC address that a host uses for the traffic that it forwards into Weft networks.
pub fn host_mac(node: NodeId) -> Mac {
    let id = node.as_bytes();
    Mac::from_bytes([MAC_PREFIX[0], MAC_PREFIX[1], id[0], id[1], id[2], id[3]])
}

/// All networks that some host exposes or that have a published service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    /// This node. It may have joined its cluster after the planner was created.
    pub node: NodeId,
    /// The access settings of each exposed network, and of each network with a published service.
    pub networks: BTreeMap<NetworkId, NetworkAccess>,
}

/// How hosts reach one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkAccess {
    /// The other hosts that forward traffic into the network, with their tunnel addresses.
    pub hosts: BTreeMap<NodeId, IpAddr>,
    /// The members of `hosts` that Kubernetes pods on this host reach without NAT.
    pub kubernetes_nodes: BTreeSet<NodeId>,
    /// Whether programs on this host can connect to the network's containers.
    pub is_exposed: bool,
    /// Whether kube-proxy on this host applies NAT to the connections of the network's pods.
    pub is_kubernetes: bool,
    /// The healthy backends of each virtual IP. Empty unless the network is exposed.
    pub virtual_ips: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    /// The published services, by name.
    pub published: BTreeMap<String, PublishedService>,
    /// The backends that keep their existing UDP flows even if they receive no new ones.
    pub keeping_udp_flows: BTreeSet<IpAddr>,
}

impl NetworkAccess {
    /// Whether this host forwards traffic into the network. If so, the host needs the network's
    /// devices even when it runs no container in the network.
    pub fn forwards(&self) -> bool {
        self.is_exposed || !self.published.is_empty()
    }
}

/// A published service and its healthy backends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PublishedService {
    /// The ports and options.
    pub publication: Publication,
    /// The backends' addresses, and whether each is on this host.
    pub backends: BTreeMap<IpAddr, bool>,
    /// The addresses of all the service's containers. Unhealthy containers are included, because
    /// they may still have open connections.
    pub containers: BTreeSet<IpAddr>,
    /// A backend has just left or is held back, so TCP clients retry instead of being refused.
    pub awaits_replacement: bool,
    /// Each TCP port of a host, with every backend's address and port for which policies check it.
    pub checked_ports: Vec<(SocketAddr, SocketAddr)>,
}

impl PublishedService {
    /// The backends of one address family that receive this host's new connections. For a sticky
    /// service the list has one backend per hash bucket, and the client's address selects a bucket.
    pub fn slots(&self, is_ipv6: bool) -> Vec<IpAddr> {
        let family = || self.backends.iter().filter(|(ip, _)| ip.is_ipv6() == is_ipv6);
        let local_only = self.publication.prefer_local && family().any(|(_, is_local)| *is_local);
        let usable = family().filter(|(_, is_local)| **is_local || !local_only);
        let usable: Vec<IpAddr> = usable.map(|(ip, _)| *ip).take(BACKENDS_MAX).collect();
        if !self.publication.sticky {
            return usable;
        }
        // Rendezvous hashing: each bucket takes the backend with the highest weight. Adding or
        // removing a backend therefore reassigns only the buckets that it gains or loses.
        let winner = |slot| usable.iter().copied().max_by_key(|ip| weight(slot, *ip));
        (0..STICKY_SLOTS).filter_map(winner).collect()
    }
}

/// Hashes a bucket number and a backend address into a weight for rendezvous hashing, using the
/// finaliser of `SplitMix64`. All nodes and releases must compute the same weights.
fn weight(slot: u64, backend: IpAddr) -> u64 {
    let octets = match backend {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    octets.as_chunks().0.iter().fold(slot, |state, word| {
        let mixed = state.wrapping_add(0x9e37_79b9_7f4a_7c15) ^ u64::from_be_bytes(*word);
        let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(number: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, number])
    }

    fn service(backends: impl IntoIterator<Item = u8>) -> PublishedService {
        let backends = backends.into_iter().map(|number| (backend(number), number == 1)).collect();
        PublishedService { backends, ..PublishedService::default() }
    }

    #[test]
    fn removing_a_sticky_backend_moves_only_its_own_clients() {
        let slots = |count| {
            let mut service = service(1..=count);
            service.publication.sticky = true;
            service.slots(false)
        };
        let (before, after) = (slots(4), slots(3));
        for number in 1..=4 {
            let share = before.iter().filter(|ip| **ip == backend(number)).count();
            assert!((200..310).contains(&share), "backend {number} has {share} of 1024 slots");
        }
        let (many, fewer) = (slots(17), slots(16));
        assert!(many.iter().zip(&fewer).all(|(old, new)| old == new || *old == backend(17)));
        assert!(before.iter().zip(&after).all(|(old, new)| old == new || *old == backend(4)));
        assert!(slots(0).is_empty());
    }

    #[test]
    fn remote_backends_are_used_only_without_a_local_one() {
        let slots = |backends: [u8; 2]| {
            let mut service = service(backends);
            service.publication.prefer_local = true;
            service.slots(false)
        };
        assert_eq!(slots([1, 2]), [backend(1)]);
        assert_eq!(slots([2, 3]), [backend(2), backend(3)]);
    }
}
