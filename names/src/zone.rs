//! The names of all containers that this node knows of, to look up by name and by address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};

use crate::search::{Identities, Search};
use crate::view::View;

/// Stands before a service's name where its containers are meant, as in a Swarm.
pub const TASKS: &str = "tasks.";

/// What a container is called in a network, and where it is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Called {
    /// Its names; the first one is for people.
    pub names: Vec<String>,
    /// Its addresses in the network.
    pub addresses: Vec<IpAddr>,
    /// Virtual addresses whose connections it gets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub serves: Vec<IpAddr>,
}

/// A network that somebody who asks is in.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InNetwork {
    /// Which.
    pub network: NetworkId,
    /// Its name, which may stand behind a container's.
    pub name: String,
}

impl InNetwork {
    /// Returns by what names a container of this network would be meant: `web`, and for `web.blue`
    /// in network `blue` that without the network. The name comes in lower case.
    pub fn meant<'n>(&self, name: &'n str) -> impl Iterator<Item = &'n str> + use<'n> {
        let before = name.strip_suffix(&self.name.to_ascii_lowercase());
        [Some(name), before.and_then(|before| before.strip_suffix('.'))].into_iter().flatten()
    }
}

/// Names by network: no name of one is told in another.
#[derive(Debug, Default)]
pub struct Book {
    networks: BTreeMap<NetworkId, Names>,
    /// How often it changed who stands behind a virtual address.
    shifts: u64,
    /// Services whose names mean their own addresses, in lower case.
    services: BTreeMap<(NetworkId, String), Vec<IpAddr>>,
}

/// A service of a network, whose name means its own addresses in place of its containers'.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Served {
    /// The network.
    pub network: NetworkId,
    /// Its name.
    pub name: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
}

/// The containers that a name selects in one network.
pub(crate) struct Selection {
    pub(crate) endpoints: BTreeSet<EndpointId>,
    /// Their addresses, or the virtual addresses of their service.
    pub(crate) addresses: BTreeSet<IpAddr>,
}

#[derive(Debug, Default)]
struct Names {
    entries: BTreeMap<EndpointId, Entry>,
    /// Names in lower case.
    by_name: BTreeMap<String, BTreeSet<EndpointId>>,
    by_address: BTreeMap<IpAddr, BTreeSet<EndpointId>>,
    by_virtual: BTreeMap<IpAddr, BTreeSet<EndpointId>>,
}

#[derive(Debug)]
struct Entry {
    called: Called,
    /// The agent of its host does not answer.
    is_away: bool,
    /// It was told before all was told anew, and not since.
    is_old: bool,
}

impl Book {
    /// Notes what a container is called, in place of what it was called before.
    pub fn put(&mut self, network: NetworkId, endpoint: EndpointId, called: Called) {
        if let Some(entry) = self.entry_mut(network, endpoint)
            && entry.called == called
        {
            entry.is_old = false;
            return self.set_away(network, endpoint, false);
        }
        self.remove(network, endpoint);
        let names = self.networks.entry(network).or_default();
        self.shifts += u64::from(names.is_shift(&called));
        for address in &called.serves {
            names.by_virtual.entry(*address).or_default().insert(endpoint);
        }
        for name in &called.names {
            names.by_name.entry(name.to_ascii_lowercase()).or_default().insert(endpoint);
        }
        for address in &called.addresses {
            names.by_address.entry(*address).or_default().insert(endpoint);
        }
        names.entries.insert(endpoint, Entry { called, is_away: false, is_old: false });
    }

    /// Notes that a container is gone.
    pub fn remove(&mut self, network: NetworkId, endpoint: EndpointId) {
        let Some(names) = self.networks.get_mut(&network) else { return };
        let Some(Entry { called, .. }) = names.entries.remove(&endpoint) else { return };
        self.shifts += u64::from(names.is_shift(&called));
        for name in called.names {
            strike(&mut names.by_name, &name.to_ascii_lowercase(), endpoint);
        }
        for address in called.addresses {
            strike(&mut names.by_address, &address, endpoint);
        }
        for address in called.serves {
            strike(&mut names.by_virtual, &address, endpoint);
        }
        if names.entries.is_empty() {
            self.networks.remove(&network);
        }
    }

    /// Notes whether the agent of a container's host answers. One that does not may be down beside
    /// containers that run, so they are found as long as nobody else has their name.
    pub fn set_away(&mut self, network: NetworkId, endpoint: EndpointId, is_away: bool) {
        let Some(entry) = self.entry_mut(network, endpoint) else { return };
        let is_shift = entry.is_away != is_away && !entry.called.serves.is_empty();
        entry.is_away = is_away;
        self.shifts += u64::from(is_shift);
    }

    fn entry_mut(&mut self, network: NetworkId, endpoint: EndpointId) -> Option<&mut Entry> {
        self.networks.get_mut(&network)?.entries.get_mut(&endpoint)
    }

    /// Doubts all there is: what is not noted again is dropped by [`Book::drop_old`], and until
    /// then found as long as nobody else has its name.
    pub fn begin_anew(&mut self) {
        for entry in self.networks.values_mut().flat_map(|names| names.entries.values_mut()) {
            entry.is_old = true;
        }
    }

    /// Forgets what was not noted again.
    pub fn drop_old(&mut self) {
        let old = |(network, names): (&NetworkId, &Names)| {
            let old = names.entries.iter().filter(|(_, entry)| entry.is_old);
            old.map(|(endpoint, _)| (*network, *endpoint)).collect::<Vec<_>>()
        };
        let old: Vec<_> = self.networks.iter().flat_map(old).collect();
        old.into_iter().for_each(|(network, endpoint)| self.remove(network, endpoint));
    }

    /// All containers, and whether the agents of their hosts do not answer.
    pub fn all(&self) -> impl Iterator<Item = (NetworkId, EndpointId, &Called, bool)> {
        self.networks.iter().flat_map(|(network, names)| {
            let entries = names.entries.iter();
            entries.map(|(endpoint, entry)| (*network, *endpoint, &entry.called, entry.is_away))
        })
    }

    /// Returns the addresses of all containers that a name means to somebody in these networks:
    /// `web`, or `web.blue`. None where it means nobody.
    pub fn addresses(&self, of: &[InNetwork], name: &str) -> Option<BTreeSet<IpAddr>> {
        let name = name.to_ascii_lowercase();
        let found = of.iter().flat_map(|one| {
            let names = self.networks.get(&one.network);
            one.meant(&name)
                .filter_map(move |meant| names.map(|names| names.called(meant)))
                .flatten()
        });
        let found: Vec<&Entry> = found.collect();
        if found.is_empty() {
            return None;
        }
        let is_sure = |entry: &&&Entry| !entry.is_away && !entry.is_old;
        let anybody_sure = found.iter().any(|entry| is_sure(&entry));
        let there = found.iter().filter(|entry| !anybody_sure || is_sure(entry));
        Some(there.flat_map(|entry| entry.called.addresses.iter().copied()).collect())
    }

    /// Notes all services that there are.
    pub fn set_services(&mut self, all: Vec<Served>) {
        let all = all.into_iter();
        self.services =
            all.map(|one| ((one.network, one.name.to_ascii_lowercase()), one.addresses)).collect();
    }

    /// All services.
    pub fn services(&self) -> impl Iterator<Item = Served> {
        self.services.iter().map(|((network, name), addresses)| Served {
            network: *network,
            name: name.clone(),
            addresses: addresses.clone(),
        })
    }

    /// Resolves a name for a container, in the first of these networks that knows it. A service
    /// with backends resolves to its virtual addresses, and `tasks.SERVICE` to its containers.
    pub fn reached(&self, of: &[InNetwork], name: &str) -> Option<BTreeSet<IpAddr>> {
        let (view, identities) = (&View::implied(&[], of), &Identities::default());
        let search = Search { view, book: self, identities, engine_sets: &BTreeMap::new() };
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
        let endpoints = names.prefer_reachable(names.by_name.get(name)?.iter());
        let records = endpoints.iter().filter_map(|endpoint| self.get(network, *endpoint));
        let addresses = records.flat_map(|record| record.addresses.iter().copied()).collect();
        Some(Selection { endpoints, addresses })
    }

    pub(crate) fn get(&self, network: NetworkId, endpoint: EndpointId) -> Option<&Called> {
        Some(&self.networks.get(&network)?.entries.get(&endpoint)?.called)
    }

    /// Returns who gets the connections of each virtual address of these networks: all whose hosts
    /// answer, or where none does, all. One that a container has now is none any more.
    pub fn behind(&self, of: &[InNetwork]) -> BTreeMap<IpAddr, BTreeSet<IpAddr>> {
        let networks = of.iter().filter_map(|one| self.networks.get(&one.network));
        let services = networks.flat_map(|names| {
            let is_virtual = |address: &IpAddr| !names.by_address.contains_key(address);
            let all = names.by_virtual.iter().filter(move |(address, _)| is_virtual(address));
            all.map(|(address, endpoints)| {
                let all = endpoints.iter().filter_map(|endpoint| names.entries.get(endpoint));
                let all: Vec<&Entry> = all.collect();
                let anybody_here = all.iter().any(|entry| !entry.is_away);
                let there = all.into_iter().filter(|entry| !anybody_here || !entry.is_away);
                (*address, there.flat_map(|entry| entry.called.addresses.clone()).collect())
            })
        });
        services.collect()
    }

    /// Returns a number that is another one when [`Book::behind`] may be.
    pub const fn shifts(&self) -> u64 {
        self.shifts
    }

    /// Returns what the container of an address is called, with its network's name.
    pub fn name(&self, of: &[InNetwork], address: IpAddr) -> Option<String> {
        of.iter().find_map(|one| {
            let names = self.networks.get(&one.network)?;
            let endpoint = names.by_address.get(&address)?.first()?;
            let name = names.entries.get(endpoint)?.called.names.first()?;
            Some(format!("{name}.{}", one.name))
        })
    }
}

impl Names {
    /// Whether it changes who stands behind virtual addresses that there is a container.
    fn is_shift(&self, called: &Called) -> bool {
        let was_virtual = |address: &IpAddr| self.by_virtual.contains_key(address);
        !called.serves.is_empty() || called.addresses.iter().any(was_virtual)
    }

    /// Leaves out unreachable and unconfirmed endpoints, unless there are no others.
    fn prefer_reachable<'e>(
        &self,
        all: impl Iterator<Item = &'e EndpointId>,
    ) -> BTreeSet<EndpointId> {
        let (sure, unsure): (BTreeSet<EndpointId>, _) = all.copied().partition(|endpoint| {
            self.entries.get(endpoint).is_some_and(|entry| !entry.is_away && !entry.is_old)
        });
        if sure.is_empty() { unsure } else { sure }
    }

    fn called(&self, name: &str) -> impl Iterator<Item = &Entry> {
        let endpoints = self.by_name.get(name).into_iter().flatten();
        endpoints.filter_map(|endpoint| self.entries.get(endpoint))
    }
}

pub(crate) fn strike<K: Ord, E: Ord>(index: &mut BTreeMap<K, BTreeSet<E>>, key: &K, endpoint: E) {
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

    fn called(names: &[&str], address: &str) -> Called {
        let names = names.iter().map(ToString::to_string).collect();
        Called { names, addresses: vec![address.parse().unwrap()], ..Called::default() }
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
    fn a_name_means_all_that_have_it_in_the_networks_of_who_asks() {
        let mut book = Book::default();
        book.put(BLUE, id(1), called(&["web-1", "Web"], "10.1.0.1"));
        book.put(BLUE, id(2), called(&["web-2", "web"], "10.1.0.2"));
        book.put(RED, id(3), called(&["web"], "10.2.0.3"));
        let blue = of(&[(BLUE, "blue")]);
        assert_eq!(texts(book.addresses(&blue, "web")), ["10.1.0.1", "10.1.0.2"]);
        assert_eq!(texts(book.addresses(&blue, "WEB-2.Blue")), ["10.1.0.2"]);
        assert_eq!(book.addresses(&blue, "web.red"), None);
        for nobody in ["web3", "", ".", "blue", ".blue", "webxblue", "web.blue.blue"] {
            assert_eq!(book.addresses(&blue, nobody), None, "{nobody}");
        }
        assert_eq!(book.addresses(&[], "web"), None);
        let both = of(&[(BLUE, "blue"), (RED, "red")]);
        assert_eq!(texts(book.addresses(&both, "web")).len(), 3);
        assert_eq!(texts(book.addresses(&both, "web.red")), ["10.2.0.3"]);
        let ten = |last| IpAddr::from([10, 1, 0, last]);
        assert_eq!(book.name(&both, ten(2)).as_deref(), Some("web-2.blue"));
        assert_eq!(book.name(&of(&[(RED, "red")]), ten(2)), None);
    }

    #[test]
    fn a_name_goes_with_its_container_and_another_takes_its_place() {
        let mut book = Book::default();
        let blue = of(&[(BLUE, "blue")]);
        book.put(BLUE, id(1), called(&["web"], "10.1.0.1"));
        book.put(BLUE, id(1), called(&["shop"], "10.1.0.1"));
        assert_eq!(book.addresses(&blue, "web"), None);
        assert_eq!(texts(book.addresses(&blue, "shop")), ["10.1.0.1"]);
        book.remove(BLUE, id(1));
        book.remove(BLUE, id(1));
        assert_eq!(book.addresses(&blue, "shop"), None);
        assert!(book.networks.is_empty(), "nothing is left of it");
    }

    #[test]
    fn a_services_name_means_its_own_address_and_behind_tasks_its_containers() {
        let mut book = Book::default();
        let blue = of(&[(BLUE, "blue")]);
        book.put(BLUE, id(1), called(&["web-1", "web"], "10.1.0.1"));
        assert_eq!(texts(book.reached(&blue, "web")), ["10.1.0.1"]);
        assert_eq!(book.reached(&blue, "tasks.web"), None);
        let addresses = vec!["10.1.0.9".parse().unwrap()];
        let serves = addresses.clone();
        book.set_services(vec![Served { network: BLUE, name: "web".to_owned(), addresses }]);
        assert_eq!(texts(book.reached(&blue, "web")), ["10.1.0.1"], "nobody stands behind it yet");
        book.put(BLUE, id(1), Called { serves, ..called(&["web-1", "web"], "10.1.0.1") });
        for (name, address) in [
            ("WEB", "10.1.0.9"),
            ("web.blue", "10.1.0.9"),
            ("web-1", "10.1.0.1"),
            ("tasks.web", "10.1.0.1"),
            ("tasks.web.blue", "10.1.0.1"),
        ] {
            assert_eq!(texts(book.reached(&blue, name)), [address], "{name}");
        }
        assert_eq!(texts(book.addresses(&blue, "web")), ["10.1.0.1"], "the host has no such way");
        assert_eq!(book.reached(&of(&[(RED, "red")]), "web"), None);
    }

    #[test]
    fn connections_of_a_virtual_address_go_to_those_whose_hosts_answer() {
        let mut book = Book::default();
        let (blue, red) = (of(&[(BLUE, "blue")]), of(&[(RED, "red")]));
        let serves = |address: &str| Called {
            serves: vec!["10.1.0.9".parse().unwrap()],
            ..called(&["web"], address)
        };
        let behind = |book: &Book| {
            let all = book.behind(&blue).into_iter();
            all.map(|(address, all)| (address.to_string(), texts(Some(all)))).collect::<Vec<_>>()
        };
        let web = |all: &[&str]| {
            vec![("10.1.0.9".to_owned(), all.iter().map(ToString::to_string).collect::<Vec<_>>())]
        };
        book.put(BLUE, id(1), serves("10.1.0.1"));
        book.put(BLUE, id(2), serves("10.1.0.2"));
        book.put(BLUE, id(3), called(&["web"], "10.1.0.3"));
        assert_eq!(behind(&book), web(&["10.1.0.1", "10.1.0.2"]));
        assert!(book.behind(&red).is_empty());
        let shifts = book.shifts();
        book.begin_anew();
        book.put(BLUE, id(1), serves("10.1.0.1"));
        book.put(BLUE, id(3), called(&["db"], "10.1.0.3"));
        assert_eq!(
            behind(&book),
            web(&["10.1.0.1", "10.1.0.2"]),
            "who may be there still gets his"
        );
        assert_eq!(book.shifts(), shifts);
        book.set_away(BLUE, id(1), true);
        assert!(book.shifts() > shifts);
        assert_eq!(behind(&book), web(&["10.1.0.2"]));
        book.set_away(BLUE, id(2), true);
        assert_eq!(behind(&book), web(&["10.1.0.1", "10.1.0.2"]));
        let shifts = book.shifts();
        book.put(BLUE, id(4), called(&["db"], "10.1.0.9"));
        assert!(book.behind(&blue).is_empty() && book.shifts() > shifts, "it is a container's");
        book.remove(BLUE, id(4));
        book.put(BLUE, id(2), serves("10.1.0.2"));
        book.drop_old();
        assert_eq!(behind(&book), web(&["10.1.0.2"]));
        book.remove(BLUE, id(1));
        book.remove(BLUE, id(2));
        assert!(book.behind(&blue).is_empty());
    }

    #[test]
    fn who_is_away_is_found_where_nobody_else_is() {
        let mut book = Book::default();
        let blue = of(&[(BLUE, "blue")]);
        book.put(BLUE, id(1), called(&["web"], "10.1.0.1"));
        book.put(BLUE, id(2), called(&["web"], "10.1.0.2"));
        book.set_away(BLUE, id(1), true);
        assert_eq!(texts(book.addresses(&blue, "web")), ["10.1.0.2"]);
        book.set_away(BLUE, id(2), true);
        assert_eq!(texts(book.addresses(&blue, "web")).len(), 2);
        book.set_away(BLUE, id(1), false);
        assert_eq!(texts(book.addresses(&blue, "web")), ["10.1.0.1"]);
    }
}
