//! The DNS records of all containers known to this node, indexed by name and by address.

pub(crate) mod swarm;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};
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
    /// The tunnel to the container's host does not answer probes.
    is_avoided: bool,
    /// Whether the record is left over from before the current full synchronisation, and the agent
    /// has not sent the record again yet.
    is_unconfirmed: bool,
}

impl Entry {
    /// Only the entries with the highest rank are selected. An avoided host may be a false alarm,
    /// so it is preferred to one that gossip has lost.
    fn rank(&self) -> (bool, bool) {
        (!self.is_unreachable && !self.is_unconfirmed, !self.is_avoided)
    }
}

impl Zone {
    /// Adds or replaces a container's record.
    pub fn put(&mut self, network: NetworkId, endpoint: EndpointId, record: ContainerRecord) {
        if let Some(entry) = self.entry_mut(network, endpoint)
            && entry.record == record
        {
            entry.is_unconfirmed = false;
            self.set_avoided(network, endpoint, false);
            return self.set_unreachable(network, endpoint, false);
        }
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
        let entry =
            Entry { record, is_unreachable: false, is_avoided: false, is_unconfirmed: false };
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

    pub(crate) fn set_avoided(&mut self, network: NetworkId, endpoint: EndpointId, value: bool) {
        let Some(entry) = self.entry_mut(network, endpoint) else { return };
        let has_changed = std::mem::replace(&mut entry.is_avoided, value) != value;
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
    }

    pub(crate) fn avoided(&self) -> impl Iterator<Item = (NetworkId, EndpointId)> {
        self.networks.iter().flat_map(|(network, names)| {
            let avoided = names.entries.iter().filter(|(_, entry)| entry.is_avoided);
            avoided.map(|(endpoint, _)| (*network, *endpoint))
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
            let names = self.networks.get(&one.network);
            one.candidates(&name)
                .filter_map(move |candidate| names.map(|names| names.with_name(candidate)))
                .flatten()
        });
        let found: Vec<&Entry> = found.collect();
        if found.is_empty() {
            return None;
        }
        let best = found.iter().map(|entry| entry.rank()).max();
        let there = found.iter().filter(|entry| Some(entry.rank()) == best);
        Some(there.flat_map(|entry| entry.record.addresses.iter().copied()).collect())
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
            return Some(Selection { endpoints: names.prefer_reachable(backends), addresses });
        }
        let name = name.strip_prefix(TASKS).filter(|of| service(of).is_some()).unwrap_or(name);
        self.swarm.select(network, names, name)
    }

    /// The virtual IPs of the service with a lower-case name, whether or not it has backends.
    pub(crate) fn virtual_ips(&self, network: NetworkId, name: &str) -> Option<BTreeSet<IpAddr>> {
        Some(self.services.get(&(network, name.to_owned()))?.iter().copied().collect())
    }

    pub(crate) fn networks_with_backends(&self) -> impl Iterator<Item = NetworkId> {
        self.networks.iter().filter(|(_, names)| !names.by_virtual.is_empty()).map(|(id, _)| *id)
    }

    pub(crate) fn get(&self, network: NetworkId, endpoint: EndpointId) -> Option<&ContainerRecord> {
        Some(&self.networks.get(&network)?.entries.get(&endpoint)?.record)
    }

    /// Maps each service virtual IP in these networks to its backends' addresses. Backends on
    /// unreachable hosts are omitted, unless no backend is reachable. A virtual IP is omitted if a
    /// container has that address as its own.
    pub fn backends(&self, of: &[InNetwork]) -> BTreeMap<IpAddr, BTreeSet<IpAddr>> {
        let networks = of.iter().filter_map(|one| self.networks.get(&one.network));
        let services = networks.flat_map(|names| {
            let is_virtual = |address: &IpAddr| !names.by_address.contains_key(address);
            let all = names.by_virtual.iter().filter(move |(address, _)| is_virtual(address));
            all.map(|(address, endpoints)| {
                let all = endpoints.iter().filter_map(|endpoint| names.entries.get(endpoint));
                let all: Vec<&Entry> = all.collect();
                let rank = |it: &&Entry| (!it.is_unreachable, !it.is_avoided);
                let best = all.iter().map(rank).max();
                let there = all.into_iter().filter(|entry| Some(rank(entry)) == best);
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

    /// Filters out endpoints whose host is unreachable or avoided, or whose record the current
    /// synchronisation has not sent again yet, unless that would leave no endpoints.
    fn prefer_reachable<'e>(
        &self,
        all: impl Iterator<Item = &'e EndpointId>,
    ) -> SortedSet<EndpointId> {
        let rank = |endpoint| self.entries.get(endpoint).map(Entry::rank).unwrap_or_default();
        let all: Vec<_> = all.collect();
        let best = all.iter().map(|endpoint| rank(*endpoint)).max();
        all.into_iter().filter(|endpoint| Some(rank(*endpoint)) == best).copied().collect()
    }

    fn addresses(&self, endpoints: &SortedSet<EndpointId>) -> BTreeSet<IpAddr> {
        endpoints.iter().flat_map(|id| &self.entries[id].record.addresses).copied().collect()
    }

    fn with_name(&self, name: &str) -> impl Iterator<Item = &Entry> {
        let endpoints = self.by_name.get(name).into_iter().flatten();
        endpoints.filter_map(|endpoint| self.entries.get(endpoint))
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

#[cfg(test)]
mod tests {
    use super::*;

    const BLUE: NetworkId = NetworkId::from_bytes([1; 16]);
    const RED: NetworkId = NetworkId::from_bytes([2; 16]);

    fn record(names: &[&str], address: &str) -> ContainerRecord {
        let names = names.iter().map(ToString::to_string).collect();
        ContainerRecord {
            names,
            addresses: vec![address.parse().unwrap()],
            ..ContainerRecord::default()
        }
    }

    fn id(number: u8) -> EndpointId {
        EndpointId::from_bytes([number; 16])
    }

    fn of(networks: &[(NetworkId, &str)]) -> Vec<InNetwork> {
        let networks = networks.iter();
        networks.map(|(id, name)| InNetwork { network: *id, name: (*name).to_owned() }).collect()
    }

    fn texts(found: Option<BTreeSet<IpAddr>>) -> Vec<String> {
        found.into_iter().flatten().map(|address| address.to_string()).collect()
    }

    #[test]
    fn name_resolves_to_all_matches_in_the_clients_networks() {
        let mut zone = Zone::default();
        zone.put(BLUE, id(1), record(&["web-1", "Web"], "10.1.0.1"));
        zone.put(BLUE, id(2), record(&["web-2", "web"], "10.1.0.2"));
        zone.put(RED, id(3), record(&["web"], "10.2.0.3"));
        let blue = of(&[(BLUE, "blue")]);
        assert_eq!(texts(zone.addresses(&blue, "web")), ["10.1.0.1", "10.1.0.2"]);
        assert_eq!(texts(zone.addresses(&blue, "WEB-2.Blue")), ["10.1.0.2"]);
        assert_eq!(zone.addresses(&blue, "web.red"), None);
        for nobody in ["web3", "", ".", "blue", ".blue", "webxblue", "web.blue.blue"] {
            assert_eq!(zone.addresses(&blue, nobody), None, "{nobody}");
        }
        assert_eq!(zone.addresses(&[], "web"), None);
        let both = of(&[(BLUE, "blue"), (RED, "red")]);
        assert_eq!(texts(zone.addresses(&both, "web")).len(), 3);
        assert_eq!(texts(zone.addresses(&both, "web.red")), ["10.2.0.3"]);
        let ten = |last| IpAddr::from([10, 1, 0, last]);
        assert_eq!(zone.name(&both, ten(2)).as_deref(), Some("web-2.blue"));
        assert_eq!(zone.name(&of(&[(RED, "red")]), ten(2)), None);
    }

    #[test]
    fn replacing_or_removing_a_record_removes_its_names() {
        let mut zone = Zone::default();
        let blue = of(&[(BLUE, "blue")]);
        zone.put(BLUE, id(1), record(&["web"], "10.1.0.1"));
        zone.put(BLUE, id(1), record(&["shop"], "10.1.0.1"));
        assert_eq!(zone.addresses(&blue, "web"), None);
        assert_eq!(texts(zone.addresses(&blue, "shop")), ["10.1.0.1"]);
        zone.remove(BLUE, id(1));
        zone.remove(BLUE, id(1));
        assert_eq!(zone.addresses(&blue, "shop"), None);
        assert!(zone.networks.is_empty(), "the empty network is removed");
    }

    #[test]
    fn service_resolves_to_its_vip_and_tasks_to_its_containers() {
        let mut zone = Zone::default();
        let blue = of(&[(BLUE, "blue")]);
        zone.put(BLUE, id(1), record(&["web-1", "web"], "10.1.0.1"));
        assert_eq!(texts(zone.resolve(&blue, "web")), ["10.1.0.1"]);
        assert_eq!(zone.resolve(&blue, "tasks.web"), None);
        let addresses = vec!["10.1.0.9".parse().unwrap()];
        let serves = addresses.clone();
        zone.set_services(vec![ServiceRecord { network: BLUE, name: "web".to_owned(), addresses }]);
        assert_eq!(texts(zone.resolve(&blue, "web")), ["10.1.0.9"], "no backend yet");
        zone.put(BLUE, id(1), ContainerRecord { serves, ..record(&["web-1", "web"], "10.1.0.1") });
        for (name, address) in [
            ("WEB", "10.1.0.9"),
            ("web.blue", "10.1.0.9"),
            ("web-1", "10.1.0.1"),
            ("tasks.web", "10.1.0.1"),
            ("tasks.web.blue", "10.1.0.1"),
        ] {
            assert_eq!(texts(zone.resolve(&blue, name)), [address], "{name}");
        }
        assert_eq!(texts(zone.addresses(&blue, "web")), ["10.1.0.1"], "no virtual IP for hosts");
        assert_eq!(zone.resolve(&of(&[(RED, "red")]), "web"), None);

        zone.remove(BLUE, id(1));
        let both = of(&[(BLUE, "blue"), (RED, "red")]);
        assert_eq!(texts(zone.resolve(&both, "web")), ["10.1.0.9"], "no container is left");
        zone.put(RED, id(2), record(&["web"], "10.2.0.1"));
        assert_eq!(texts(zone.resolve(&both, "web")), ["10.2.0.1"], "containers come first");
        assert_eq!(texts(zone.resolve(&both, "web.blue")), ["10.1.0.9"]);
    }

    #[test]
    fn backends_on_reachable_hosts_are_preferred() {
        let mut zone = Zone::default();
        let (blue, red) = (of(&[(BLUE, "blue")]), of(&[(RED, "red")]));
        let serves = |address: &str| ContainerRecord {
            serves: vec!["10.1.0.9".parse().unwrap()],
            ..record(&["web"], address)
        };
        let backends = |zone: &Zone| {
            let all = zone.backends(&blue).into_iter();
            all.map(|(address, all)| (address.to_string(), texts(Some(all)))).collect::<Vec<_>>()
        };
        let web = |all: &[&str]| {
            vec![("10.1.0.9".to_owned(), all.iter().map(ToString::to_string).collect::<Vec<_>>())]
        };
        zone.put(BLUE, id(1), serves("10.1.0.1"));
        zone.put(BLUE, id(2), serves("10.1.0.2"));
        zone.put(BLUE, id(3), record(&["web"], "10.1.0.3"));
        assert_eq!(backends(&zone), web(&["10.1.0.1", "10.1.0.2"]));
        assert!(zone.backends(&red).is_empty());
        let revision = zone.revision();
        zone.begin_sync();
        zone.put(BLUE, id(1), serves("10.1.0.1"));
        zone.put(BLUE, id(3), record(&["db"], "10.1.0.3"));
        assert_eq!(
            backends(&zone),
            web(&["10.1.0.1", "10.1.0.2"]),
            "unconfirmed backends still get connections"
        );
        assert_eq!(zone.revision(), revision);
        zone.set_unreachable(BLUE, id(1), true);
        assert!(zone.revision() > revision);
        assert_eq!(backends(&zone), web(&["10.1.0.2"]));
        zone.set_unreachable(BLUE, id(2), true);
        assert_eq!(backends(&zone), web(&["10.1.0.1", "10.1.0.2"]));
        let revision = zone.revision();
        zone.put(BLUE, id(4), record(&["db"], "10.1.0.9"));
        assert!(
            zone.backends(&blue).is_empty() && zone.revision() > revision,
            "now a container's IP"
        );
        zone.remove(BLUE, id(4));
        zone.put(BLUE, id(2), serves("10.1.0.2"));
        zone.end_sync();
        assert_eq!(backends(&zone), web(&["10.1.0.2"]));
        zone.remove(BLUE, id(1));
        zone.remove(BLUE, id(2));
        assert!(zone.backends(&blue).is_empty());
    }

    #[test]
    fn unreachable_containers_resolve_only_as_a_fallback() {
        let mut zone = Zone::default();
        let blue = of(&[(BLUE, "blue")]);
        zone.put(BLUE, id(1), record(&["web"], "10.1.0.1"));
        zone.put(BLUE, id(2), record(&["web"], "10.1.0.2"));
        zone.set_unreachable(BLUE, id(1), true);
        assert_eq!(texts(zone.addresses(&blue, "web")), ["10.1.0.2"]);
        zone.set_unreachable(BLUE, id(2), true);
        assert_eq!(texts(zone.addresses(&blue, "web")).len(), 2);
        zone.set_unreachable(BLUE, id(1), false);
        assert_eq!(texts(zone.addresses(&blue, "web")), ["10.1.0.1"]);
    }
}
