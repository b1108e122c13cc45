//! The catalog's part about single services (ADR 94).
//!
//! The catalog marks each container that has such a service's name on another host than its owner.
//! DNS, load balancing and published ports all follow that mark.

use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_names::{Project, TASKS, Update};

use super::{Catalog, Container, Network};
use crate::service::Scope;

/// A service that belongs to one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Single {
    /// The service's name, in lower case.
    pub name: String,
    /// The scope of the declaration: a label's project, or the network for a command.
    pub declared_in: Scope,
    /// The scopes of the name's other declarations, if the network's projects share the name.
    pub(crate) also_declared_in: Vec<Scope>,
    /// The containers that it applies to. That is the network if its projects share the name.
    pub scope: Scope,
    /// `None` until a host has run the service.
    pub owner: Option<NodeId>,
    /// The owner's name when it got the service, which outlasts its membership.
    pub owner_name: String,
    /// This node is the owner.
    pub is_local: bool,
    /// The DNS names of the first container, which its copies on other hosts will have too.
    pub(crate) container_names: Vec<String>,
}

impl Single {
    /// Returns `blog_db` for the service `db` that the project `blog` has declared.
    pub fn unique_name(&self) -> String {
        self.declared_in.project().map_or_else(|| self.name.clone(), |it| it.qualify(&self.name))
    }

    /// Lists the scopes of all declarations that apply to the service.
    pub fn declarations(&self) -> impl Iterator<Item = &Scope> {
        [&self.declared_in].into_iter().chain(&self.also_declared_in)
    }

    /// Lists the projects whose labels have declared the service.
    pub fn projects(&self) -> impl Iterator<Item = &Project> {
        self.declarations().filter_map(Scope::project)
    }

    /// Whether a container has the service's name, on any host.
    pub fn covers(&self, container: &Container) -> bool {
        self.scope.includes(container.project()) && container.has_name(&self.name)
    }
}

impl Network {
    /// Lists the single services, also those that have no virtual IP yet.
    pub fn singles(&self) -> &[Single] {
        &self.singles
    }

    /// Finds the single service that a lower-case name refers to for a project's containers.
    pub fn single(&self, name: &str, project: Option<&Project>) -> Option<&Single> {
        let rest = &self.singles[self.singles.partition_point(|it| *it.name < *name)..];
        rest.iter().take_while(|it| it.name == name).find(|it| it.scope.includes(project))
    }

    fn is_standby(&self, container: &Container) -> bool {
        !self.singles.is_empty()
            && container.names.iter().any(|name| {
                let single = self.single(&name.to_ascii_lowercase(), container.project());
                single.is_some_and(|it| it.owner != Some(container.node))
            })
    }

    /// Lists the names under which this host's engine may know a standby container. The engine
    /// resolves them before the agent has read that container's names. Each name has the projects
    /// that the standby may belong to.
    fn withheld_names(&self) -> SortedMap<String, Vec<Project>> {
        let mut names = SortedMap::<_, Vec<_>>::new();
        let remote = || self.singles.iter().filter(|it| !it.is_local);
        for single in remote() {
            let own = [single.name.clone(), format!("{TASKS}{}", single.name)];
            for name in own.into_iter().chain(single.container_names.iter().cloned()) {
                names.entry(name).or_default().extend(single.projects().cloned());
            }
        }
        for (_, standby) in self.containers().filter(|(_, it)| it.is_standby) {
            let project = standby.project().filter(|_| remote().any(|it| it.covers(standby)));
            for name in &standby.names {
                names.entry(name.to_ascii_lowercase()).or_default().extend(project.cloned());
            }
        }
        names
    }
}

impl Catalog {
    /// Returns the withheld names for a resolver that has an earlier snapshot's, or with `None`
    /// any. The update must precede the containers' records.
    pub fn withheld_update(&self, earlier: Option<&Self>) -> Option<Update> {
        let is_affected = |earlier: &Self| {
            self.changed_networks(earlier).into_iter().any(|id| {
                let (old, new) = (earlier.network(id), self.network(id));
                let is_standby = |id| [&old, &new].map(|it| it.record(id).map(|it| it.is_standby));
                let changed = || new.changed_since(&old).into_iter().flat_map(is_standby);
                old.singles != new.singles
                    || (!new.singles.is_empty() && changed().any(|it| it == Some(true)))
            })
        };
        if !earlier.is_none_or(is_affected) {
            return None;
        }
        let mut all = Vec::new();
        for (id, network) in self.networks().filter(|(_, it)| !it.singles.is_empty()) {
            all.extend(network.withheld_names().into_iter().map(|(name, of)| ((id, name), of)));
        }
        Some(Update::WithheldNames(all))
    }

    pub(super) fn with_standby_mark(&self, network: NetworkId, container: Container) -> Container {
        let is_standby = self.networks.get(&network).is_some_and(|it| it.is_standby(&container));
        Container { is_standby, ..container }
    }

    /// Replaces the single services of all networks, and marks their containers again.
    pub(crate) fn set_singles(&mut self, mut all: SortedMap<NetworkId, Vec<Single>>) {
        for (id, _) in self.networks() {
            all.entry(id).or_default();
        }
        for (id, singles) in all {
            let before = self.network(id);
            if *before.singles != singles {
                self.edit(id, |network| network.singles = singles.into());
                for (endpoint, container) in before.containers() {
                    self.set(id, endpoint, Some(container.clone()));
                }
            }
        }
    }
}
