//! Remembers which containers had an address, and which have just started.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::NetworkId;
use weft_collections::{SharedSort, SortedMap};
use weft_names::{Membership, service_of_task};
use weft_node::catalog::{Catalog, Container};

/// The number of released addresses that are remembered.
const RELEASED_MAX: usize = 4096;
/// How long a container's start is remembered.
const START_RETENTION: Duration = Duration::from_secs(900);

/// The last container that had an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerOwner {
    /// The container's name.
    pub name: String,
    /// The name that its replicas share.
    pub workload: String,
    /// Its DNS names.
    pub names: Vec<String>,
    /// The address of a running container that has its name, or that runs its service.
    pub moved_to: Option<IpAddr>,
    /// Whether such a container runs, also at the same address.
    pub has_successor: bool,
}

impl FormerOwner {
    fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own.eq_ignore_ascii_case(name))
    }
}

/// The recent changes of the catalog's addresses.
#[derive(Debug, Default)]
pub struct Owners {
    catalog: Option<Catalog>,
    released: SortedMap<(NetworkId, IpAddr), (FormerOwner, Instant)>,
    /// The address that each lower-case DNS name has released last.
    released_names: SortedMap<(NetworkId, String), IpAddr>,
    names_after_cleanup: usize,
    started: SortedMap<(NetworkId, IpAddr), Instant>,
}

impl Owners {
    /// Records the changes since the last call. The containers of the first call count as old.
    pub fn update(&mut self, catalog: &Catalog, now: Instant) {
        let Some(earlier) = self.catalog.replace(catalog.clone()) else { return };
        for (network, endpoint, new) in catalog.changes_since(&earlier) {
            let old = earlier.container(network, endpoint);
            let has = |container: Option<&Container>, address| {
                container.is_some_and(|it| it.addresses.contains(address))
            };
            for address in new.iter().flat_map(|it| &it.addresses).filter(|ip| !has(old, ip)) {
                self.started.insert((network, *address), now);
            }
            // A container's names can be withdrawn before its addresses.
            let is_named = |container: &&Container| !container.names.is_empty();
            let Some(old) = old.filter(is_named) else { continue };
            for address in old.addresses.iter().filter(|ip| !has(new.filter(is_named), ip)) {
                let (name, names) = (old.display_name(endpoint), old.names.clone());
                let keys = names.iter().map(|name| (network, name.to_ascii_lowercase()));
                self.released_names.extend(keys.map(|key| (key, *address)));
                let owner = FormerOwner {
                    name,
                    workload: workload(old),
                    names,
                    moved_to: None,
                    has_successor: false,
                };
                self.released.insert((network, *address), (owner, now));
            }
        }
        self.started.retain(|_, at| now < *at + START_RETENTION);
        if self.released.len() > RELEASED_MAX {
            let mut all = Vec::from_iter(std::mem::take(&mut self.released));
            all.shared_sort_by_key(|(_, (_, at))| std::cmp::Reverse(*at));
            self.released = all.into_iter().take(RELEASED_MAX * 3 / 4).collect();
        }
        if self.released_names.len() > self.names_after_cleanup * 2 + RELEASED_MAX {
            let released = &self.released;
            self.released_names.retain(|(network, name), address| {
                released.get(&(*network, *address)).is_some_and(|(owner, _)| owner.has_name(name))
            });
            self.names_after_cleanup = self.released_names.len();
        }
    }

    /// Returns the last container that released an address. Another container may have it now.
    pub fn former_owner(&self, network: NetworkId, address: IpAddr) -> Option<FormerOwner> {
        let (owner, _) = self.released.get(&(network, address))?;
        let known = self.catalog.as_ref()?.network(network);
        let successors = known.containers().map(|(_, it)| it).filter(|it| {
            it.has_name(&owner.name)
                || it.names.iter().any(|name| owner.names.contains(name))
                    && workload(it) == owner.workload
        });
        let mut addresses = successors.flat_map(|it| it.addresses.iter().copied()).peekable();
        let has_successor = addresses.peek().is_some();
        let moved_to = addresses.find(|ip| *ip != address && ip.is_ipv4() == address.is_ipv4());
        Some(FormerOwner { moved_to, has_successor, ..owner.clone() })
    }

    /// Returns the last container that released a lower-case DNS name. Others may still have it.
    pub fn former_with_name(&self, network: NetworkId, name: &str) -> Option<&FormerOwner> {
        let address = *self.released_names.get(&(network, name.to_owned()))?;
        let (owner, _) = self.released.get(&(network, address))?;
        owner.has_name(name).then_some(owner)
    }

    /// Lists the running containers that have each of these lower-case names, in all networks.
    pub fn running_with_names<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
    ) -> SortedMap<&'a str, Vec<(NetworkId, &Container)>> {
        let mut all: SortedMap<_, _> = names.map(|name| (name, Vec::new())).collect();
        let catalog = self.catalog.as_ref().filter(|_| !all.is_empty());
        for (network, known) in catalog.into_iter().flat_map(Catalog::networks) {
            for (_, container) in known.containers() {
                for name in &container.names {
                    if let Some(owners) = all.get_mut(name.to_ascii_lowercase().as_str()) {
                        owners.push((network, container));
                    }
                }
            }
        }
        all
    }

    /// Returns when a container took an address, if that was recently.
    pub fn started(&self, network: NetworkId, address: IpAddr) -> Option<Instant> {
        self.started.get(&(network, address)).copied()
    }
}

/// Returns the name that a container's replicas share: `PROJECT/SERVICE` for Compose, the service's
/// name for a Swarm task, and otherwise the container's name.
pub fn workload(container: &Container) -> String {
    let name = container.names.first().map_or("", String::as_str);
    let Membership { project, service } = &container.membership;
    let of_compose = || Some(format!("{}/{}", project.as_ref()?, service.as_ref()?));
    let of_swarm = service_of_task(&container.names).map(str::to_owned);
    of_swarm.or_else(of_compose).unwrap_or_else(|| name.to_owned())
}
