//! Uses only one of the containers that have the same address on different nodes.
//!
//! That happens if a node was removed behind a partition (ADR 54). The container whose node owns
//! the address wins. The others get no forwarding entry, name or policy identity on this host, so
//! it does not matter how long their nodes take to detach them. The containers of replaced nodes
//! are excluded in the same way. A replaced Swarm task loses only its forwarding entry.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_networkdb::{Cause, Change, Entry, SWARM_NETWORK_OPTION, TableEvent};
use weft_planner::{PEER_TABLE, PeerRecord, conflict_winner};

use super::{Container, Network};
use crate::{Effect, Node};

#[derive(Debug, Default)]
pub(super) struct Duplicates {
    /// The records that are kept out of the catalog.
    pub(super) excluded: SortedMap<NetworkId, Vec<(EndpointId, Container)>>,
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

impl Node {
    /// Call this after each input, before the catalog or the effects are read.
    pub(crate) fn resolve_duplicates(&mut self, have_owners_changed: bool) {
        if have_owners_changed {
            for network in Vec::from_iter(self.tracker.duplicates.excluded.keys().copied()) {
                self.tracker.reinstate(&self.db, network);
            }
        }
        for network in self.tracker.replaced_tasks.update(&mut self.tracker.catalog) {
            self.tracker.reinstate(&self.db, network);
            self.tracker.duplicates.check_later(network, &[]);
        }
        for (network, addresses) in std::mem::take(&mut self.tracker.duplicates.unchecked) {
            let losers = self.find_losers(network, &addresses);
            let mut withheld = losers.clone();
            let known = self.catalog().network(network);
            let replaced =
                known.containers().filter(|(_, it)| it.is_replaced && it.node != self.id);
            withheld.extend(replaced.map(|(id, _)| id));
            let before = self.tracker.duplicates.withheld.remove(&network).unwrap_or_default();
            for &id in withheld.difference(&before) {
                self.emit_forwarding_event(network, id, Change::Delete);
            }
            for &id in before.difference(&withheld) {
                self.emit_forwarding_event(network, id, Change::Create);
            }
            if !withheld.is_empty() {
                self.exclude(network, &losers, withheld);
            }
        }
    }

    fn find_losers(&self, network: NetworkId, among: &BTreeSet<IpAddr>) -> BTreeSet<EndpointId> {
        let known = self.catalog().network(network);
        let (replaced, others): (Vec<_>, Vec<_>) =
            known.containers().partition(|(_, one)| self.tracker.replaced.contains(one.node));
        let mut losers: BTreeSet<EndpointId> = replaced.into_iter().map(|(id, _)| id).collect();
        // A Swarm's leader assigns its addresses to tasks on any node, and may fail before the
        // record of such an allocation has reached this node.
        let has_owners = self.db.definition(network).is_some_and(|one| {
            one.ipam == crate::IPAM && !one.options.contains_key(SWARM_NETWORK_OPTION)
        });
        if !has_owners || !self.voting.is_enabled() {
            return losers;
        }
        let mut holders: SortedMap<IpAddr, Vec<(EndpointId, NodeId)>> = SortedMap::new();
        for (id, container) in others {
            for address in container.addresses.iter().filter(|one| among.contains(one)) {
                holders.entry(*address).or_default().push((id, container.node));
            }
        }
        holders.retain(|_, all| all.iter().any(|(_, node)| *node != all[0].1));
        for (address, all) in holders {
            // A Swarm can also use a network that it did not create.
            let space = self.space_of(network, address);
            if let Some(space) = space.filter(|one| self.ipam.allocation(*one, address).is_none()) {
                let owner = self.ipam.owner(space, address);
                losers.extend(all.iter().filter(|(_, node)| Some(*node) != owner).map(|one| one.0));
            }
        }
        losers
    }

    fn emit_forwarding_event(&mut self, network: NetworkId, id: EndpointId, change: Change) {
        let container = self.catalog().container(network, id).filter(|one| one.node != self.id);
        let Some(entry) = container.and_then(|one| one.forwarding_entry(network, id)) else {
            return;
        };
        let Entry { table, key, value, owner, .. } = entry;
        let (cause, prev) = (Cause::Superseded, (change == Change::Delete).then(|| value.clone()));
        let event = TableEvent { network, table, key, change, cause, owner, value, prev };
        self.outputs.push_back(Effect::Table(event));
    }

    fn exclude(
        &mut self,
        network: NetworkId,
        losers: &BTreeSet<EndpointId>,
        withheld: BTreeSet<EndpointId>,
    ) {
        let (catalog, duplicates) = (&mut self.tracker.catalog, &mut self.tracker.duplicates);
        for &id in losers {
            let record = catalog.container(network, id).cloned();
            duplicates.excluded.entry(network).or_default().extend(record.map(|one| (id, one)));
            catalog.set(network, id, None);
        }
        duplicates.withheld.insert(network, withheld);
        self.outputs.retain(|effect| {
            !matches!(effect, Effect::Table(event) if event.change != Change::Delete
                && duplicates.withholds(event.network, &event.table, &event.key))
        });
    }
}
