//! The peers' ends of this host's tunnels.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use weft_api::mesh::is_mesh_pair;
use weft_api::{Definition, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{Key, KeyRing, Member, MemberState};
use weft_planner::wireguard::{Peer, PublicKey, Secret};

use crate::mesh::{self, MeshPeer};
use crate::peers::Transport;
pub use crate::records::EncryptedEnd;
use crate::state::State;

/// Returns the tunnel port of each host that has published one.
pub fn ports(state: &State) -> BTreeMap<NodeId, u16> {
    state.records.tunnels.iter().map(|(node, record)| (*node, record.port)).collect()
}

/// Returns the encrypted tunnel endpoint of each host that has published one.
pub fn encrypted_ends(state: &State) -> BTreeMap<NodeId, EncryptedEnd> {
    state.records.tunnels.iter().filter_map(|(node, it)| Some((*node, it.encrypted?))).collect()
}

/// Returns whether a network, a mesh node or a command of `weft network encrypt` needs WireGuard.
pub fn uses_wireguard(state: &State) -> bool {
    state.definitions().any(Definition::is_encrypted)
        || mesh::is_active(state)
        || state.records.encryption_unfinished.iter(state).next().is_some()
}

/// Returns this node's WireGuard port.
pub fn own_port(state: &State) -> Option<u16> {
    state.mesh.settings.as_ref().map(|settings| settings.port)
}

/// Returns the WireGuard port that a node has published.
pub fn published_port(state: &State, node: NodeId) -> Option<u16> {
    state.records.encrypted_end(node).map(|end| end.port)
}

/// Returns whether a node has announced a WireGuard device, now or earlier.
pub fn has_announced_device(state: &State, node: NodeId) -> bool {
    state.records.announced_paths(node).mtu.is_some()
}

/// Returns whether a node's release holds its device and measures the paths of direct pairs, which
/// release 0.6.0 does not.
pub fn measures_paths(state: &State, node: NodeId) -> bool {
    state.records.extension(node).is_some_and(|it| it.release.is_some())
}

/// Lists the live peers of direct pairs that must answer inside WireGuard while the cluster uses
/// it. A peer of release 0.6.0 has a device only for its containers.
pub fn expected_direct_peers(state: &State) -> Vec<NodeId> {
    let used = state.definitions().filter(|network| {
        network.is_encrypted() && state.endpoints().of(network.id).any(|it| it.sandbox.is_some())
    });
    let attached: SortedSet<_> = used.flat_map(|network| state.attached(network.id)).collect();
    let alive = direct_peers(state).filter(|it| it.state == MemberState::Alive).map(|it| it.id);
    alive.filter(|id| has_announced_device(state, *id) || attached.contains(id)).collect()
}

/// Lists the members that form a direct pair with this node.
pub fn direct_peers(state: &State) -> impl Iterator<Item = &Member> {
    let own = state.member(state.id()).map(|own| own.addr.ip());
    let is_direct = move |ip| own.is_some_and(|own| !is_mesh_pair(own, ip));
    let peers = state.members().filter(|it| it.id != state.id() && !it.state.is_gone());
    peers.filter(move |it| is_direct(it.addr.ip()))
}

/// Returns the members that support encryption and the introduced peers, by public key, for the
/// data path planner.
///
/// A host that lost its disk and rejoined appears as two members with the same address. Only one is
/// returned: alive is preferred to suspect, and suspect to failed. In a tie, the member that
/// published its key later is returned.
pub(crate) fn encrypted_peers(
    state: &State,
    keys: &KeyRing,
    lent: Option<&Key>,
) -> BTreeMap<PublicKey, Peer> {
    let absence = |state: MemberState| match state {
        MemberState::Alive => Some(0),
        MemberState::Suspect => Some(1),
        MemberState::Failed => Some(2),
        MemberState::Left | MemberState::Forgotten => None,
    };
    let own = state.member(state.id()).map(|own| own.addr.ip());
    let preshared = Secret::from_bytes(keys.primary().1.tunnel_secret());
    let mut ends: SortedMap<IpAddr, (u8, EncryptedEnd, SocketAddr)> = SortedMap::new();
    let rank =
        |(absence, end, _): &(u8, EncryptedEnd, SocketAddr)| (*absence, Reverse(end.published_at));
    let is_direct = |ip| own.is_none_or(|own| own != ip && !is_mesh_pair(own, ip));
    for member in state.members().filter(|member| is_direct(member.addr.ip())) {
        let end = state.records.encrypted_end(member.id);
        let path =
            state.peers().get(member.id).and_then(|it| it.selected_path(Transport::WireGuard));
        let (Some(absence), Some(end), Some(path)) = (absence(member.state), end, path) else {
            continue;
        };
        let one = (absence, end, path.endpoint);
        let best = ends.entry(member.addr.ip()).or_insert(one);
        if rank(&one) < rank(best) {
            *best = one;
        }
    }
    let peer = |(vtep, (_, end, endpoint)): (IpAddr, (u8, EncryptedEnd, SocketAddr))| {
        (PublicKey::from_bytes(end.key), Peer { vtep, endpoint, preshared: preshared.clone() })
    };
    let paired =
        mesh::peers(state).into_iter().map(|MeshPeer { node: id, key, address, port, .. }| {
            let endpoint = SocketAddr::new(address, port);
            let preshared = Secret::from_bytes(mesh::preshared_key(state, id, keys, lent));
            (PublicKey::from_bytes(key), Peer { vtep: address, endpoint, preshared })
        });
    // A node that has become a mesh node is introduced before its member record changes.
    ends.into_iter().map(peer).chain(paired).collect()
}
