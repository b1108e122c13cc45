//! Decides which container policies see at an address or MAC that several running containers have
//! (ADR 95). It is the one to which the data path sends the packets, normally the oldest.

use std::net::IpAddr;

use weft_api::{EndpointId, Mac, NodeId};
use weft_collections::SharedSort;
use weft_policy::Member;

use crate::catalog::Network;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Mac(Mac),
    Address(IpAddr),
}

/// Takes each shared address from its losers, and removes the losers of a MAC.
///
/// A loser on the node `own` stays as an unidentified container. The filter recognises a container
/// by its MAC, so this loser could otherwise send with the winner's identity.
pub(super) fn resolve(members: &mut Vec<Member>, network: &Network, own: NodeId) {
    for (claim, loser) in losers(members, network) {
        let Some(at) = members.iter().position(|member| member.endpoint == loser) else { continue };
        match claim {
            Claim::Address(address) => members[at].addresses.retain(|it| *it != address),
            Claim::Mac(_) if members[at].node == own => members[at].identity = None,
            Claim::Mac(_) => members.retain(|member| member.endpoint != loser),
        }
    }
}

fn losers(members: &[Member], network: &Network) -> Vec<(Claim, EndpointId)> {
    let mut claims = Vec::new();
    for Member { endpoint, mac, addresses, .. } in members {
        claims.push((Claim::Mac(*mac), *endpoint));
        claims.extend(addresses.iter().map(|address| (Claim::Address(*address), *endpoint)));
    }
    claims.shared_sort_by_key(|(claim, _)| *claim);
    let mut losers = Vec::new();
    for shared in claims.chunk_by(|one, other| one.0 == other.0).filter(|all| all.len() > 1) {
        let claimants = Vec::from_iter(shared.iter().map(|(_, endpoint)| *endpoint));
        let Some(winner) = network.conflict_winner(&claimants) else { continue };
        losers.extend(shared.iter().filter(|(_, endpoint)| *endpoint != winner));
    }
    losers
}

#[cfg(test)]
mod tests {
    use weft_api::Stamp;
    use weft_planner::PeerRecord;
    use weft_policy::Identity;

    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    /// Resolves two containers on the nodes 1 and 2, of which the second is older. Each is given by
    /// the last bytes of its MAC and IP address. Returns the number of addresses of each member,
    /// and whether it is identified.
    fn resolved(own: u8, containers: [(u8, u8); 2]) -> Vec<(NodeId, usize, bool)> {
        let (mut members, mut peers) = (Vec::new(), Vec::new());
        for (number, (mac, ip)) in (1..).zip(containers) {
            let (endpoint, node) = (EndpointId::from_bytes([number; 16]), node(number));
            let (mac, ip) = (Mac::from_bytes([2, 0, 0, 0, 0, mac]), IpAddr::from([10, 1, 0, ip]));
            let stamp = Stamp { lamport: 9 - u64::from(number), node };
            let (v4, vtep) = (Some(ip.into()), [192, 0, 2, number].into());
            peers.push((endpoint, PeerRecord { v4, v6: None, mac, vtep, stamp, replaces: None }));
            let (name, identity) = (String::new(), Some(Identity::default()));
            members.push(Member { endpoint, node, name, mac, addresses: vec![ip], identity });
        }
        resolve(&mut members, &Network::of_peers(&peers), node(own));
        members.iter().map(|it| (it.node, it.addresses.len(), it.identity.is_some())).collect()
    }

    #[test]
    fn the_older_container_keeps_a_shared_ip_address_on_every_node() {
        for own in 1..=3 {
            assert_eq!(resolved(own, [(1, 7), (2, 7)]), [(node(1), 0, true), (node(2), 1, true)]);
        }
    }

    #[test]
    fn only_its_own_node_lists_the_loser_of_a_mac() {
        let (shared, older) = ([(1, 7), (1, 8)], (node(2), 1, true));
        assert_eq!(resolved(1, shared), [(node(1), 1, false), older]);
        assert_eq!([2, 3].map(|own| resolved(own, shared)), [[older]; 2]);
    }
}
