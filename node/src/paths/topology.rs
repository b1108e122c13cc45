//! Derives the relays, the path addresses and the kernel's layout from the membership.

use std::net::{Ipv4Addr, SocketAddr};

use weft_api::NodeId;
use weft_api::mesh::{is_mesh_address, is_mesh_pair};
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_planner::mesh::{Layout, PATH_ADDRESSES, Pair};
use weft_planner::wireguard::PublicKey;

use super::relays::Relays;
use crate::mesh::{self, CandidateKind, MeshPeer};
use crate::state::State;

/// This node, and the peers that it may reach directly or through a relay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Topology {
    pub(super) own: MeshPeer,
    pub(super) pairs: Vec<PairPlan>,
    /// The peers that form a direct pair with this node.
    pub(super) direct_peers: Vec<MeshPeer>,
    pub(super) relays: Relays,
    layout: Layout,
}

/// The peer of a mesh pair, and the paths to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PairPlan {
    pub(super) peer: MeshPeer,
    /// The peer's path address for the direct path.
    pub(super) direct: Ipv4Addr,
    /// The peer's path address for each relay.
    pub(super) relays: SortedMap<NodeId, Ipv4Addr>,
}

/// The path address of each node for each relay, and for direct paths.
struct Addresses(SortedMap<(NodeId, Option<NodeId>), Ipv4Addr>);

impl Topology {
    /// Returns `None` until this node has a WireGuard key.
    pub fn of(state: &State) -> Option<Self> {
        Some(Self::new(mesh::own(state)?, &mesh::nodes(state)))
    }

    /// `others` has all other nodes, including those that form a direct pair with `own`.
    pub fn new(own: MeshPeer, others: &[MeshPeer]) -> Self {
        let mut all: Vec<_> = others.iter().chain([&own]).collect();
        if !all.iter().any(|it| is_mesh_address(it.address)) {
            // Only mesh pairs need relays and path addresses.
            all.clear();
        }
        all.shared_sort_by_key(|it| (!it.is_member, it.node));
        let relays = Relays::select(&all);
        let extra: SortedSet<_> = all.iter().flat_map(|it| relays.extra(it)).collect();
        let among = |ids| all.iter().copied().filter(move |it| SortedSet::contains(ids, &it.node));
        let active: Vec<_> = among(&relays.common).chain(among(&extra)).collect();
        let addresses = Addresses::assign(&all, &active);
        let is_relay = active.iter().any(|relay| relay.node == own.node);
        let (mut layout, mut pairs) = (Layout { is_relay, ..Layout::default() }, Vec::new());
        let mut direct_peers = Vec::new();
        for peer in others {
            let key = PublicKey::from_bytes(peer.key);
            if let Some(address) = addresses.get(peer, Some(&own)) {
                layout.allowed.entry(key).or_default().push(address);
                layout.senders.insert(key, address);
            }
            if !is_mesh_pair(own.address, peer.address) {
                direct_peers.push(peer.clone());
                continue;
            }
            let mut add_path = |relay: Option<&MeshPeer>| {
                let (local, remote) = (addresses.get(&own, relay)?, addresses.get(peer, relay)?);
                let next_hop = PublicKey::from_bytes(relay.unwrap_or(peer).key);
                layout.allowed.entry(next_hop).or_default().push(remote);
                layout.sources.insert(remote, local);
                Some(remote)
            };
            let direct = add_path(None);
            let extra: Vec<_> = relays.extra(&own).chain(relays.extra(peer)).collect();
            let serves = |id| relays.common.contains(&id) || extra.contains(&id);
            let serving = active.iter().filter(|it| serves(it.node));
            let relays: SortedMap<_, _> =
                serving.filter_map(|it| Some((it.node, add_path(Some(it))?))).collect();
            let endpoint = peer
                .contact
                .or_else(|| public_endpoints(peer).find(|endpoint| has_family_of(&own, *endpoint)));
            let has_relays = !relays.is_empty();
            layout.pairs.insert(key, Pair { endpoint, epoch: peer.epoch, has_relays });
            pairs.extend(direct.map(|direct| PairPlan { peer: peer.clone(), direct, relays }));
        }
        Self { own, pairs, direct_peers, relays, layout }
    }

    /// Returns the addresses, peers and routes that the kernel needs.
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }
}

pub(super) fn public_endpoints(node: &MeshPeer) -> impl Iterator<Item = SocketAddr> {
    node.candidates.iter().filter(|it| it.kind == CandidateKind::Public).map(|it| it.endpoint)
}

/// Whether a node may be able to send to `endpoint`.
pub(super) fn has_family_of(node: &MeshPeer, endpoint: SocketAddr) -> bool {
    node.candidates.is_empty()
        || node.candidates.iter().any(|it| it.endpoint.is_ipv4() == endpoint.is_ipv4())
}

impl Addresses {
    /// An address that collides with an earlier one is omitted, so its path does not exist.
    fn assign(all: &[&MeshPeer], relays: &[&MeshPeer]) -> Self {
        let (mut addresses, mut taken) = (SortedMap::new(), SortedSet::new());
        for relay in [None].into_iter().chain(relays.iter().map(Some)) {
            let relay_id = relay.map(|it| it.node);
            for node in all.iter().filter(|it| Some(it.node) != relay_id) {
                let address = path_address(node.key, relay.map(|it| it.key));
                if taken.insert(address) {
                    addresses.insert((node.node, relay_id), address);
                }
            }
        }
        Self(addresses)
    }

    fn get(&self, node: &MeshPeer, relay: Option<&MeshPeer>) -> Option<Ipv4Addr> {
        self.0.get(&(node.node, relay.map(|it| it.node))).copied()
    }
}

/// All releases must derive the same address.
fn path_address(node: [u8; 32], relay: Option<[u8; 32]>) -> Ipv4Addr {
    let hash = xxhash_rust::xxh3::xxh3_64([node, relay.unwrap_or_default()].as_flattened());
    let (network, prefix) = PATH_ADDRESSES;
    Ipv4Addr::from_bits(network.to_bits() | hash as u32 >> prefix)
}
