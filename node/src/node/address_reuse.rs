//! Gives a container engine's new endpoints the addresses of its earlier ones (ADR 80).
//!
//! Docker's bridge assigns the lowest free address, so it orders addresses by their first use. A
//! node receives its ranges in no particular order, and therefore records that order.

use std::net::IpAddr;
use std::time::Instant;

use weft_api::{NetworkId, Space, Write};
use weft_ipam::{Granted, Purpose};

use super::in_flight::Requester;
use crate::endpoints::{Call, USED_ADDRESSES, UsedAddresses};
use crate::{Node, ReservationRequest};

/// The state of a request that may reuse an address.
#[derive(Debug)]
pub(crate) struct Reuse {
    pub(crate) name: Option<String>,
    /// The address that was requested from the allocator in place of any free one.
    pub(crate) address: Option<IpAddr>,
}

impl Node {
    /// Like [`Node::book_address`], but an automatic assignment prefers the addresses that the
    /// engine has released, even during their reuse delay. `name` is the container's name.
    pub fn reserve_reusing(
        &mut self,
        request: ReservationRequest,
        name: Option<String>,
        call: Call,
        now: Instant,
    ) {
        self.reserve(request, Some(Reuse { name, address: None }), call, now);
        self.settle(now);
    }

    /// Forgets the used addresses that this node no longer owns, as in a deleted network.
    pub(super) fn prune_used_addresses(&mut self) {
        for network in Vec::from_iter(self.state.endpoints.used_addresses.keys().copied()) {
            edit(self, network, |_| ());
        }
    }
}

/// Selects the unused address that `name` had last, or else the one that was used first.
pub(crate) fn select(node: &Node, of: &ReservationRequest, name: Option<&str>) -> Option<IpAddr> {
    let (network, range) = (of.network, of.within.unwrap_or(of.pool));
    let is_requested = |ip| {
        node.in_flight.asked.values().any(|requester| {
            let Requester::Engine(pending) = requester else { return false };
            pending.reuse.as_ref().is_some_and(|reuse| reuse.address == Some(ip))
        })
    };
    let all = node.state.endpoints.used_addresses.get(&network)?.iter();
    let unused = all.filter(|&&(ip, _)| {
        let purpose = node.space_of(network, ip).and_then(|space| node.ipam.purpose(space, ip));
        range.contains(ip) && purpose.is_none() && is_owned(node, network, ip) && !is_requested(ip)
    });
    unused.min_by_key(|(_, last)| name.is_none() || last.as_deref() != name).map(|(ip, _)| *ip)
}

/// Records an automatic assignment. A name keeps only its latest address of each family.
pub(crate) fn record(node: &mut Node, network: NetworkId, address: IpAddr, name: Option<String>) {
    edit(node, network, |all| {
        for (ip, last) in all.iter_mut() {
            last.take_if(|last| ip.is_ipv4() == address.is_ipv4() && Some(&*last) == name.as_ref());
        }
        match all.iter_mut().find(|(ip, _)| *ip == address) {
            Some((_, last)) => *last = name,
            None => all.push((address, name)),
        }
    });
}

/// Subjects an address to the reuse delay again.
pub(crate) fn forget(node: &mut Node, network: NetworkId, address: IpAddr) {
    edit(node, network, |all| all.retain(|(ip, _)| *ip != address));
}

/// Forgets an address that the allocator has granted to a requester other than an engine.
pub(crate) fn forget_granted(node: &mut Node, result: &Result<Granted, weft_ipam::Error>) {
    let Ok(Granted::Address(address)) = result else { return };
    let (address, networks) = (address.ip(), node.state.endpoints.used_addresses.keys().copied());
    for network in Vec::from_iter(networks) {
        // Networks can have the same subnet, and an engine may use the address in another one.
        let purpose = node.space_of(network, address).and_then(|it| node.ipam.purpose(it, address));
        let is_of_engine = |id| {
            node.state.endpoints.get(id).is_some_and(|endpoint| endpoint.engine.is_some())
                || node.state.endpoints.bookings().any(|reservation| reservation.endpoint == id)
        };
        if purpose.is_some_and(|it| !matches!(it, Purpose::Endpoint(id) if is_of_engine(id))) {
            forget(node, network, address);
        }
    }
}

/// Changes and stores a network's addresses, without those that this node no longer owns.
fn edit(node: &mut Node, network: NetworkId, change: impl FnOnce(&mut UsedAddresses)) {
    let before = node.state.endpoints.used_addresses.remove(&network).unwrap_or_default();
    let mut all = before.clone();
    change(&mut all);
    all.retain(|(ip, _)| is_owned(node, network, *ip));
    if all != before {
        let key = [USED_ADDRESSES, &network.as_bytes()[..]].concat();
        let value = serde_json::to_vec(&(network, &all)).expect("the record has no maps");
        let value = (!all.is_empty()).then_some(value);
        node.persist(Write { space: Space::Controller, key, value });
    }
    if !all.is_empty() {
        node.state.endpoints.used_addresses.insert(network, all);
    }
}

fn is_owned(node: &Node, network: NetworkId, address: IpAddr) -> bool {
    let space = node.space_of(network, address);
    space.and_then(|space| node.ipam.owner(space, address)) == Some(node.id)
}
