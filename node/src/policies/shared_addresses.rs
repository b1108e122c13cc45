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
