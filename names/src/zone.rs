//! The DNS records of all containers known to this node, indexed by name and by address.

mod projects;
pub(crate) mod swarm;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::ranking::{BackendState, Ranking};
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};

use crate::search::{Identities, Search};
use crate::view::View;

/// The prefix that makes a service's name resolve to its containers' addresses instead of its
/// virtual IP, as in Docker Swarm.
pub const TASKS: &str = "tasks.";

/// A container's names and addresses in one network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContainerRecord {
    /// The container's DNS names. The first is the display name.
    pub names: Vec<String>,
    /// The container's addresses in the network.
    pub addresses: Vec<IpAddr>,
    /// The virtual IPs of the services for which the container is a backend.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub serves: Vec<IpAddr>,
}

/// What the agent knows about a container's faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerStatus {
    /// The container's node.
    pub node: NodeId,
    /// The input of the [`Ranking`].
    pub state: BackendState,
    /// Existing UDP flows stay with the container even if it receives no new ones.
    pub keeps_udp_flows: bool,
    /// The container's host is lost, so its connections must be reset.
    pub is_gone: bool,
}

/// Which of the containers with one name a DNS response lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Those that receive new connections.
    Connecting,
    /// Also the unchecked ones, because clustered programs find their peers by `tasks.NAME`.
    Discovery,
}

impl Purpose {
    fn of(name: &str) -> Self {
        if name.starts_with(TASKS) { Self::Discovery } else { Self::Connecting }
    }
}

/// A network that a DNS client is attached to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InNetwork {
    /// The network's id.
    pub network: NetworkId,
    /// The network's name, which can be the suffix in `NAME.NETWORK`.
    pub name: String,
}

impl InNetwork {
    /// Returns the container names that a lower-case query name can refer to in this network: the
    /// query name itself and, if it ends in `.NETWORK`, the part before that suffix (`web` for
    /// `web.blue`).
    pub fn candidates<'n>(&self, name: &'n str) -> impl Iterator<Item = &'n str> + use<'n> {
        let before = name.strip_suffix(&self.name.to_ascii_lowercase());
        [Some(name), before.and_then(|before| before.strip_suffix('.'))].into_iter().flatten()
    }
}

/// DNS records by network. One network's names are not visible in another.
#[derive(Debug, Default)]
pub struct Zone {
    networks: SortedMap<NetworkId, Names>,
    /// Incremented whenever the set of backend containers of a service's virtual IP may have
    /// changed.
    revision: u64,
    /// The virtual IPs of services, by network and lower-case name.
    services: SortedMap<(NetworkId, String), Vec<IpAddr>>,
    pub(crate) swarm: swarm::Swarm,
    pub(crate) projects: projects::Projects,
    /// See [`Update::WithheldNames`](crate::Update::WithheldNames).
    pub(crate) withheld: SortedMap<(NetworkId, String), Vec<crate::Project>>,
}

/// A service, whose name resolves to its virtual IPs instead of its containers' addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// The network.
    pub network: NetworkId,
    /// The service's name.
    pub name: String,
    /// The service's virtual IPs.
    pub addresses: Vec<IpAddr>,
}

/// The containers that match a DNS name in one network.
pub(crate) struct Selection {
    pub(crate) endpoints: SortedSet<EndpointId>,
    /// The selected containers' addresses, or the virtual IPs if the name is a service's.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

#[derive(Debug, Default)]
struct Names {
    entries: SortedMap<EndpointId, Entry>,
    /// The endpoints that have each name. The names are in lower case.
    by_name: SortedMap<String, SortedSet<EndpointId>>,
    by_address: SortedMap<IpAddr, SortedSet<EndpointId>>,
    by_virtual: SortedMap<IpAddr, SortedSet<EndpointId>>,
}

#[derive(Debug)]
struct Entry {
    record: ContainerRecord,
    /// The agent on the container's host is unreachable.
    is_unreachable: bool,
    /// `None` until the agent has sent it.
    status: Option<ContainerStatus>,
    /// Whether the record is left over from before the current full synchronisation, and the agent
    /// has not sent the record again yet.
    is_unconfirmed: bool,
}

impl Entry {
    /// Returns the entry's node and state as a backend.
    fn backend(&self) -> (NodeId, BackendState) {
        let implied =
            if self.is_unreachable { BackendState::Offline } else { BackendState::Healthy };
        self.status.map_or((NodeId::default(), implied), |status| (status.node, status.state))
    }
}

/// Returns a test for whether a DNS response lists one of these entries. An unconfirmed entry is
/// listed only if no confirmed one works.
fn selector(entries: &[&Entry], purpose: Purpose) -> impl Fn(&Entry) -> bool + use<> {
    let has_confirmed =
        entries.iter().any(|it| !it.is_unconfirmed && it.backend().1.probably_works());
    let counts = move |entry: &Entry| !(has_confirmed && entry.is_unconfirmed);
    let ranking = Ranking::of(&mut entries.iter().filter(|it| counts(it)).map(|it| it.backend()));
    move |entry| {
        let (_, state) = entry.backend();
        let is_peer = purpose == Purpose::Discovery && state.probably_works();
        counts(entry) && (ranking.selects(state) || is_peer)
    }
}

impl Zone {
    /// Adds or replaces a container's record.
    pub fn put(&mut self, network: NetworkId, endpoint: EndpointId, record: ContainerRecord) {
        if let Some(entry) = self.entry_mut(network, endpoint)
            && entry.record == record
        {
            entry.is_unconfirmed = false;
            return self.set_unreachable(network, endpoint, false);
        }
        let status = self.entry_mut(network, endpoint).and_then(|entry| entry.status);
        self.remove(network, endpoint);
        let names = self.networks.entry(network).or_default();
        self.revision += u64::from(names.changes_backends(&record));
        for address in &record.serves {
            names.by_virtual.entry(*address).or_default().insert(endpoint);
        }
        for name in &record.names {
            names.by_name.entry(name.to_ascii_lowercase()).or_default().insert(endpoint);
        }
        for address in &record.addresses {
            names.by_address.entry(*address).or_default().insert(endpoint);
        }
        let entry = Entry { record, is_unreachable: false, status, is_unconfirmed: false };
        names.entries.insert(endpoint, entry);
    }

    /// Removes a container's record.
    pub fn remove(&mut self, network: NetworkId, endpoint: EndpointId) {
        let Some(names) = self.networks.get_mut(&network) else { return };
        let Some(Entry { record, .. }) = names.entries.remove(&endpoint) else { return };
        self.revision += u64::from(names.changes_backends(&record));
        for name in record.names {
            remove_from_index(&mut names.by_name, &name.to_ascii_lowercase(), endpoint);
        }
        for address in record.addresses {
            remove_from_index(&mut names.by_address, &address, endpoint);
        }
        for address in record.serves {
            remove_from_index(&mut names.by_virtual, &address, endpoint);
        }
        if names.entries.is_empty() {
            self.networks.remove(&network);
        }
    }

    /// Sets whether the Weft agent on a container's host is unreachable. The container may keep
    /// running while that agent is down, so the container stays in DNS answers, unless a container
    /// on a reachable host has the same name.
    pub fn set_unreachable(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        is_unreachable: bool,
    ) {
        let Some(entry) = self.entry_mut(network, endpoint) else { return };
        let changes_backends =
            entry.is_unreachable != is_unreachable && !entry.record.serves.is_empty();
        entry.is_unreachable = is_unreachable;
        self.revision += u64::from(changes_backends);
    }

    pub(crate) fn set_status(&mut self, network: NetworkId, id: EndpointId, new: ContainerStatus) {
        let Some(entry) = self.entry_mut(network, id) else { return };
        let has_changed = entry.status.replace(new) != Some(new);
        let changes_backends = has_changed && !entry.record.serves.is_empty();
        self.revision += u64::from(changes_backends);
    }

    fn entry_mut(&mut self, network: NetworkId, endpoint: EndpointId) -> Option<&mut Entry> {
        self.networks.get_mut(&network)?.entries.get_mut(&endpoint)
    }

    /// Starts a full synchronisation by marking all records as unconfirmed.
    ///
    /// [`Zone::end_sync`] removes the records that are not added again. Until then, an unconfirmed
    /// record still resolves, unless a confirmed record has the same name.
    pub fn begin_sync(&mut self) {
        for entry in self.networks.values_mut().flat_map(|names| names.entries.values_mut()) {
            entry.is_unconfirmed = true;
        }
    }

    /// Removes the unconfirmed records.
    pub fn end_sync(&mut self) {
        let old = |(network, names): (&NetworkId, &Names)| {
            let old = names.entries.iter().filter(|(_, entry)| entry.is_unconfirmed);
            old.map(|(endpoint, _)| (*network, *endpoint)).collect::<Vec<_>>()
        };
        let old: Vec<_> = self.networks.iter().flat_map(old).collect();
        old.into_iter().for_each(|(network, endpoint)| self.remove(network, endpoint));
        self.swarm.readiness.retain(|(network, endpoint), _| {
            self.networks.get(network).is_some_and(|names| names.entries.contains_key(endpoint))
        });
        self.drop_unused_members();
    }

    pub(crate) fn statuses(
        &self,
    ) -> impl Iterator<Item = (NetworkId, EndpointId, ContainerStatus)> {
        self.networks.iter().flat_map(|(network, names)| {
            names.entries.iter().filter_map(|(id, entry)| Some((*network, *id, entry.status?)))
        })
    }

    /// All containers, each with a flag that is set if its agent is unreachable.
    pub fn all(&self) -> impl Iterator<Item = (NetworkId, EndpointId, &ContainerRecord, bool)> {
        self.networks.iter().flat_map(|(network, names)| {
            let entries = names.entries.iter();
            entries
                .map(|(endpoint, entry)| (*network, *endpoint, &entry.record, entry.is_unreachable))
        })
    }

    /// The addresses of all containers in these networks that match a name such as `web` or
    /// `web.blue`. `None` if no container matches.
    pub fn addresses(&self, of: &[InNetwork], name: &str) -> Option<BTreeSet<IpAddr>> {
        let name = name.to_ascii_lowercase();
        let found = of.iter().flat_map(|one| {
            one.candidates(&name).flat_map(|candidate| self.with_name(one.network, candidate))
        });
        let found: Vec<&Entry> = found.collect();
        if found.is_empty() {
            return None;
        }
        let is_listed = selector(&found, Purpose::of(&name));
        let there = found.iter().filter(|entry| is_listed(entry));
        Some(there.flat_map(|entry| entry.record.addresses.iter().copied()).collect())
    }

    /// Lists the containers that a lower-case name leads to for a client outside all projects.
    fn with_name(&self, network: NetworkId, name: &str) -> Vec<&Entry> {
        let Some(names) = self.networks.get(&network) else { return Vec::new() };
        let choice = self.has_project_names(network, name).then(|| self.choose(network, name));
        let mut holders = names.holders(name);
        holders.retain(|id| {
            choice.as_ref().is_none_or(|it| it.admits(self.projects.of(network, *id)))
        });
        holders.iter().map(|id| &names.entries[id]).collect()
    }

    /// Whether the rules for projects apply to a lower-case name in a network.
    pub(crate) fn has_project_names(&self, network: NetworkId, name: &str) -> bool {
        self.projects.covers(network)
            && !self.is_network_service(network, name.strip_prefix(TASKS).unwrap_or(name))
    }

    /// Replaces all services.
    pub fn set_services(&mut self, all: Vec<ServiceRecord>) {
        let all = all.into_iter();
        self.services =
            all.map(|one| ((one.network, one.name.to_ascii_lowercase()), one.addresses)).collect();
    }

    pub(crate) fn set_service(
        &mut self,
        ServiceRecord { network, name, addresses }: ServiceRecord,
    ) {
        let key = (network, name.to_ascii_lowercase());
        self.services.remove(&key);
        if !addresses.is_empty() {
            self.services.insert(key, addresses);
        }
    }

    /// All services.
    pub fn services(&self) -> impl Iterator<Item = ServiceRecord> {
        self.services.iter().map(|((network, name), addresses)| ServiceRecord {
            network: *network,
            name: name.clone(),
            addresses: addresses.clone(),
        })
    }

    /// Resolves a container's query in the first of these networks that has the name. A service
    /// resolves to its virtual IPs, and `tasks.SERVICE` to its containers.
    pub fn resolve(&self, of: &[InNetwork], name: &str) -> Option<BTreeSet<IpAddr>> {
        let (view, identities) = (&View::implied(&[], of), &Identities::default());
        let search = Search { view, zone: self, identities, engine_sets: &SortedMap::new() };
        search.find(name)?.addresses
    }

    /// Looks up a lower-case name in one network.
    pub(crate) fn select(&self, network: NetworkId, name: &str) -> Option<Selection> {
        let names = self.networks.get(&network)?;
        let service = |name: &str| self.services.get(&(network, name.to_owned()));
        let addresses = service(name).into_iter().flatten().copied();
        let addresses: BTreeSet<IpAddr> =
            addresses.filter(|address| names.by_virtual.contains_key(address)).collect();
        if !addresses.is_empty() {
            let backends = addresses.iter().flat_map(|address| &names.by_virtual[address]);
            let endpoints = names.listed(backends, Purpose::Connecting);
            return Some(Selection { endpoints, addresses });
        }
        let purpose = Purpose::of(name);
        let name = name.strip_prefix(TASKS).filter(|of| service(of).is_some()).unwrap_or(name);
        self.swarm.select(network, names, (name, purpose), (&names.holders(name), &|_| true))
    }

    /// The virtual IPs of the service with a lower-case name, whether or not it has backends.
    pub(crate) fn virtual_ips(&self, network: NetworkId, name: &str) -> Option<BTreeSet<IpAddr>> {
        Some(self.services.get(&(network, name.to_owned()))?.iter().copied().collect())
    }

    pub(crate) fn networks_with_backends(&self) -> impl Iterator<Item = NetworkId> {
        self.networks.iter().filter(|(_, names)| !names.by_virtual.is_empty()).map(|(id, _)| *id)
    }

    /// Lists a network's backends of all ranks.
    pub(crate) fn all_backends(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (&ContainerRecord, Option<ContainerStatus>)> {
        let all = self.networks.get(&network).into_iter().flat_map(|it| it.entries.values());
        all.filter(|it| !it.record.serves.is_empty()).map(|it| (&it.record, it.status))
    }

    /// Whether a container has this address, on a host that is not lost.
    pub(crate) fn has_container_at(&self, network: NetworkId, address: IpAddr) -> bool {
        self.networks.get(&network).is_some_and(|names| {
            let holders = names.by_address.get(&address).into_iter().flatten();
            let mut holders = holders.filter_map(|id| names.entries.get(id));
            holders.any(|entry| entry.status.is_none_or(|status| !status.is_gone))
        })
    }

    pub(crate) fn get(&self, network: NetworkId, endpoint: EndpointId) -> Option<&ContainerRecord> {
        Some(&self.networks.get(&network)?.entries.get(&endpoint)?.record)
    }

    /// Maps each service virtual IP in these networks to the addresses of the backends that
    /// receive new connections. Backends on unreachable hosts are omitted, unless no backend is
    /// reachable. A virtual IP is omitted if a container has that address as its own.
    pub fn backends(&self, of: &[InNetwork]) -> BTreeMap<IpAddr, BTreeSet<IpAddr>> {
        let networks = of.iter().filter_map(|one| self.networks.get(&one.network));
        let services = networks.flat_map(|names| {
            let is_virtual = |address: &IpAddr| !names.by_address.contains_key(address);
            let all = names.by_virtual.iter().filter(move |(address, _)| is_virtual(address));
            all.map(|(address, endpoints)| {
                let all = endpoints.iter().filter_map(|endpoint| names.entries.get(endpoint));
                let all: Vec<&Entry> = all.collect();
                let ranking = Ranking::of(&mut all.iter().map(|entry| entry.backend()));
                let there = all.into_iter().filter(|entry| ranking.selects(entry.backend().1));
                (*address, there.flat_map(|entry| entry.record.addresses.clone()).collect())
            })
        });
        services.collect()
    }

    /// A counter that changes whenever the backends of virtual IPs, as returned by
    /// [`Zone::backends`], may have changed.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// The reverse lookup of an address, as `NAME.NETWORK`.
    pub fn name(&self, of: &[InNetwork], address: IpAddr) -> Option<String> {
        of.iter().find_map(|one| {
            let names = self.networks.get(&one.network)?;
            let mut holders = names.by_address.get(&address)?.iter();
            let endpoint = holders.find(|id| !self.swarm.hides(one.network, **id))?;
            let name = names.entries.get(endpoint)?.record.names.first()?;
            Some(format!("{name}.{}", one.name))
        })
    }
}

impl Names {
    /// Whether adding or removing this record changes the backends of a virtual IP.
    fn changes_backends(&self, record: &ContainerRecord) -> bool {
        let was_virtual = |address: &IpAddr| self.by_virtual.contains_key(address);
        !record.serves.is_empty() || record.addresses.iter().any(was_virtual)
    }

    /// Selects the endpoints that a DNS response lists. It lists at least one of them.
    fn listed<'e>(
        &self,
        all: impl Iterator<Item = &'e EndpointId>,
        purpose: Purpose,
    ) -> SortedSet<EndpointId> {
        let all: Vec<_> = all.filter_map(|id| Some((*id, self.entries.get(id)?))).collect();
        let is_listed = selector(&Vec::from_iter(all.iter().map(|(_, entry)| *entry)), purpose);
        all.into_iter().filter(|(_, entry)| is_listed(entry)).map(|(id, _)| id).collect()
    }

    fn addresses(&self, endpoints: &SortedSet<EndpointId>) -> BTreeSet<IpAddr> {
        endpoints.iter().flat_map(|id| &self.entries[id].record.addresses).copied().collect()
    }

    /// Lists the endpoints that have a lower-case name.
    fn holders(&self, name: &str) -> Vec<EndpointId> {
        self.by_name.get(name).into_iter().flatten().copied().collect()
    }
}

pub(crate) fn remove_from_index<K: Ord, E: Ord>(
    index: &mut SortedMap<K, SortedSet<E>>,
    key: &K,
    endpoint: E,
) {
    if let Some(all) = index.get_mut(key) {
        all.remove(&endpoint);
        if all.is_empty() {
            index.remove(key);
        }
    }
}
