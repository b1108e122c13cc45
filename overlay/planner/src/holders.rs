//! Resolves conflicts between endpoints that claim the same address or MAC.
//!
//! Each endpoint has a `stamp`: the logical time and node of its address allocation. The endpoint
//! with the lowest (stamp, endpoint id) wins, unless a later allocation names that stamp in
//! `replaces`. Node liveness is ignored, so the winner depends only on the endpoint records, and
//! nodes with the same records agree.

use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId, Stamp};
use weft_collections::map::Entry;

use crate::peer_db::{Claimant, Conflict, Subject};
use crate::record::PeerRecord;

/// Where the claiming endpoint is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    /// The endpoint is on this node. It is reached through its bridge port, so the VXLAN device
    /// needs no entry for it.
    Here,
    /// On another node.
    Peer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Holder<T> {
    pub(crate) stamp: Stamp,
    pub(crate) endpoint: EndpointId,
    pub(crate) origin: Origin,
    pub(crate) vtep: IpAddr,
    pub(crate) replaces: Option<Stamp>,
    pub(crate) target: T,
}

impl<T> Holder<T> {
    fn rank(&self) -> (Stamp, EndpointId, Origin) {
        (self.stamp, self.endpoint, self.origin)
    }

    fn claimant(&self) -> Claimant {
        Claimant { stamp: self.stamp, endpoint: self.endpoint, vtep: self.vtep }
    }
}

/// All endpoints that use one address or MAC. The usual case of a single endpoint needs no heap
/// allocation.
#[derive(Debug)]
pub(crate) struct Holders<T> {
    winner: Holder<T>,
    others: Vec<Holder<T>>,
}

impl<T> Holders<T> {
    /// The endpoint that gets the traffic for the address or MAC, if that endpoint is on another
    /// node and therefore needs an FDB or neighbour entry.
    pub(crate) fn remote(&self) -> Option<&Holder<T>> {
        match self.winner.origin {
            Origin::Peer => Some(&self.winner),
            Origin::Here => None,
        }
    }

    /// The winning claim.
    pub(crate) fn winner(&self) -> &Holder<T> {
        &self.winner
    }

    pub(crate) fn enter<K: Ord>(entry: Entry<'_, K, Self>, claim: Holder<T>) {
        match entry {
            Entry::Vacant(place) => {
                place.insert(Self { winner: claim, others: Vec::new() });
            }
            Entry::Occupied(place) => {
                let holders = place.into_mut();
                holders.others.push(claim);
                holders.elect();
            }
        }
    }

    pub(crate) fn withdraw<K: Ord>(
        entry: Entry<'_, K, Self>,
        endpoint: EndpointId,
        origin: Origin,
    ) {
        let Entry::Occupied(mut place) = entry else { return };
        let holders = place.get_mut();
        let is_it = |claim: &Holder<T>| claim.endpoint == endpoint && claim.origin == origin;
        if !is_it(&holders.winner) {
            holders.others.retain(|claim| !is_it(claim));
        } else if let Some(next) = holders.others.pop() {
            holders.winner = next;
        } else {
            place.remove();
            return;
        }
        holders.elect();
    }

    pub(crate) fn conflict(&self, network: NetworkId, subject: Subject) -> Option<Conflict> {
        if self.others.is_empty() {
            return None;
        }
        let mut losers: Vec<Claimant> = self.others.iter().map(Holder::claimant).collect();
        losers.sort_unstable();
        Some(Conflict { network, subject, winner: self.winner.claimant(), losers })
    }

    /// Selects the endpoint that gets the traffic: the earliest allocation that has not been
    /// superseded. Such an endpoint always exists, because only a later allocation can supersede
    /// another, so the latest is never superseded.
    fn elect(&mut self) {
        let replaced: Vec<(Stamp, Stamp)> =
            self.claims().filter_map(|c| c.replaces.map(|old| (old, c.stamp))).collect();
        let stands =
            |claim: &Holder<T>| !replaced.iter().any(|r| r.0 == claim.stamp && r.1 > claim.stamp);
        let best = self.claims().filter(|c| stands(c)).min_by_key(|c| c.rank()).map(Holder::rank);
        let at = self.others.iter().position(|c| Some(c.rank()) == best);
        if let Some(other) = at.and_then(|at| self.others.get_mut(at)) {
            std::mem::swap(&mut self.winner, other);
        }
    }

    fn claims(&self) -> impl Iterator<Item = &Holder<T>> {
        std::iter::once(&self.winner).chain(&self.others)
    }
}

/// Returns the endpoint that gets the traffic if all of these claim one address or MAC.
pub fn conflict_winner(claims: &[(EndpointId, PeerRecord)]) -> Option<EndpointId> {
    let mut all = claims.iter().map(|&(endpoint, PeerRecord { stamp, vtep, replaces, .. })| {
        Holder { stamp, endpoint, origin: Origin::Peer, vtep, replaces, target: () }
    });
    let mut holders = Holders { winner: all.next()?, others: all.collect() };
    holders.elect();
    Some(holders.winner.endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_api::NodeId;
    use weft_collections::SortedMap;

    fn claim(lamport: u64, endpoint: u8, replaces: Option<u64>) -> Holder<()> {
        let stamp = |lamport| Stamp { lamport, node: NodeId::default() };
        Holder {
            stamp: stamp(lamport),
            endpoint: EndpointId::from_bytes([endpoint; 16]),
            origin: Origin::Peer,
            vtep: "192.0.2.1".parse().unwrap(),
            replaces: replaces.map(stamp),
            target: (),
        }
    }

    /// Adds conflicting endpoints one by one, then removes them in the same order. Returns the
    /// Lamport time of the winning endpoint's allocation after each step.
    fn winners(claims: &[Holder<()>]) -> Vec<u64> {
        let mut map = SortedMap::new();
        let mut seen = Vec::new();
        for claim in claims {
            Holders::enter(map.entry(()), *claim);
            seen.push(map[&()].winner.stamp.lamport);
        }
        for claim in claims {
            Holders::withdraw(map.entry(()), claim.endpoint, claim.origin);
            seen.extend(map.get(&()).map(|c| c.winner.stamp.lamport));
        }
        seen
    }

    #[test]
    fn lowest_stamp_wins_in_any_order() {
        let (a, b, c) = (claim(1, 1, None), claim(2, 2, None), claim(3, 3, None));
        assert_eq!(winners(&[c, b, a]), [3, 2, 1, 1, 1]);
        assert_eq!(winners(&[a, b, c]), [1, 1, 1, 2, 3]);
    }

    #[test]
    fn replaced_claim_loses_while_successor_exists() {
        let (old, new) = (claim(1, 1, None), claim(5, 2, Some(1)));
        assert_eq!(winners(&[old, new]), [1, 5, 5]);
        assert_eq!(winners(&[new, old]), [5, 5, 1]);
    }

    #[test]
    fn earlier_claim_cannot_replace_later_claim() {
        let (a, b) = (claim(1, 1, Some(5)), claim(5, 2, Some(1)));
        assert_eq!(winners(&[a, b]), [1, 5, 5]);
        let alone = claim(4, 4, Some(4));
        assert_eq!(winners(&[alone]), [4]);
    }

    #[test]
    fn endpoint_id_breaks_stamp_ties() {
        let (a, b) = (claim(1, 9, None), claim(1, 2, None));
        let mut map = SortedMap::new();
        Holders::enter(map.entry(()), a);
        Holders::enter(map.entry(()), b);
        assert_eq!(map[&()].winner.endpoint, b.endpoint);
    }
}
