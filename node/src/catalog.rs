//! The decoded containers and services of the cluster, as this node knows them (ADR 47).
//!
//! DNS, load balancing, policies, host access and `weft ps` all read this catalog. A clone is an
//! immutable snapshot that shares its memory with the original, so a reader keeps the last
//! snapshot that it has applied, and asks a newer one for the differences.

mod container;
mod duplicates;
mod projects;
mod replaced;
mod replaced_tasks;
mod singles;
mod storage;
#[cfg(test)]
mod tests;
mod tracker;
mod udp_flows;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::ranking::Ranking;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_names::{
    ContainerRecord, ContainerStatus, Project, ProjectNames, ProjectService, ProjectUpdate,
    ServiceRecord, Update,
};

use crate::peers::HostState;
use crate::service::{Scope, ScopedService};

pub use container::Container;
pub use singles::Single;
pub(crate) use tracker::Tracker;

/// The containers and services of one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    containers: SortedMap<EndpointId, Arc<Container>>,
    /// Sorted by name and scope.
    services: Arc<[ScopedService]>,
    /// The [keys](Scope::key) of the services that prefer local backends.
    local_first: Arc<BTreeSet<String>>,
    /// Sorted by name and scope.
    singles: Arc<[Single]>,
}

impl Network {
    /// Lists the containers, including those of unreachable nodes, which keep running.
    pub fn containers(&self) -> impl Iterator<Item = (EndpointId, &Container)> + Clone {
        self.containers.iter().map(|(endpoint, container)| (*endpoint, &**container))
    }

    pub(crate) fn record(&self, endpoint: EndpointId) -> Option<&Container> {
        self.containers.get(&endpoint).map(Arc::as_ref)
    }

    /// Lists the containers that differ from an earlier snapshot, including removed ones.
    pub(crate) fn changed_since(&self, earlier: &Self) -> Vec<EndpointId> {
        differences(&earlier.containers, &self.containers)
    }

    /// Lists the Weft services with a lower-case name. Each project can have one.
    pub fn services_named(&self, name: &str) -> &[ScopedService] {
        let rest = &self.services[self.services.partition_point(|it| *it.name.name < *name)..];
        &rest[..rest.partition_point(|it| it.name.name == name)]
    }

    /// Looks up a Weft service by its lower-case name and its scope.
    pub fn service(&self, name: &str, scope: &Scope) -> Option<&ScopedService> {
        let named = self.services_named(name);
        named.get(named.binary_search_by(|it| it.scope.cmp(scope)).ok()?)
    }

    /// Lists the services that a user can mean by a name, such as `web` or `blog_web`.
    pub fn find_services(&self, name: &str) -> Vec<&ScopedService> {
        let name = name.to_ascii_lowercase();
        let is_named = |it: &&ScopedService| {
            it.scope
                .project()
                .is_some_and(|project| project.is_qualified_name(&it.name.name, &name))
        };
        match self.services_named(&name) {
            [] => self.services.iter().filter(is_named).collect(),
            named => named.iter().collect(),
        }
    }

    /// Lists the services that were added, changed or removed since a snapshot.
    pub fn changed_services<'a>(&'a self, earlier: &'a Self) -> SortedSet<(&'a str, &'a Scope)> {
        let (mut old, mut new) =
            (earlier.services.iter().peekable(), self.services.iter().peekable());
        let mut names = SortedSet::new();
        while !Arc::ptr_eq(&earlier.services, &self.services) {
            let next = match (old.peek(), new.peek()) {
                (Some(a), Some(b)) if a == b => old.next().and(new.next()).and(None),
                (Some(a), b) if b.is_none_or(|b| a.id() < b.id()) => old.next(),
                (None, None) => break,
                _ => new.next(),
            };
            names.extend(next.map(ScopedService::id));
        }
        names
    }

    /// Returns the Weft services, by name. A Swarm's services appear only in [`Container::serves`].
    pub fn services(&self) -> &[ScopedService] {
        &self.services
    }

    /// Returns the containers that receive the new connections of each virtual IP.
    pub fn backends(&self) -> SortedMap<IpAddr, Vec<&Container>> {
        select_backends(self.containers().map(|(_, container)| container))
    }

    /// Returns the entries of [`Self::backends`] that may differ from an earlier snapshot's, for
    /// the clients on one node. An address that has left that map has no backends here.
    pub fn backends_since(
        &self,
        earlier: &Self,
        node: NodeId,
    ) -> SortedMap<IpAddr, Vec<&Container>> {
        let has_same_locality = self.local_first == earlier.local_first
            && (self.local_first.is_empty() || self.services == earlier.services);
        let mut changed = self.changed_since(earlier);
        changed.extend(self.containers.keys().filter(|_| !has_same_locality));
        let changed = changed.into_iter().flat_map(|id| [self.record(id), earlier.record(id)]);
        let affected: SortedSet<_> = changed.flatten().flat_map(Container::all_ips).collect();
        let all = self.containers().map(|(_, container)| container);
        let involved =
            Vec::from_iter(all.filter(|it| it.all_ips().any(|ip| affected.contains(&ip))));
        let mut backends = self.prefer_local(select_backends(involved.into_iter()), node);
        affected.into_iter().map(|ip| (ip, backends.remove(&ip).unwrap_or_default())).collect()
    }

    fn prefer_local<'c>(
        &self,
        mut backends: SortedMap<IpAddr, Vec<&'c Container>>,
        node: NodeId,
    ) -> SortedMap<IpAddr, Vec<&'c Container>> {
        for (address, all) in backends.iter_mut().filter(|_| !self.local_first.is_empty()) {
            let Some(local) = all.iter().find(|one| one.node == node) else { continue };
            let service = self.services.iter().find(|one| one.addresses.contains(address));
            let of_swarm =
                || weft_names::service_of_task(&local.names).map(str::to_ascii_lowercase);
            let key = service.map(ScopedService::key).or_else(of_swarm);
            if key.is_some_and(|key| self.local_first.contains(&key)) {
                all.retain(|one| one.node == node);
            }
        }
        backends
    }

    /// Whether a service's virtual IP prefers the backends on the client's host.
    pub fn prefers_local(&self, service: &str) -> bool {
        let key = self.find_services(service).first().map(|it| it.key());
        self.local_first.contains(&key.unwrap_or_else(|| service.to_ascii_lowercase()))
    }
}

/// Selects the backends that receive each virtual IP's new connections. An address that a container
/// has as its own is no virtual IP.
pub(crate) fn select_backends<'c>(
    containers: impl Iterator<Item = &'c Container> + Clone,
) -> SortedMap<IpAddr, Vec<&'c Container>> {
    let mut backends: SortedMap<IpAddr, Vec<&Container>> = SortedMap::new();
    for container in containers.clone() {
        for address in container.virtual_ips() {
            backends.entry(address).or_default().push(container);
        }
    }
    for address in containers.flat_map(|container| &container.addresses) {
        backends.remove(address);
    }
    for all in backends.values_mut() {
        let ranking = Ranking::of(&mut all.iter().map(|one| (one.node, one.state())));
        all.retain(|one| ranking.selects(one.state()));
    }
    backends
}

/// A container's new record, or `None` if it was removed.
pub type Change<'c> = (NetworkId, EndpointId, Option<&'c Container>);

/// The containers of the networks that this node is attached to, and the services of all networks.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    networks: Arc<SortedMap<NetworkId, Arc<Network>>>,
    is_complete: bool,
    pub(crate) projects: projects::Projects,
}

impl Catalog {
    /// Returns the catalog of a node that is in no cluster.
    pub fn without_cluster() -> Self {
        Self { is_complete: true, ..Self::default() }
    }

    /// Whether a container that is not listed can be assumed not to exist. After a start without a
    /// stored catalog, that takes until the peers' tables have arrived.
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns a network, which is empty if it is unknown.
    pub fn network(&self, id: NetworkId) -> Arc<Network> {
        self.networks.get(&id).cloned().unwrap_or_default()
    }

    /// Lists the networks that have a container or a service.
    pub fn networks(&self) -> impl Iterator<Item = (NetworkId, &Network)> {
        self.networks.iter().map(|(id, network)| (*id, &**network))
    }

    /// Looks up a container on any node.
    pub fn container(&self, network: NetworkId, endpoint: EndpointId) -> Option<&Container> {
        self.networks.get(&network)?.record(endpoint)
    }

    /// Lists the services of the networks in which this node knows a container.
    pub fn services(&self) -> impl Iterator<Item = &ScopedService> {
        let used = self.networks.values().filter(|network| !network.containers.is_empty());
        used.flat_map(|network| network.services())
    }

    /// Whether a network's names belong to projects.
    pub fn has_project_names(&self, network: NetworkId) -> bool {
        self.projects.networks.contains(&network)
    }

    /// Lists each project's names, including those of its containers that do not run.
    pub fn project_names(&self) -> impl Iterator<Item = (&Project, &ProjectNames)> {
        self.projects.names.iter().map(|(project, names)| (project, &**names))
    }

    /// Returns the scope of the service that the labels of a project's container declare.
    pub fn scope_of(&self, network: NetworkId, service: &str, project: Option<&Project>) -> Scope {
        let known = self.networks.get(&network);
        let is_shared = known.is_some_and(|it| it.service(service, &Scope::Network).is_some());
        if is_shared || !self.has_project_names(network) {
            return Scope::Network;
        }
        Scope::Project(project.cloned())
    }

    /// Whether nothing has changed since an earlier snapshot. This takes constant time.
    pub fn is_unchanged_since(&self, earlier: &Self) -> bool {
        Arc::ptr_eq(&self.networks, &earlier.networks)
            && self.is_complete == earlier.is_complete
            && self.projects.is_unchanged_since(&earlier.projects)
    }

    /// Lists the networks that differ from an earlier snapshot, including removed ones.
    pub fn changed_networks(&self, earlier: &Self) -> Vec<NetworkId> {
        differences(&earlier.networks, &self.networks)
    }

    /// Lists the containers that differ from an earlier snapshot. Removals come last, so that a
    /// name that moves to another container resolves throughout.
    pub fn changes_since(&self, earlier: &Self) -> Vec<Change<'_>> {
        let mut changes = Vec::new();
        for id in self.changed_networks(earlier) {
            let changed = self.network(id).changed_since(&earlier.network(id)).into_iter();
            changes.extend(changed.map(|endpoint| (id, endpoint, self.container(id, endpoint))));
        }
        changes.shared_sort_by_key(|(.., container)| container.is_none());
        changes
    }

    /// Returns the container records for a resolver that has those of an earlier snapshot.
    pub fn dns_updates(&self, earlier: &Self) -> Vec<Update> {
        let is_named = |one: &&Container| !one.names.is_empty();
        let mut updates = Vec::new();
        for (network, endpoint, container) in self.changes_since(earlier) {
            if let Some(container) = container.filter(is_named) {
                let Container { node, sandbox, names, addresses, membership, .. } =
                    container.clone();
                let old = earlier.container(network, endpoint);
                if !membership.is_empty() || old.is_some_and(|old| old.project().is_some()) {
                    let update = ProjectUpdate::Member(network, endpoint, membership);
                    updates.push(Update::Projects(update));
                }
                let id = sandbox.map(|sandbox| format!("{node}/{sandbox}"));
                updates.extend(id.map(|id| Update::Identity(network, endpoint, id)));
                if weft_names::service_of_task(&names).is_some() {
                    updates.push(Update::TaskReadiness(network, endpoint, container.is_ready));
                }
                let serves = container.virtual_ips().collect();
                let mut record = ContainerRecord { names, addresses, serves };
                if container.is_standby {
                    (record.names, record.serves) = (Vec::new(), Vec::new());
                }
                let is_unreachable = matches!(container.host, HostState::Offline | HostState::Lost);
                updates.push(Update::Container { network, endpoint, record, is_unreachable });
                let status = ContainerStatus {
                    node,
                    state: container.state(),
                    keeps_udp_flows: container.keeps_udp_flows(),
                    is_gone: container.host == HostState::Lost
                        || container.is_replaced
                        || container.is_standby,
                };
                updates.push(Update::ContainerStatus(network, endpoint, status));
            } else if earlier.container(network, endpoint).as_ref().is_some_and(is_named) {
                updates.push(Update::ContainerRemoved { network, endpoint });
            }
        }
        updates
    }

    /// Returns the projects' names and the networks' modes for a resolver that has an earlier
    /// snapshot's, or with `None` any.
    pub fn project_updates(&self, earlier: Option<&Self>) -> impl Iterator<Item = Update> {
        self.projects.updates(earlier.map(|it| &it.projects)).into_iter().map(Update::Projects)
    }

    /// Like [`Self::project_updates`], for [`Self::services`]. Removals come last, so that a name
    /// resolves throughout while its service changes its scope.
    pub fn service_updates(&self, earlier: Option<&Self>) -> Vec<Update> {
        let Some(earlier) = earlier else {
            let (mut shared, mut of_projects) = (Vec::new(), Vec::new());
            for service in self.services() {
                match dns_record(service.network, service.id(), service.addresses.clone()) {
                    DnsService::Shared(record) => shared.push(record),
                    DnsService::OfProject(record) => of_projects.push(record),
                }
            }
            let of_projects = Update::Projects(ProjectUpdate::AllServices(of_projects));
            return vec![of_projects, Update::Services(shared)];
        };
        let (mut updates, mut removals) = (Vec::new(), Vec::new());
        for network in self.changed_networks(earlier) {
            let is_used = |it: &Arc<Network>| !it.containers.is_empty();
            let of = |it: &Self| Some(it.network(network)).filter(is_used).unwrap_or_default();
            let (old, new) = (of(earlier), of(self));
            for (name, scope) in new.changed_services(&old) {
                // The resolver has one record for both of these scopes.
                let alike: &[Scope] = &[Scope::Unassigned, Scope::Project(None)];
                let scopes =
                    if alike.contains(scope) { alike } else { std::slice::from_ref(scope) };
                let services = scopes.iter().filter_map(|scope| new.service(name, scope));
                let addresses = Vec::from_iter(services.flat_map(|it| &it.addresses).copied());
                let list = if addresses.is_empty() { &mut removals } else { &mut updates };
                list.push(match dns_record(network, (name, scope), addresses) {
                    DnsService::Shared(record) => Update::Service(record),
                    DnsService::OfProject(it) => Update::Projects(ProjectUpdate::Service(it)),
                });
            }
        }
        updates.append(&mut removals);
        updates
    }

    fn set(&mut self, network: NetworkId, endpoint: EndpointId, container: Option<Container>) {
        let container = container.map(|it| self.with_standby_mark(network, it));
        if self.container(network, endpoint) != container.as_ref() {
            self.edit(network, |network| match container {
                Some(container) => {
                    network.containers.insert(endpoint, Arc::new(container));
                }
                None => {
                    network.containers.remove(&endpoint);
                }
            });
        }
    }

    fn edit(&mut self, id: NetworkId, change: impl FnOnce(&mut Network)) {
        let networks = Arc::make_mut(&mut self.networks);
        let network = Arc::make_mut(networks.entry(id).or_default());
        change(network);
        if network.containers.is_empty()
            && network.services.is_empty()
            && network.local_first.is_empty()
            && network.singles.is_empty()
        {
            networks.remove(&id);
        }
    }
}

/// A service as a resolver stores it.
enum DnsService {
    Shared(ServiceRecord),
    OfProject(ProjectService),
}

fn dns_record(network: NetworkId, id: (&str, &Scope), addresses: Vec<IpAddr>) -> DnsService {
    let (name, project) = (id.0.to_owned(), id.1.project().cloned());
    if *id.1 == Scope::Network {
        return DnsService::Shared(ServiceRecord { network, name, addresses });
    }
    DnsService::OfProject(ProjectService { network, name, project, addresses })
}

/// Returns the keys whose values two maps do not share, in one pass over both.
fn differences<K: Ord + Clone, V>(
    old: &SortedMap<K, Arc<V>>,
    new: &SortedMap<K, Arc<V>>,
) -> Vec<K> {
    let (mut keys, mut old) = (Vec::new(), old.iter().peekable());
    for (key, value) in new {
        while let Some((removed, _)) = old.next_if(|(other, _)| *other < key) {
            keys.push(removed.clone());
        }
        let before = old.next_if(|(other, _)| *other == key);
        if before.is_none_or(|(_, before)| !Arc::ptr_eq(before, value)) {
            keys.push(key.clone());
        }
    }
    keys.extend(old.map(|(removed, _)| removed.clone()));
    keys
}
