//! Resolves a name in a container's ordered list of networks (its view): which network has the
//! name, and with which addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId};
use weft_collections::{SortedMap, SortedSet};

use crate::projects::Project;
use crate::view::{View, ViewNetwork};
use crate::zone::swarm::service_of_task;
use crate::zone::{Selection, Zone};

type Endpoint = (NetworkId, EndpointId);

/// Which endpoints belong to the same container.
#[derive(Debug, Default)]
pub(crate) struct Identities {
    by_endpoint: SortedMap<Endpoint, String>,
    by_container: SortedMap<String, SortedSet<Endpoint>>,
}

impl Identities {
    pub(crate) fn insert(&mut self, endpoint: Endpoint, container: String) {
        self.remove(endpoint);
        self.by_container.entry(container.clone()).or_default().insert(endpoint);
        self.by_endpoint.insert(endpoint, container);
    }

    pub(crate) fn remove(&mut self, endpoint: Endpoint) {
        if let Some(container) = self.by_endpoint.remove(&endpoint) {
            crate::zone::remove_from_index(&mut self.by_container, &container, endpoint);
        }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (&Endpoint, &String)> {
        self.by_endpoint.iter()
    }

    /// Returns the endpoints in `network` that belong to the same container as the endpoint `of`.
    fn siblings(&self, of: Endpoint, network: NetworkId) -> impl Iterator<Item = EndpointId> {
        let all = self.by_endpoint.get(&of).and_then(|container| self.by_container.get(container));
        all.into_iter().flatten().filter(move |one| one.0 == network).map(|one| one.1)
    }
}

/// The records that a search reads.
pub(crate) struct Search<'s> {
    pub(crate) view: &'s View,
    pub(crate) zone: &'s Zone,
    pub(crate) identities: &'s Identities,
    pub(crate) engine_sets: &'s SortedMap<String, BTreeSet<String>>,
}

/// The result of a DNS name search: the first network in the search order that contains the name.
pub(crate) struct Found {
    /// The network's index in the search order.
    pub(crate) position: usize,
    /// The name's addresses. `None` in a non-Weft network, whose addresses only the container
    /// engine knows.
    pub(crate) addresses: Option<BTreeSet<IpAddr>>,
}

impl Search<'_> {
    /// Searches the networks in order for a name. As in Docker, a match of the whole name takes
    /// precedence over reading it as `NAME.NETWORK`, and `--link` aliases take precedence over
    /// container names. The exception is a name that [qualifies a project's](Self::is_claimed).
    pub(crate) fn find(&self, name: &str) -> Option<Found> {
        let name = name.to_ascii_lowercase();
        let is_claimed = self.is_claimed(&name);
        for (is_complete, is_link) in [(true, true), (true, false), (false, true), (false, false)] {
            for (position, network) in self.view.networks.iter().enumerate() {
                let name = if is_complete { Some(&*name) } else { network.unqualified(&name) };
                let Some(name) = name else { continue };
                let link = network.links.get(name);
                if link.is_some() != is_link {
                    continue;
                }
                let name = link.map_or(name, String::as_str);
                let Some(id) = network.id else {
                    let set = self.engine_sets.get(&network.engine_set);
                    if !network.is_opaque
                        && set.is_some_and(|names| names.contains(name))
                        && !self.is_own_standby(name)
                    {
                        return Some(Found { position, addresses: None });
                    }
                    continue;
                };
                if is_complete && !is_link && is_claimed {
                    continue;
                }
                let Some(selected) = self.select(id, name) else { continue };
                // A query for a bare name (`web`) gets the container's address in an encrypted
                // network, if there is one. A query for `NAME.NETWORK` always gets the address in
                // the named network.
                let may_switch = is_complete && !network.is_encrypted;
                let encrypted = may_switch.then(|| self.encrypted(id, name, &selected)).flatten();
                let addresses = encrypted.or(Some(selected.addresses));
                return Some(Found { position, addresses });
            }
        }
        self.find_idle_service(&name)
    }

    /// Looks up a lower-case name in one network. Clients keep the answer, so a service without a
    /// healthy backend resolves to its virtual IPs too. Its own containers get their addresses
    /// instead, because their health checks may use the name.
    fn select(&self, network: NetworkId, name: &str) -> Option<Selection> {
        let (mut selected, addresses) = if self.zone.has_project_names(network, name) {
            if self.is_unidentified() && self.zone.is_contested(network, name, None) {
                return None;
            }
            self.zone.select_in_projects(network, name, self.owner_of(name))?
        } else {
            let virtual_ips = self.zone.virtual_ips(network, name);
            (self.zone.select(network, name)?, virtual_ips.unwrap_or_default())
        };
        let mut own = self.view.networks.iter().filter_map(|one| one.endpoint);
        if !addresses.is_empty()
            && addresses.is_disjoint(&selected.addresses)
            && !own.any(|id| selected.endpoints.contains(&id))
        {
            selected.addresses = addresses;
        }
        Some(selected)
    }

    fn own_endpoints(&self) -> impl Iterator<Item = Endpoint> {
        self.view.networks.iter().filter_map(|one| one.id.zip(one.endpoint))
    }

    fn project(&self) -> Option<&Project> {
        self.own_endpoints().find_map(|(network, id)| self.zone.projects.of(network, id))
    }

    /// Returns the client's project if it has a lower-case name.
    fn owner_of(&self, name: &str) -> Option<&Project> {
        self.project().filter(|project| self.zone.project_has(project, name))
    }

    /// Whether a lower-case name is `NAME.NETWORK` for a name that the client's project has, or
    /// that is unique. Another project must not take it with an alias that has this suffix.
    fn is_claimed(&self, name: &str) -> bool {
        let is_claimed_in = |network: &ViewNetwork| {
            let Some((id, bare)) = network.id.zip(network.unqualified(name)) else { return false };
            let may_be_own = || self.is_unidentified() && self.zone.is_contested(id, bare, None);
            self.zone.projects.covers(id)
                && (self.owner_of(bare).is_some() || self.zone.is_unique(id, bare) || may_be_own())
        };
        self.view.networks.iter().any(is_claimed_in) && self.owner_of(name).is_none()
    }

    /// Whether the client's project is unknown, because its record has not arrived.
    pub(crate) fn is_unidentified(&self) -> bool {
        self.own_endpoints().next().is_some()
            && self.own_endpoints().all(|(network, id)| self.zone.get(network, id).is_none())
    }

    /// Whether the engine must not answer a name from a Weft network, in which it would list the
    /// containers of all projects, and the standby containers of single services.
    pub(crate) fn withholds(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        self.view.networks.iter().any(|network| {
            let Some(id) = network.id else { return false };
            if self.zone.select(id, &name).is_some() && self.is_claimed(&name) {
                return true;
            }
            network.targets(&name).any(|name| {
                self.standby_projects(id, name).is_some()
                    || (self.zone.is_contested(id, name, self.project())
                        && (self.is_unidentified()
                            || self.owner_of(name).is_some()
                            || !self.zone.reserving(id, name).is_empty()))
            })
        })
    }

    /// Returns `None` unless a standby container may have a lower-case name in a network.
    fn standby_projects(&self, network: NetworkId, name: &str) -> Option<&Vec<Project>> {
        let all = Some(&self.zone.withheld).filter(|all| !all.is_empty())?;
        all.get(&(network, name.to_owned()))
    }

    /// Whether a lower-case name belongs to a single service of the client's project on another
    /// host. In the engine's own networks, that name can only be a standby's.
    fn is_own_standby(&self, name: &str) -> bool {
        let mut all =
            self.view.networks.iter().filter_map(|it| self.standby_projects(it.id?, name));
        all.any(|projects| self.project().is_some_and(|own| projects.contains(own)))
    }

    /// Whether the engine must not answer a query from any network.
    pub(crate) fn may_lead_to_standby(&self, name: &str) -> bool {
        if self.zone.withheld.is_empty() {
            return false;
        }
        let name = name.to_ascii_lowercase();
        self.view.networks.iter().any(|it| it.targets(&name).any(|it| self.is_own_standby(it)))
    }

    fn idle_service(&self, network: NetworkId, name: &str) -> Option<BTreeSet<IpAddr>> {
        if !self.zone.has_project_names(network, name) {
            return self.zone.virtual_ips(network, name);
        }
        let is_known = !self.is_unidentified() || !self.zone.is_contested(network, name, None);
        self.zone.idle_project_services(network, name, self.project()).filter(|_| is_known)
    }

    /// Finds a service without containers, preferably in an encrypted network. It must not hide a
    /// container of another network, whose names may be unknown.
    fn find_idle_service(&self, name: &str) -> Option<Found> {
        let networks = &self.view.networks;
        if networks.iter().any(|network| network.is_opaque) {
            return None;
        }
        let found = networks.iter().enumerate().filter_map(|(position, network)| {
            let bare = network.unqualified(name).unwrap_or(name);
            Some((!network.is_encrypted, position, self.idle_service(network.id?, bare)?))
        });
        found.min().map(|(_, position, addresses)| Found { position, addresses: Some(addresses) })
    }

    /// Returns the addresses of the containers in `selected`, preferring each container's address
    /// in an encrypted network that the querying container is also attached to. Returns `None` if
    /// none of the containers is in such a network.
    fn encrypted(
        &self,
        network: NetworkId,
        name: &str,
        selected: &Selection,
    ) -> Option<BTreeSet<IpAddr>> {
        let encrypted =
            || self.view.networks.iter().filter(|one| one.is_encrypted).filter_map(|one| one.id);
        let preferred = |own: Endpoint| {
            let mut siblings = encrypted()
                .flat_map(|other| self.identities.siblings(own, other).map(move |id| (other, id)));
            siblings.find(|(other, id)| self.zone.get(*other, *id).is_some()).unwrap_or(own)
        };
        let endpoints: SortedSet<Endpoint> =
            selected.endpoints.iter().map(|id| preferred((network, *id))).collect();
        if endpoints.iter().all(|one| one.0 == network) {
            return None;
        }
        // If the name matches exactly these containers in one encrypted network, return that
        // network's answer. For a service, the answer is then the service's virtual IP in the
        // encrypted network instead of the backends' addresses.
        let equivalent = encrypted().find_map(|other| {
            let there = self.select(other, name)?;
            let same = there.endpoints.iter().map(|id| (other, *id)).eq(endpoints.iter().copied());
            same.then_some(there.addresses)
        });
        equivalent.or_else(|| {
            let (mut addresses, mut services) = (BTreeSet::new(), SortedSet::new());
            for id in &selected.endpoints {
                let (own, (other, sibling)) =
                    (self.zone.get(network, *id)?, preferred((network, *id)));
                // Clients cache a Swarm service's virtual IP, so never replace it with tasks.
                let is_direct = own.addresses.iter().any(|one| selected.addresses.contains(one));
                match service_of_task(&own.names).filter(|_| !is_direct) {
                    Some(service) => _ = services.insert((other, service.to_ascii_lowercase())),
                    None => {
                        addresses.extend(self.zone.get(other, sibling)?.addresses.iter().copied())
                    }
                }
            }
            let vips = services.iter().filter_map(|(of, service)| self.select(*of, service));
            addresses.extend(vips.flat_map(|selection| selection.addresses));
            Some(addresses).filter(|all| !all.is_empty())
        })
    }
}
