//! Gives a container engine's new endpoints the addresses of its earlier ones (ADR 80).
//!
//! Docker's bridge assigns the lowest free address, so it orders addresses by their first use. A
//! node receives its ranges in no particular order, and therefore records that order.

use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, Space, Write};
use weft_collections::SortedSet;

use crate::endpoints::{Call, Requester};
use crate::{Node, ReservationRequest};

/// The key prefix of a [`UsedAddress`]. Earlier releases ignore these records.
pub(crate) const KEY_PREFIX: &[u8] = b"used-address/";

/// An address that this node has assigned automatically to an engine's endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsedAddress {
    pub(crate) network: NetworkId,
    pub(crate) address: IpAddr,
    /// The position in the order of first use.
    rank: u64,
    /// The name of the last container, if the engine sent one.
    name: Option<String>,
}

/// The state of a request that may reuse an address.
#[derive(Debug)]
pub(crate) struct Reuse {
    pub(crate) name: Option<String>,
    /// The address that was requested from the allocator in place of any free one.
    pub(crate) address: Option<IpAddr>,
}

/// Like [`Node::book_address`], but an automatic assignment prefers the addresses that the engine
/// has released, even during their reuse delay. `name` is the container's name.
pub fn reserve(
    node: &mut Node,
    request: ReservationRequest,
    name: Option<String>,
    call: Call,
    now: Instant,
) {
    node.reserve(request, Some(Reuse { name, address: None }), call, now);
    node.settle(now);
}

/// Deletes the records of addresses that this node no longer owns, and adds those of endpoints that
/// an earlier release created.
pub fn reconcile(node: &mut Node) {
    let all = node.endpoints.used_addresses.keys().copied();
    let lost: Vec<_> = all.filter(|(network, ip)| !is_owned(node, *network, *ip)).collect();
    lost.into_iter().for_each(|(network, ip)| forget(node, network, ip));
    let mut missing = SortedSet::new();
    for endpoint in node.endpoints.all() {
        let Some(engine) = &endpoint.engine else { continue };
        let keys = endpoint.addresses().map(|address| (endpoint.network, address.ip()));
        missing.extend(keys.filter(|key @ (network, ip)| {
            !node.endpoints.used_addresses.contains_key(key)
                && !engine.named.contains(ip)
                && !engine.borrowed.contains(ip)
                && is_owned(node, *network, *ip)
        }));
    }
    missing.into_iter().for_each(|(network, ip)| record(node, network, ip, None));
}

/// Selects the unused address that `name` had last, or else the one that was used first.
pub(crate) fn select(
    node: &Node,
    network: NetworkId,
    range: IpNetwork,
    name: Option<&str>,
) -> Option<IpAddr> {
    let is_requested = |ip| {
        node.endpoints.asked.values().any(|requester| {
            matches!(requester, Requester::Engine(pending) if pending.reused_address() == Some(ip))
        })
    };
    let is_unused =
        |ip| node.space_of(network, ip).is_some_and(|space| node.ipam.purpose(space, ip).is_none());
    let candidates = of_network(node, network).filter(|used| {
        let ip = used.address;
        range.contains(ip) && is_unused(ip) && is_owned(node, network, ip) && !is_requested(ip)
    });
    let best = candidates.min_by_key(|it| (name.is_none() || it.name.as_deref() != name, it.rank));
    best.map(|used| used.address)
}

/// Records an automatic assignment. A name keeps only its latest address of each family.
pub(crate) fn record(node: &mut Node, network: NetworkId, address: IpAddr, name: Option<String>) {
    let namesake = of_network(node, network).find(|it| {
        let is_other = it.address != address && it.address.is_ipv4() == address.is_ipv4();
        is_other && name.is_some() && it.name == name
    });
    if let Some(namesake) = namesake.cloned() {
        store(node, UsedAddress { name: None, ..namesake });
    }
    let next = of_network(node, network).map(|used| used.rank + 1).max().unwrap_or(0);
    let rank = node.endpoints.used_addresses.get(&(network, address)).map_or(next, |it| it.rank);
    store(node, UsedAddress { network, address, rank, name });
}

/// Subjects an address to the reuse delay again.
pub(crate) fn forget(node: &mut Node, network: NetworkId, address: IpAddr) {
    if node.endpoints.used_addresses.remove(&(network, address)).is_some() {
        node.persist(write(network, address, None));
    }
}

fn store(node: &mut Node, used: UsedAddress) {
    let key = (used.network, used.address);
    if node.endpoints.used_addresses.get(&key) != Some(&used) {
        let value = serde_json::to_vec(&used).expect("the record has no maps");
        node.persist(write(used.network, used.address, Some(value)));
        node.endpoints.used_addresses.insert(key, used);
    }
}

fn write(network: NetworkId, address: IpAddr, value: Option<Vec<u8>>) -> Write {
    let key = [KEY_PREFIX, &network.as_bytes()[..], address.to_string().as_bytes()].concat();
    Write { space: Space::Controller, key, value }
}

fn of_network(node: &Node, network: NetworkId) -> impl Iterator<Item = &UsedAddress> {
    node.endpoints.used_addresses.values().filter(move |used| used.network == network)
}

fn is_owned(node: &Node, network: NetworkId, address: IpAddr) -> bool {
    let space = node.space_of(network, address);
    space.and_then(|space| node.ipam.owner(space, address)) == Some(node.id)
}
