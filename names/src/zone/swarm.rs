//! Resolves the names of Swarm services and tasks as a Docker Engine does (ADR 52).

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};
use weft_collections::{SortedMap, SortedSet};

use super::{Names, Purpose, Selection, TASKS, Zone};

/// A Swarm service in one network, as a manager has published it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwarmRecord {
    /// The network.
    pub network: NetworkId,
    /// The service's name.
    pub name: String,
    /// The service's aliases in the network.
    pub aliases: Vec<String>,
    /// The virtual IPs. `None` for DNS round robin.
    pub addresses: Option<Vec<IpAddr>>,
}

/// Returns the service of a Swarm task, given the task's DNS names. A task's first name starts with
/// `SERVICE.`, and it also has the name `tasks.SERVICE`.
pub fn service_of_task(names: &[String]) -> Option<&str> {
    let (service, _) = names.first()?.split_once('.')?;
    names.iter().any(|name| name.strip_prefix(TASKS) == Some(service)).then_some(service)
}

/// A network, and a name in lower case.
type Key = (NetworkId, String);

#[derive(Debug, Default)]
pub(crate) struct Swarm {
    services: SortedMap<Key, SwarmRecord>,
    /// The lower-case names of the services that have each alias.
    by_alias: SortedMap<Key, Vec<String>>,
    /// Whether each task is ready.
    pub(crate) readiness: SortedMap<(NetworkId, EndpointId), bool>,
}

impl Zone {
    /// Whether a network has a ready task of a service that no manager has published.
    pub(crate) fn has_unpublished_service(&self, network: NetworkId) -> bool {
        let entries = self.networks.get(&network).into_iter().flat_map(|all| &all.entries);
        entries
            .filter(|(id, entry)| !entry.is_unreachable && !self.swarm.hides(network, **id))
            .filter_map(|(_, entry)| service_of_task(&entry.record.names))
            .any(|name| !self.swarm.services.contains_key(&(network, name.to_ascii_lowercase())))
    }
}

impl Swarm {
    pub(crate) fn set_services(&mut self, all: Vec<SwarmRecord>) {
        self.services.clear();
        self.by_alias.clear();
        for service in all {
            let name = service.name.to_ascii_lowercase();
            for alias in &service.aliases {
                let key = (service.network, alias.to_ascii_lowercase());
                self.by_alias.entry(key).or_default().push(name.clone());
            }
            self.services.insert((service.network, name), service);
        }
    }

    pub(crate) fn services(&self) -> Vec<SwarmRecord> {
        self.services.values().cloned().collect()
    }

    /// Whether a published service has this lower-case name or alias.
    pub(crate) fn has_name(&self, network: NetworkId, name: &str) -> bool {
        let key = (network, name.to_owned());
        self.services.contains_key(&key) || self.by_alias.contains_key(&key)
    }

    pub(crate) fn has_virtual_ip(&self, network: NetworkId, address: IpAddr) -> bool {
        let services = self.services.values().filter(|service| service.network == network);
        services.filter_map(|service| service.addresses.as_ref()).any(|all| all.contains(&address))
    }

    /// Whether an endpoint belongs to a task that is starting or stopping, which has no names.
    pub(super) fn hides(&self, network: NetworkId, endpoint: EndpointId) -> bool {
        self.readiness.get(&(network, endpoint)) == Some(&false)
    }

    /// Lists the tasks of the services that a manager has published with a lower-case alias.
    pub(super) fn aliased_tasks(
        &self,
        network: NetworkId,
        all: &Names,
        alias: &str,
    ) -> Vec<EndpointId> {
        let services = self.by_alias.get(&(network, alias.to_owned())).into_iter().flatten();
        services.flat_map(|service| all.holders(&format!("{TASKS}{service}"))).collect()
    }

    /// Selects the containers and Swarm services that have a lower-case name. `holders` are the
    /// candidates among the containers with that name, and `admits` filters containers and tasks.
    pub(super) fn select(
        &self,
        network: NetworkId,
        all: &Names,
        (name, purpose): (&str, Purpose),
        (holders, admits): (&[EndpointId], &dyn Fn(EndpointId) -> bool),
    ) -> Option<Selection> {
        let bare = name.strip_prefix(TASKS).unwrap_or(name);
        let aliased = self.by_alias.get(&(network, bare.to_owned())).into_iter().flatten();
        let mut services: BTreeSet<String> = aliased.cloned().collect();
        let (mut containers, tasks_name) = (SortedSet::new(), format!("{TASKS}{bare}"));
        for id in holders.iter().filter(|id| admits(**id)) {
            let (entry, names) = (&all.entries[id], &all.entries[id].record.names);
            let is_of_service = || names.iter().any(|one| one.eq_ignore_ascii_case(&tasks_name));
            let is_published = |name: &str| self.services.contains_key(&(network, name.to_owned()));
            match service_of_task(names).filter(|_| is_of_service()).map(str::to_ascii_lowercase) {
                // A failed node cannot withdraw a removed alias, so only the published ones count.
                Some(own) if entry.is_unreachable && own != bare && is_published(&own) => {}
                Some(own) => drop(services.insert(own)),
                None if self.hides(network, *id) => {}
                None => _ = containers.insert(*id),
            }
        }
        let with_tasks = |service: String| {
            let mut tasks = self.ready_tasks(network, all, &service);
            tasks.retain(|id| admits(*id));
            (tasks, service)
        };
        let services: Vec<_> = services.into_iter().map(with_tasks).collect();
        let tasks = services.iter().flat_map(|(tasks, _)| tasks);
        let endpoints = all.listed(containers.iter().chain(tasks), purpose);
        let mut addresses = all.addresses(&(&containers & &endpoints));
        for (tasks, service) in services {
            let tasks = &tasks & &endpoints;
            let vips = self.virtual_ips(&(network, service), all, &tasks);
            let uses_vips = bare == name && !vips.is_empty();
            addresses.extend(if uses_vips { vips } else { all.addresses(&tasks) });
        }
        (!endpoints.is_empty()).then_some(Selection { endpoints, addresses })
    }

    fn ready_tasks(&self, network: NetworkId, all: &Names, service: &str) -> SortedSet<EndpointId> {
        let named = all.by_name.get(&format!("{TASKS}{service}")).into_iter().flatten();
        let tasks = named.filter(|id| {
            let own = service_of_task(&all.entries[*id].record.names);
            own.is_some_and(|own| own.eq_ignore_ascii_case(service))
        });
        let is_backend = |id: &EndpointId| !all.entries[id].record.serves.is_empty();
        let has_backends = tasks.clone().any(is_backend);
        // A failed node cannot withdraw the tasks of a removed service.
        let is_removed = !self.services.contains_key(&(network, service.to_owned()))
            && self.services.keys().any(|(of, _)| *of == network);
        let ready = tasks.filter(|id| {
            let reported = self.readiness.get(&(network, **id)).copied();
            reported.unwrap_or_else(|| !has_backends || is_backend(id))
                && !(is_removed && all.entries[*id].is_unreachable)
        });
        ready.copied().collect()
    }

    /// Returns the virtual IPs that reach the tasks, and prefers those that a manager published.
    fn virtual_ips(
        &self,
        key: &Key,
        all: &Names,
        tasks: &SortedSet<EndpointId>,
    ) -> BTreeSet<IpAddr> {
        let published = self.services.get(key).map_or(Some(&[][..]), |it| it.addresses.as_deref());
        let Some(published) = published else { return BTreeSet::new() };
        let served = tasks.iter().flat_map(|id| &all.entries[id].record.serves).copied();
        let (current, others): (BTreeSet<IpAddr>, _) = served
            .filter(|address| !all.by_address.contains_key(address))
            .partition(|address| published.contains(address));
        if current.is_empty() { others } else { current }
    }
}
