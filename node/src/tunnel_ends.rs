//! The peers' ends of this host's tunnels.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use weft_api::NodeId;
use weft_api::mesh::is_mesh_pair;
use weft_collections::SortedMap;
use weft_networkdb::{Key, KeyRing, MemberState};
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
