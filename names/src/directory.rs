//! The DNS resolver's state, which it receives from the agent, and passes to the resolver process
//! that replaces it.

pub(crate) mod balancing;
pub(crate) mod withheld;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::NetworkId;
use weft_collections::SortedMap;

use crate::answer::{Querier, Transport, answer, asked_name, deny_below, respond};
use crate::clients::{Host, Sandbox};
use crate::egress::EgressFilter;
use crate::projects::Membership;
use crate::search::{Identities, Search};
use crate::update::Update;
use crate::view::{Inspection, View, ViewNetwork};
use crate::zone::{InNetwork, Zone};

/// A DNS resolver's state: the records, the sandboxes that it serves, and the host's settings.
#[derive(Debug, Default)]
pub struct Directory {
    zone: Zone,
    sandboxes: SortedMap<String, Sandbox>,
    views: SortedMap<String, View>,
    identities: Identities,
    host: Host,
    egress_filters: Vec<EgressFilter>,
    balanced_at_port: BTreeSet<NetworkId>,
    /// The networks that had load balancing rules when the current full synchronisation started.
    /// They keep their rules until it ends, because the agent's load balancer may lack backends.
    keeping_rules: BTreeSet<NetworkId>,
    others: SortedMap<String, BTreeSet<String>>,
    /// The sandboxes that were known before the current full synchronisation with the agent, and
    /// that the agent has not sent again yet. They are removed when the synchronisation ends.
    unconfirmed: BTreeSet<String>,
    /// Whether the resolver has received the complete state from the agent, in a full
    /// synchronisation.
    is_complete: bool,
    is_syncing: bool,
}

impl Directory {
    /// Returns the whole state as a sequence of updates, which a resolver sends to the process that
    /// replaces it. That process may belong to an older or newer Weft release.
    pub fn snapshot(&self) -> impl Iterator<Item = Update> {
        let views = self.views.iter().filter_map(|(path, view)| {
            Some(Update::View(self.sandboxes.get(path)?.clone(), view.clone()))
        });
        let identities = self.identities.all().map(|((network, endpoint), container)| {
            Update::Identity(*network, *endpoint, container.clone())
        });
        let balanced = Update::BalancedAtPort(&self.balanced_at_port - &self.keeping_rules);
        let services = Update::SwarmServices(self.zone.swarm.services());
        let tasks = self.zone.swarm.readiness.iter();
        let tasks =
            tasks.map(|(&(of, id), &is_ready)| Update::TaskReadiness(of, id, Some(is_ready)));
        let statuses = self
            .zone
            .statuses()
            .map(|(network, id, status)| Update::ContainerStatus(network, id, status));
        let withheld = Update::WithheldNames(self.zone.withheld.clone().into_iter().collect());
        [balanced, services, withheld, Update::EgressFilters(self.egress_filters.clone())]
            .into_iter()
            .chain(self.zone.projects.snapshot().into_iter().map(Update::Projects))
            .chain(tasks)
            .chain(views)
            .chain(identities)
            .chain(self.records())
            .chain(statuses)
    }

    /// Applies an update. Returns whether the sandboxes or their DNS search settings (views) may
    /// have changed.
    pub fn apply(&mut self, update: Update) -> bool {
        match update {
            Update::View(sandbox, mut view) => {
                if let Some(before) = self.view([&*sandbox.path]) {
                    view.inherit(&before);
                }
                self.views.insert(sandbox.path.clone(), view);
                return self.apply(Update::Sandbox(sandbox));
            }
            Update::Identity(network, endpoint, container) => {
                self.identities.insert((network, endpoint), container);
            }
            Update::SyncStart => {
                self.is_syncing = true;
                self.keeping_rules = self.networks_with_rules().collect();
                self.zone.begin_sync();
                self.unconfirmed = self.sandboxes.keys().cloned().collect();
            }
            Update::SyncEnd => {
                (self.is_complete, self.is_syncing) = (true, false);
                self.keeping_rules.clear();
                self.zone.end_sync();
                for path in std::mem::take(&mut self.unconfirmed) {
                    self.sandboxes.remove(&path);
                    self.views.remove(&path);
                }
                self.drop_unused_identities();
                let used = |set: &String| {
                    self.sandboxes.values().any(|sandbox| sandbox.others.contains(set))
                };
                self.others.retain(|set, _| used(set));
                return true;
            }
            Update::Incomplete => self.is_complete = false,
            Update::Container { network, endpoint, record, is_unreachable } => {
                self.zone.put(network, endpoint, record);
                self.zone.set_unreachable(network, endpoint, is_unreachable);
            }
            Update::Reachability { network, endpoint, is_unreachable } => {
                self.zone.set_unreachable(network, endpoint, is_unreachable);
            }
            Update::ContainerRemoved { network, endpoint } => {
                self.zone.remove(network, endpoint);
                self.identities.remove((network, endpoint));
                self.zone.swarm.readiness.remove(&(network, endpoint));
                self.zone.projects.set_member((network, endpoint), Membership::default());
            }
            Update::Projects(update) => self.zone.projects.apply(update),
            Update::WithheldNames(all) => self.zone.withheld = all.into_iter().collect(),
            Update::ContainerStatus(network, endpoint, status) => {
                self.zone.set_status(network, endpoint, status);
            }
            Update::EgressFilters(all) => self.egress_filters = all,
            Update::SwarmServices(all) => self.zone.swarm.set_services(all),
            Update::TaskReadiness(network, endpoint, Some(is_ready)) => {
                self.zone.swarm.readiness.insert((network, endpoint), is_ready);
            }
            Update::TaskReadiness(network, endpoint, None) => {
                self.zone.swarm.readiness.remove(&(network, endpoint));
            }
            Update::Services(all) => self.zone.set_services(all),
            Update::Service(one) => self.zone.set_service(one),
            Update::BalancedAtPort(networks) => {
                self.balanced_at_port = networks;
                return true;
            }
            Update::EngineNames { set, names } => drop(self.others.insert(set, names)),
            Update::Host(host) => {
                self.host = host;
                return true;
            }
            Update::Sandbox(mut sandbox) => {
                self.unconfirmed.remove(&sandbox.path);
                if let Some(before) = self.sandboxes.get(&sandbox.path)
                    && !sandbox.engine_told
                {
                    keep_engine_data(&mut sandbox, before);
                }
                self.sandboxes.insert(sandbox.path.clone(), sandbox);
                return true;
            }
            Update::SandboxRemoved(path) => {
                self.unconfirmed.remove(&path);
                self.views.remove(&path);
                let Some(left) = self.sandboxes.remove(&path) else { return false };
                for set in left.others {
                    if !self.sandboxes.values().any(|sandbox| sandbox.others.contains(&set)) {
                        self.others.remove(&set);
                    }
                }
                return true;
            }
        }
        false
    }

    fn drop_unused_identities(&mut self) {
        let all = self.identities.all().map(|(endpoint, _)| *endpoint);
        let unused: Vec<_> = all.filter(|(of, id)| self.zone.get(*of, *id).is_none()).collect();
        unused.into_iter().for_each(|endpoint| self.identities.remove(endpoint));
    }

    /// The part of [`Directory::snapshot`] that has the records, the host and the sandboxes.
    fn records(&self) -> impl Iterator<Item = Update> {
        let containers = self.zone.all().map(|(network, endpoint, record, is_unreachable)| {
            Update::Container { network, endpoint, record: record.clone(), is_unreachable }
        });
        let others = self.others.iter();
        let others = others
            .map(|(set, names)| Update::EngineNames { set: set.clone(), names: names.clone() });
        let sandboxes = self.sandboxes.values().cloned().map(Update::Sandbox);
        let services = Update::Services(self.zone.services().collect());
        let host = Update::Host(self.host.clone());
        let partly = (!self.is_complete).then_some(Update::Incomplete).into_iter();
        partly.chain(containers).chain(others).chain([services, host]).chain(sandboxes)
    }

    /// The sandboxes to serve.
    pub fn sandboxes(&self) -> impl Iterator<Item = &Sandbox> {
        self.sandboxes.values()
    }

    /// The sandbox at `path`, if it is to be served.
    pub fn sandbox(&self, path: &str) -> Option<&Sandbox> {
        self.sandboxes.get(path)
    }

    /// The containers' records.
    pub const fn zone(&self) -> &Zone {
        &self.zone
    }

    /// The backends of each virtual IP that needs load balancing rules in a sandbox.
    pub fn backends(&self, sandbox: &str) -> BTreeMap<IpAddr, BTreeSet<IpAddr>> {
        let networks = self.sandboxes.get(sandbox).into_iter().flat_map(|one| &one.networks);
        let networks = networks.filter(|one| self.uses_rules(one.network));
        self.zone.backends(&networks.cloned().collect::<Vec<_>>())
    }

    /// Whether [`Directory::backends`] may return a virtual IP for some sandbox.
    pub fn needs_rules(&self) -> bool {
        self.networks_with_rules().next().is_some()
    }

    fn networks_with_rules(&self) -> impl Iterator<Item = NetworkId> {
        self.zone.networks_with_backends().filter(|network| self.uses_rules(*network))
    }

    fn uses_rules(&self, network: NetworkId) -> bool {
        !self.balanced_at_port.contains(&network) || self.keeping_rules.contains(&network)
    }

    /// A counter that changes whenever the backends of virtual IPs, as returned by
    /// [`Directory::backends`], may have changed. It does not change when a sandbox joins or leaves
    /// a network.
    pub const fn revision(&self) -> u64 {
        self.zone.revision()
    }

    /// Whether the resolver has received all DNS records from the agent. Until then, the absence of
    /// a record does not prove that a name does not exist.
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The settings for the host.
    pub const fn host(&self) -> &Host {
        &self.host
    }

    /// Answers a DNS query from a program on the host. A name that is not under the domain of any
    /// Weft network gets REFUSED rather than NXDOMAIN, because another DNS server may know the
    /// name. Returns `None` for an invalid query.
    pub fn answer_host(&self, query: &[u8], transport: Transport, seed: u64) -> Option<Vec<u8>> {
        let networks = &self.host.networks;
        answer(query, &self.zone, Querier::Host(networks), |_| false, transport, seed)
            .or_else(|| deny_below(query, networks))
    }

    /// Answers a query from a sandbox. `None` if the query has to be forwarded.
    pub fn answer(
        &self,
        query: &[u8],
        sandbox: &str,
        transport: Transport,
        seed: u64,
    ) -> Option<Vec<u8>> {
        self.answer_in(query, &*self.view([sandbox])?, transport, seed)
    }

    /// The combined DNS search settings (view) of the sandboxes at `paths`, which share one network
    /// namespace. `None` if none of the sandboxes is known.
    pub fn view<'p>(&self, paths: impl IntoIterator<Item = &'p str>) -> Option<Cow<'_, View>> {
        let sandboxes = paths.into_iter().filter_map(|path| self.sandboxes.get(path));
        let views = sandboxes.map(|sandbox| match self.views.get(&sandbox.path) {
            Some(view) => Cow::Borrowed(view),
            None => Cow::Owned(View::implied(&sandbox.others, &sandbox.networks)),
        });
        views.reduce(|mut all, view| {
            all.to_mut().merge(&view);
            all
        })
    }

    /// Answers a query by searching the networks of `view` in order. `None` if the query has to be
    /// forwarded.
    pub fn answer_in(
        &self,
        query: &[u8],
        view: &View,
        transport: Transport,
        seed: u64,
    ) -> Option<Vec<u8>> {
        let addresses = |name: &str| self.search(view).find(name)?.addresses;
        let name = |address| {
            let networks: Vec<_> = view.networks.iter().flat_map(ViewNetwork::by_name).collect();
            self.zone.name(&networks, address)
        };
        respond(query, addresses, name, transport, seed)
    }

    /// Prepares a query that tests whether the container engine resolves a name in a network that
    /// is searched before the matching Weft network.
    ///
    /// Returns `None` unless a Weft network has the name in `query`. Otherwise returns an A query
    /// to send to the engine, and the subnets of that Weft network and of all networks searched
    /// after it. If the engine answers with an address outside these subnets, its answer takes
    /// precedence.
    pub fn probe(&self, query: &[u8], view: &View) -> Option<(Vec<u8>, Vec<IpNetwork>)> {
        let name = asked_name(query)?;
        let search = Some(self.search(view)).filter(|it| !it.may_lead_to_standby(&name))?;
        let found = search.find(&name).filter(|found| found.addresses.is_some())?;
        // In a network with project names, the engine's answer may be another project's container.
        let later = view.networks.iter().enumerate().filter(|(position, network)| {
            *position >= found.position
                || network.id.is_some_and(|id| self.zone.projects.covers(id))
        });
        let subnets = later.flat_map(|(_, network)| network.subnets.iter().copied());
        Some((crate::ask(0, &name)?, subnets.collect()))
    }

    /// Whether the name in `query` is in a Weft network that is searched after a Swarm network of
    /// another driver, which may have the name too.
    pub fn needs_probe(&self, query: &[u8], view: &View) -> bool {
        let Some(first) = view.networks.iter().position(|one| one.is_opaque) else { return false };
        let found = asked_name(query).and_then(|name| self.search(view).find(&name));
        found.is_some_and(|found| found.position > first)
    }

    /// Returns an A query for the name in `query` if the name may be a Swarm service's alias that
    /// only the engine knows.
    pub fn alias_probe(&self, query: &[u8], view: &View) -> Option<Vec<u8>> {
        let mut networks = view.networks.iter().filter_map(|one| one.id);
        networks.find(|id| self.zone.has_unpublished_service(*id))?;
        crate::ask(0, &asked_name(query)?)
    }

    /// Returns an A query for the name in `query` if the engine may have a record that the resolver
    /// lacks, in any of the container's networks.
    pub fn engine_probe(&self, query: &[u8], view: &View) -> Option<Vec<u8>> {
        let name = asked_name(query)?;
        let has_only_weft =
            view.inspection == Inspection::Done && view.networks.iter().all(|one| one.id.is_some());
        // A bare name may be in a network that the container has joined since its inspection.
        if has_only_weft && name.contains('.') {
            return self.alias_probe(query, view);
        }
        crate::ask(0, &name)
    }

    /// Returns the name in `query` if the engine's `response` has only virtual IPs of published
    /// Swarm services, although no published service has that name.
    pub fn unpublished_alias(&self, query: &[u8], response: &[u8], view: &View) -> Option<String> {
        let (swarm, addresses) = (&self.zone.swarm, crate::addresses(response)?);
        let networks = || view.networks.iter().filter_map(|one| Some((one.id?, one)));
        let is_virtual = |ip: &IpAddr| networks().any(|(id, _)| swarm.has_virtual_ip(id, *ip));
        if addresses.is_empty() || !addresses.iter().all(is_virtual) {
            return None;
        }
        let name = asked_name(query)?.to_ascii_lowercase();
        let is_published = networks().any(|(id, network)| {
            network.unqualified(&name).into_iter().chain([&*name]).any(|it| swarm.has_name(id, it))
        });
        (!is_published).then_some(name)
    }

    /// Whether the name in `query` is known to belong to a container in a non-Weft network.
    pub fn is_for_engine(&self, query: &[u8], view: &View) -> bool {
        let found = asked_name(query).and_then(|name| self.search(view).find(&name));
        found.is_some_and(|found| found.addresses.is_none())
    }

    /// The policies' verdicts for forwarded queries.
    pub fn egress_filters(&self) -> &[EgressFilter] {
        &self.egress_filters
    }

    /// Rewrites the name in `query` to `NAME.NETWORK`, where `NETWORK` is the first network in the
    /// search order that contains the name. Returns `None` unless that is a non-Weft network and a
    /// Weft network contains the name too.
    ///
    /// For the bare name, the container engine might answer from the Weft network instead, in which
    /// it knows only this host's containers. [`unqualify`](crate::unqualify) converts the response.
    pub fn qualify(&self, query: &[u8], view: &View) -> Option<Vec<u8>> {
        let name = asked_name(query)?;
        let found = self.search(view).find(&name).filter(|found| found.addresses.is_none())?;
        Search { engine_sets: &SortedMap::new(), ..self.search(view) }.find(&name)?;
        let network = view.networks[found.position].names.first()?;
        crate::query::renamed(query, &format!("{name}.{network}"))
    }

    const fn search<'s>(&'s self, view: &'s View) -> Search<'s> {
        Search { view, zone: &self.zone, identities: &self.identities, engine_sets: &self.others }
    }
}

/// Copies into `sandbox` the data that only a container engine reports, from the sandbox's previous
/// version `before`: the engine's names for the sandbox's networks, and the `others` list.
fn keep_engine_data(sandbox: &mut Sandbox, before: &Sandbox) {
    sandbox.others.clone_from(&before.others);
    let is_in = |one: &&InNetwork| sandbox.networks.iter().any(|now| now.network == one.network);
    let known = before.networks.iter().filter(is_in).filter(|one| !sandbox.networks.contains(one));
    let known: Vec<InNetwork> = known.cloned().collect();
    sandbox.networks.extend(known);
}

#[cfg(test)]
mod tests {
    use simple_dns::{CLASS, Name, Packet, Question, RCODE, TYPE};
    use weft_api::{EndpointId, NetworkId};

    use super::*;
    use crate::{ContainerRecord, Upstream};

    const BLUE: NetworkId = NetworkId::from_bytes([1; 16]);

    fn container(number: u8, name: &str) -> Update {
        let endpoint = EndpointId::from_bytes([number; 16]);
        let record = ContainerRecord {
            names: vec![name.to_owned()],
            addresses: vec![[10, 1, 0, number].into()],
            ..ContainerRecord::default()
        };
        Update::Container { network: BLUE, endpoint, record, is_unreachable: false }
    }

    fn sandbox(path: &str) -> Update {
        Update::Sandbox(Sandbox {
            path: path.to_owned(),
            id: String::new(),
            engine_told: true,
            behind: Upstream::Host,
            networks: vec![InNetwork { network: BLUE, name: "blue".to_owned() }],
            others: vec!["own".to_owned()],
            netns: None,
        })
    }

    fn found(directory: &Directory, name: &str) -> Vec<String> {
        let of = [InNetwork { network: BLUE, name: "blue".to_owned() }];
        let found = directory.zone.addresses(&of, name);
        found.into_iter().flatten().map(|address| address.to_string()).collect()
    }

    fn paths(directory: &Directory) -> Vec<&str> {
        directory.sandboxes().map(|sandbox| sandbox.path.as_str()).collect()
    }

    #[test]
    fn old_records_stay_until_a_full_sync_ends() {
        let mut directory = Directory::default();
        for update in [container(1, "web"), container(2, "db"), sandbox("/a"), sandbox("/b")] {
            directory.apply(update);
        }
        assert!(!directory.apply(Update::SyncStart));
        assert_eq!(
            (found(&directory, "db"), paths(&directory)),
            (vec!["10.1.0.2".to_owned()], vec!["/a", "/b"])
        );
        // A different container now has the name `db`. Its record takes precedence over the old
        // record, which the synchronisation has not confirmed.
        assert!(!directory.apply(container(3, "db")));
        assert_eq!(found(&directory, "db"), ["10.1.0.3"]);
        assert_eq!(found(&directory, "web"), ["10.1.0.1"]);
        assert!(directory.apply(sandbox("/b")));
        assert!(directory.apply(Update::SyncEnd));
        assert_eq!(
            (found(&directory, "db"), paths(&directory)),
            (vec!["10.1.0.3".to_owned()], vec!["/b"])
        );
        assert!(found(&directory, "web").is_empty());
    }

    #[test]
    fn engine_data_is_kept_until_the_engine_reports_again() {
        let mut directory = Directory::default();
        let Update::Sandbox(mut update) = sandbox("/a") else { unreachable!("a sandbox") };
        update.networks.push(InNetwork { network: BLUE, name: "shop_blue".to_owned() });
        directory.apply(Update::Sandbox(update.clone()));
        let Update::Sandbox(fresh) = sandbox("/a") else { unreachable!("a sandbox") };
        let unread = Sandbox { others: Vec::new(), engine_told: false, ..fresh.clone() };
        directory.apply(Update::Sandbox(unread.clone()));
        let now = directory.sandboxes().next().unwrap();
        assert_eq!((&now.networks, &now.others), (&update.networks, &update.others));
        directory.apply(Update::Sandbox(Sandbox { engine_told: true, ..unread }));
        let now = directory.sandboxes().next().unwrap();
        assert_eq!((&now.networks, now.others.len()), (&fresh.networks, 0));
    }

    #[test]
    fn host_resolves_containers_and_other_names_are_refused() {
        let mut directory = Directory::default();
        directory.apply(container(1, "web"));
        let in_network = |name: &str| InNetwork { network: BLUE, name: name.to_owned() };
        let networks = vec![in_network("blue.weft"), in_network("blue")];
        assert!(directory.apply(Update::Host(Host { networks, ..Host::default() })));
        let code = |name: &str| {
            let mut packet = Packet::new_query(7);
            let (kind, name) = (TYPE::A.into(), Name::new_unchecked(name));
            packet.questions.push(Question::new(name, kind, CLASS::IN.into(), false));
            let query = packet.build_bytes_vec().unwrap();
            let answer = directory.answer_host(&query, Transport::Udp, 0).unwrap();
            let answer = Packet::parse(&answer).unwrap();
            (answer.rcode(), answer.answers.len())
        };
        assert_eq!(code("web.blue.weft"), (RCODE::NoError, 1));
        assert_eq!(code("web.blue"), (RCODE::NoError, 1));
        assert_eq!(code("db.blue.weft"), (RCODE::NameError, 0));
        assert_eq!(code("example.com"), (RCODE::Refused, 0));
    }

    #[test]
    fn inherited_rules_stay_until_the_agents_load_balancer_is_complete() {
        let Update::Container { network, endpoint, mut record, .. } = container(1, "web") else {
            unreachable!("a container")
        };
        record.serves.push([10, 1, 0, 9].into());
        let backend = Update::Container { network, endpoint, record, is_unreachable: false };
        let sync = [Update::SyncStart, Update::BalancedAtPort([BLUE].into())];
        for is_inherited in [false, true] {
            let (mut directory, state) = (Directory::default(), [backend.clone(), sandbox("/a")]);
            let inherited = state.iter().filter(|_| is_inherited);
            for update in inherited.chain(&sync).chain(&state) {
                directory.apply(update.clone());
            }
            assert_eq!(directory.backends("/a").len(), usize::from(is_inherited));
            directory.apply(Update::SyncEnd);
            assert!(directory.backends("/a").is_empty() && !directory.needs_rules());
        }
    }

    #[test]
    fn snapshot_transfers_the_whole_state() {
        let mut first = Directory::default();
        let endpoint = EndpointId::from_bytes([1; 16]);
        let away = Update::Reachability { network: BLUE, endpoint, is_unreachable: true };
        let others = |set: &str| Update::EngineNames {
            set: set.to_owned(),
            names: ["db".to_owned()].into(),
        };
        let update = [others("own"), others("unused"), container(1, "web"), container(2, "web")];
        for update in update.into_iter().chain([away, sandbox("/a"), Update::SyncEnd]) {
            first.apply(update);
        }
        let mut second = Directory::default();
        for update in first.snapshot().chain([Update::SyncEnd]) {
            second.apply(update);
        }
        assert_eq!(found(&second, "web"), ["10.1.0.2"], "the other container is unreachable");
        assert!(second.snapshot().eq(first.snapshot()));
        let others =
            second.snapshot().filter(|update| matches!(update, Update::EngineNames { .. })).count();
        assert_eq!(others, 1, "unused name sets are dropped");
        second.apply(Update::ContainerRemoved {
            network: BLUE,
            endpoint: EndpointId::from_bytes([2; 16]),
        });
        assert!(second.apply(Update::SandboxRemoved("/a".to_owned())));
        assert_eq!((found(&second, "web"), paths(&second).len()), (vec!["10.1.0.1".to_owned()], 0));
        let others =
            second.snapshot().filter(|update| matches!(update, Update::EngineNames { .. })).count();
        assert_eq!(others, 0, "the set is dropped with its last sandbox");
    }
}
