//! Uses only one of the containers that have the same address on different nodes.
//!
//! That happens if a node was removed behind a partition (ADR 54). The container whose node owns
//! the address wins. The others get no forwarding entry, name or policy identity on this host, so
//! it does not matter how long their nodes take to detach them. The containers of replaced nodes
//! are excluded in the same way. A replaced Swarm task loses only its forwarding entry.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{Shared, SortedMap};
use weft_ipam::{Ipam, Space};
use weft_networkdb::{Cause, Change, Entry, NetworkDb, SWARM_NETWORK_OPTION, TableEvent};
use weft_planner::{PEER_TABLE, PeerRecord, conflict_winner};

use super::{Container, Network, Tracker};

#[derive(Debug, Clone, Default)]
pub(super) struct Duplicates {
    /// The records that are kept out of the catalog.
    pub(super) excluded: Shared<SortedMap<NetworkId, Vec<(EndpointId, Container)>>>,
    /// The endpoints whose forwarding entries the network driver does not have.
    withheld: SortedMap<NetworkId, BTreeSet<EndpointId>>,
    unchecked: SortedMap<NetworkId, BTreeSet<IpAddr>>,
}

impl Duplicates {
    pub(super) fn check_later(&mut self, network: NetworkId, addresses: &[IpAddr]) {
        self.unchecked.entry(network).or_default().extend(addresses);
    }

    pub(super) fn withholds(&self, network: NetworkId, table: &str, key: &str) -> bool {
        let withheld = self.withheld.get(&network).filter(|_| table == PEER_TABLE);
        withheld.is_some_and(|all| key.parse::<EndpointId>().is_ok_and(|id| all.contains(&id)))
    }
}

impl Network {
    /// Returns the container to which the data path sends an address or MAC that all of these have.
    pub(crate) fn conflict_winner(&self, claimants: &[EndpointId]) -> Option<EndpointId> {
        let claims = claimants.iter().filter_map(|id| {
            Some((*id, PeerRecord::decode(self.record(*id)?.peer_record.as_deref()?).ok()?))
        });
        conflict_winner(&Vec::from_iter(claims))
    }

    /// Returns a network whose containers have only these forwarding entries.
    #[cfg(test)]
    pub(crate) fn of_peers(peers: &[(EndpointId, PeerRecord)]) -> Self {
        let containers = peers.iter().map(|(id, peer)| {
            (*id, Container { peer_record: Some(peer.encode()), ..Container::default() }.into())
        });
        Self { containers: containers.collect(), ..Self::default() }
    }
}

impl Tracker {
    /// Call this after each input, before the catalog is read. `ipam` is `None` without the quorum,
    /// because its ownership then decides nothing. Returns the changes to the forwarding entries.
    pub(crate) fn resolve_duplicates(
        &mut self,
        (db, ipam): (&NetworkDb, Option<&Ipam>),
        own: NodeId,
        have_owners_changed: bool,
    ) -> Vec<TableEvent> {
        let mut events = Vec::new();
        if have_owners_changed {
            for network in Vec::from_iter(self.duplicates.excluded.keys().copied()) {
                self.reinstate(db, network);
            }
        }
        for network in self.replaced_tasks.update(&mut self.catalog) {
            self.reinstate(db, network);
            self.duplicates.check_later(network, &[]);
        }
        for (network, addresses) in std::mem::take(&mut self.duplicates.unchecked) {
            let losers = self.find_losers((db, ipam), network, &addresses);
            let mut withheld = losers.clone();
            let known = self.catalog.network(network);
            let replaced = known.containers().filter(|(_, it)| it.is_replaced && it.node != own);
            withheld.extend(replaced.map(|(id, _)| id));
            let before = self.duplicates.withheld.remove(&network).unwrap_or_default();
            for &id in withheld.difference(&before) {
                events.extend(self.forwarding_event(own, (network, id), Change::Delete));
            }
            for &id in before.difference(&withheld) {
                events.extend(self.forwarding_event(own, (network, id), Change::Create));
            }
            if !withheld.is_empty() {
                self.exclude(network, &losers, withheld);
            }
        }
        events
    }

    /// Whether the network driver must not receive an event.
    pub(crate) fn withholds(&self, event: &TableEvent) -> bool {
        event.change != Change::Delete
            && self.duplicates.withholds(event.network, &event.table, &event.key)
    }

    /// Whether [`Self::withholds`] can be true.
    pub(crate) fn withholds_any(&self) -> bool {
        !self.duplicates.withheld.is_empty()
    }

    fn find_losers(
        &self,
        (db, ipam): (&NetworkDb, Option<&Ipam>),
        network: NetworkId,
        among: &BTreeSet<IpAddr>,
    ) -> BTreeSet<EndpointId> {
        let known = self.catalog.network(network);
        let (replaced, others): (Vec<_>, Vec<_>) =
            known.containers().partition(|(_, one)| self.replaced.contains(one.node));
        let mut losers: BTreeSet<EndpointId> = replaced.into_iter().map(|(id, _)| id).collect();
        // A Swarm's leader assigns its addresses to tasks on any node, and may fail before the
        // record of such an allocation has reached this node.
        let has_owners = db.definition(network).is_some_and(|one| {
            one.ipam == crate::IPAM && !one.options.contains_key(SWARM_NETWORK_OPTION)
        });
        let Some(ipam) = ipam.filter(|_| has_owners) else { return losers };
        let mut holders: SortedMap<IpAddr, Vec<(EndpointId, NodeId)>> = SortedMap::new();
        for (id, container) in others {
            for address in container.addresses.iter().filter(|one| among.contains(one)) {
                holders.entry(*address).or_default().push((id, container.node));
            }
        }
        holders.retain(|_, all| all.iter().any(|(_, node)| *node != all[0].1));
        for (address, all) in holders {
            // A Swarm can also use a network that it did not create.
            let mut pools = db.definition(network).into_iter().flat_map(|it| &it.subnets);
            let subnet = pools.find(|subnet| subnet.pool.contains(address));
            let space = subnet.map(|subnet| Space::Subnet { network, pool: subnet.pool });
            if let Some(space) = space.filter(|one| ipam.allocation(*one, address).is_none()) {
                let owner = ipam.owner(space, address);
                losers.extend(all.iter().filter(|(_, node)| Some(*node) != owner).map(|one| one.0));
            }
        }
        losers
    }

    fn forwarding_event(
        &self,
        own: NodeId,
        (network, id): (NetworkId, EndpointId),
        change: Change,
    ) -> Option<TableEvent> {
        let container = self.catalog.container(network, id).filter(|one| one.node != own);
        let Entry { table, key, value, owner, .. } = container?.forwarding_entry(network, id)?;
        let (cause, prev) = (Cause::Superseded, (change == Change::Delete).then(|| value.clone()));
        Some(TableEvent { network, table, key, change, cause, owner, value, prev })
    }

    fn exclude(
        &mut self,
        network: NetworkId,
        losers: &BTreeSet<EndpointId>,
        withheld: BTreeSet<EndpointId>,
    ) {
        let (catalog, duplicates) = (&mut self.catalog, &mut self.duplicates);
        for &id in losers {
            let record = catalog.container(network, id).cloned();
            duplicates.excluded.entry(network).or_default().extend(record.map(|one| (id, one)));
            catalog.set(network, id, None);
        }
        duplicates.withheld.insert(network, withheld);
    }
}
