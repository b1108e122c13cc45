//! Resolves names in the networks whose names belong to projects (ADR 93).

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId};
use weft_collections::{SortedMap, SortedSet};

use super::{Names, Purpose, Selection, TASKS, Zone, remove_from_index};
use crate::projects::{
    Choice, Membership, NameKind, Project, ProjectNames, ProjectService, ProjectUpdate,
};

type Endpoint = (NetworkId, EndpointId);
/// A network, and a name in lower case.
type Key = (NetworkId, String);

/// What the resolver knows about projects.
#[derive(Debug, Default)]
pub(crate) struct Projects {
    networks: BTreeSet<NetworkId>,
    members: SortedMap<Endpoint, Membership>,
    by_project: SortedMap<Project, SortedSet<Endpoint>>,
    names: SortedMap<Project, ProjectNames>,
    /// The projects that have each of the `names`.
    by_name: SortedMap<String, SortedSet<Project>>,
    /// The services by name and project. A project's service is also listed under its unique name.
    services: SortedMap<Key, SortedMap<Option<Project>, ProjectService>>,
}

impl Projects {
    pub(crate) fn apply(&mut self, update: ProjectUpdate) {
        match update {
            ProjectUpdate::Networks(all) => self.networks = all,
            ProjectUpdate::Member(network, id, new) => self.set_member((network, id), new),
            ProjectUpdate::Names(project, names) => self.set_names(project, names),
            ProjectUpdate::AllNames(all) => {
                (self.names, self.by_name) = Default::default();
                all.into_iter().for_each(|(project, names)| self.set_names(project, names));
            }
            ProjectUpdate::Service(service) => self.set_service(&service),
            ProjectUpdate::AllServices(all) => {
                self.services.clear();
                all.iter().for_each(|service| self.set_service(service));
            }
        }
    }

    /// Returns the whole state, for the resolver that replaces this one.
    pub(crate) fn snapshot(&self) -> Vec<ProjectUpdate> {
        let mut services = Vec::new();
        for ((_, name), all) in &self.services {
            services.extend(all.values().filter(|it| it.name == *name).cloned());
        }
        let names = self.names.iter().map(|(project, names)| (project.clone(), names.clone()));
        let mut updates = vec![
            ProjectUpdate::Networks(self.networks.clone()),
            ProjectUpdate::AllNames(names.collect()),
            ProjectUpdate::AllServices(services),
        ];
        for ((network, id), membership) in &self.members {
            updates.push(ProjectUpdate::Member(*network, *id, membership.clone()));
        }
        updates
    }

    pub(crate) fn set_member(&mut self, endpoint: Endpoint, new: Membership) {
        if let Some(project) = self.members.remove(&endpoint).and_then(|old| old.project) {
            remove_from_index(&mut self.by_project, &project, endpoint);
        }
        if let Some(project) = new.project.clone() {
            self.by_project.entry(project).or_default().insert(endpoint);
            self.members.insert(endpoint, new);
        }
    }

    fn set_names(&mut self, project: Project, new: ProjectNames) {
        let old = self.names.remove(&project).unwrap_or_default();
        old.all.iter().for_each(|name| remove_from_index(&mut self.by_name, name, project.clone()));
        for name in &new.all {
            self.by_name.entry(name.clone()).or_default().insert(project.clone());
        }
        if new != ProjectNames::default() {
            self.names.insert(project, new);
        }
    }

    fn set_service(&mut self, service: &ProjectService) {
        let unique = service.project.as_ref().map(|project| project.qualify(&service.name));
        for name in unique.into_iter().chain([service.name.clone()]) {
            let key = (service.network, name);
            let all = self.services.entry(key.clone()).or_default();
            all.remove(&service.project);
            if !service.addresses.is_empty() {
                all.insert(service.project.clone(), service.clone());
            } else if all.is_empty() {
                self.services.remove(&key);
            }
        }
    }

    /// Whether a network's names belong to projects.
    pub(crate) fn covers(&self, network: NetworkId) -> bool {
        self.networks.contains(&network)
    }

    pub(crate) fn of(&self, network: NetworkId, endpoint: EndpointId) -> Option<&Project> {
        self.members.get(&(network, endpoint))?.project.as_ref()
    }

    /// Lists the services with a lower-case name: only that of `project`, or those of all projects.
    fn services_named(
        &self,
        network: NetworkId,
        name: &str,
        project: Option<&Project>,
    ) -> Vec<&ProjectService> {
        let Some(all) = self.services.get(&(network, name.to_owned())) else { return Vec::new() };
        match project {
            Some(project) => Vec::from_iter(all.get(&Some(project.clone()))),
            None => all.values().collect(),
        }
    }
}

impl Zone {
    /// Removes the memberships of the containers that have no record.
    pub(super) fn drop_unused_members(&mut self) {
        let all = self.projects.members.keys().copied();
        for endpoint in Vec::from_iter(all.filter(|(of, id)| self.get(*of, *id).is_none())) {
            self.projects.set_member(endpoint, Membership::default());
        }
    }

    /// Whether a project has a lower-case name, in any network.
    pub(crate) fn project_has(&self, project: &Project, name: &str) -> bool {
        let bare = name.strip_prefix(TASKS).unwrap_or(name);
        let has_name = |(network, id): &Endpoint| {
            let holders = self.networks.get(network).and_then(|it| it.by_name.get(bare));
            holders.is_some_and(|all| all.contains(id))
        };
        self.projects.names.get(project).is_some_and(|names| names.all.contains(bare))
            || self.projects.by_project.get(project).is_some_and(|all| all.iter().any(has_name))
    }

    /// Whether the answer for a lower-case name in a network depends on the client's project: the
    /// name is one project's, and another project or container has it too. Besides the network's
    /// projects, only that of the client counts.
    pub(crate) fn is_contested(
        &self,
        network: NetworkId,
        name: &str,
        client: Option<&Project>,
    ) -> bool {
        let (bare, projects) = (name.strip_prefix(TASKS).unwrap_or(name), &self.projects);
        if !self.has_project_names(network, bare) {
            return false;
        }
        let holders = self.networks.get(&network).and_then(|it| it.by_name.get(bare));
        let running = holders.into_iter().flatten().map(|id| projects.of(network, *id));
        let others = projects.by_name.get(bare).into_iter().flatten();
        let others = others.filter(|it| projects.names[*it].networks.contains_key(&network));
        let own = client.filter(|project| self.project_has(project, bare));
        let mut all = running.chain(others.chain(own).map(Some));
        all.next().is_some_and(|first| all.any(|other| other != first))
    }

    /// Lists the projects that have a name as more than an alias, also if its container is stopped.
    pub(crate) fn reserving(
        &self,
        network: NetworkId,
        name: &str,
    ) -> Vec<(Option<&Project>, NameKind)> {
        let (bare, projects) = (name.strip_prefix(TASKS).unwrap_or(name), &self.projects);
        let all = projects.by_name.get(bare).into_iter().flatten();
        all.filter_map(|it| Some((Some(it), projects.names[it].kind_in(network, bare)?))).collect()
    }

    pub(super) fn is_network_service(&self, network: NetworkId, name: &str) -> bool {
        self.services.contains_key(&(network, name.to_owned()))
    }

    /// Whether a lower-case name is a service's or a container's own, and not only an alias.
    pub(crate) fn is_unique(&self, network: NetworkId, name: &str) -> bool {
        self.is_network_service(network, name)
            || self.choose(network, name).rule != crate::NameRule::AllProjects
    }

    /// Selects the projects for a client whose project lacks a lower-case name.
    pub(super) fn choose(&self, network: NetworkId, name: &str) -> Choice {
        let bare = name.strip_prefix(TASKS).unwrap_or(name);
        let names = self.networks.get(&network);
        let holders = names.into_iter().flat_map(|names| {
            let mut all = names.holders(name);
            all.extend(names.holders(bare).into_iter().filter(|_| bare != name));
            all.extend(self.swarm.aliased_tasks(network, names, bare));
            all.into_iter().map(move |id| {
                let membership = self.projects.members.get(&(network, id));
                let kind = NameKind::of(name, &names.entries[&id].record.names, membership);
                (self.projects.of(network, id), kind)
            })
        });
        let choice = Choice::among(&mut holders.chain(self.reserving(network, bare)));
        // A label can name its service after any alias, so `a_b` and `c` precede `a` and `b_c`.
        let mut services = self.projects.services_named(network, bare, None);
        services.retain(|it| it.name != bare && choice.rule != crate::NameRule::ServiceName);
        if services.is_empty() {
            return choice;
        }
        Choice::among(&mut services.into_iter().map(|it| (it.project.as_ref(), NameKind::Service)))
    }

    /// Looks up a lower-case name. `own` is the client's project, if that project has the name.
    /// Also returns the virtual IPs of the selected projects' services, with or without backends.
    pub(crate) fn select_in_projects(
        &self,
        network: NetworkId,
        name: &str,
        own: Option<&Project>,
    ) -> Option<(Selection, BTreeSet<IpAddr>)> {
        let names = self.networks.get(&network)?;
        let bare = name.strip_prefix(TASKS).unwrap_or(name);
        let choice = own.map_or_else(|| self.choose(network, name), Choice::own);
        let mut services = self.projects.services_named(network, bare, own);
        services.retain(|service| choice.admits(service.project.as_ref()));
        let project_of = |id: EndpointId| self.projects.of(network, id);
        let has_service =
            |id| services.binary_search_by(|it| it.project.as_ref().cmp(&project_of(id))).is_ok();
        let holders = |name: &str| match own {
            Some(project) => self.holders_in(project, network, names, name),
            None => names.holders(name),
        };
        let select = |holders: &[EndpointId], admits: &dyn Fn(EndpointId) -> bool| {
            let admits = |id| choice.admits(project_of(id)) && admits(id);
            self.swarm.select(network, names, (name, Purpose::of(name)), (holders, &admits))
        };
        if bare != name {
            let mut all = holders(name);
            all.extend(holders(bare).into_iter().filter(|id| has_service(*id)));
            return Some((select(&all, &|_| true)?, BTreeSet::new()));
        }
        let (holders, ips) = (holders(name), services.iter().flat_map(|it| &it.addresses));
        let ips: BTreeSet<IpAddr> = ips.copied().collect();
        let direct = select(&holders, &|id| !has_service(id));
        match names.with_backends(direct, &ips) {
            Some(selection) => Some((selection, BTreeSet::new())),
            None => Some((select(&holders, &|_| true)?, ips)),
        }
    }

    /// Returns the virtual IPs of the services with a lower-case name, for a client that finds no
    /// container. Those of the client's project take precedence.
    pub(crate) fn idle_project_services(
        &self,
        network: NetworkId,
        name: &str,
        client: Option<&Project>,
    ) -> Option<BTreeSet<IpAddr>> {
        let own = client.map(|it| self.projects.services_named(network, name, Some(it)));
        let mut services = own.unwrap_or_default();
        if services.is_empty() && !client.is_some_and(|it| self.project_has(it, name)) {
            let choice = self.choose(network, name);
            services = self.projects.services_named(network, name, None);
            if choice.rule != crate::NameRule::AllProjects {
                services.retain(|service| choice.admits(service.project.as_ref()));
            }
        }
        let addresses = services.into_iter().flat_map(|service| &service.addresses);
        Some(addresses.copied().collect()).filter(|all: &BTreeSet<_>| !all.is_empty())
    }

    /// Lists a project's containers with a name. The cost does not depend on the other projects.
    fn holders_in(
        &self,
        project: &Project,
        network: NetworkId,
        names: &Names,
        name: &str,
    ) -> Vec<EndpointId> {
        let Some(holders) = names.by_name.get(name) else { return Vec::new() };
        let members = self.projects.by_project.get(project).into_iter().flatten();
        members.filter(|(of, id)| *of == network && holders.contains(id)).map(|it| it.1).collect()
    }
}

impl Names {
    /// Adds the virtual IPs that have a backend to `direct`, and ranks both kinds of containers
    /// together, so that a project on a failed host gets no connections while another one works.
    fn with_backends(
        &self,
        direct: Option<Selection>,
        virtual_ips: &BTreeSet<IpAddr>,
    ) -> Option<Selection> {
        let backends = |ip: &IpAddr| self.by_virtual.get(ip).into_iter().flatten();
        if !virtual_ips.iter().any(|ip| self.by_virtual.contains_key(ip)) {
            return direct;
        }
        let others = direct.iter().flat_map(|it| &it.endpoints);
        let all = virtual_ips.iter().flat_map(backends).chain(others);
        let endpoints = self.listed(all, Purpose::Connecting);
        let used = virtual_ips.iter().filter(|ip| backends(ip).any(|id| endpoints.contains(id)));
        let mut addresses: BTreeSet<IpAddr> = used.copied().collect();
        let direct = direct.filter(|it| !it.endpoints.is_disjoint(&endpoints));
        addresses.extend(direct.into_iter().flat_map(|it| it.addresses));
        Some(Selection { endpoints, addresses })
    }
}
