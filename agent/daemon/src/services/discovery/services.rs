//! Services: virtual addresses that load-balance over all containers with one name, on all hosts.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use weft_agent_client::access::Locality;
use weft_agent_client::views::{Finding, ServiceView};
use weft_agent_diagnostics::health;
use weft_agent_diagnostics::health::outages::Monitored;
use weft_agent_docker::labels::check_service_support;
use weft_api::control::{AgentError, ServiceCreate, ServiceQuery};
use weft_api::ranking::BackendState;
use weft_api::{Definition, NetworkId, Subnet};
use weft_collections::SharedSort;
use weft_ipam::Want;
use weft_names::Project;
use weft_node::State;
use weft_node::access::declarations::{self, Settings};
use weft_node::access::{self, Published, locality, stopping};
use weft_node::services::ServiceName;
use weft_node::services::scoped::{self, NAMES_BYTES_MAX, Reservation, Scope, ScopedService};

use crate::control::ErrorKind::NotFound;
use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::containers::containers;
use crate::core::definitions::Definitions;
use crate::networks::addresses::Addresses;
use crate::runtime::errors::record_error;
use crate::runtime::journal::Journal;
use crate::runtime::locks::locked;

/// Creates, lists and deletes services.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) core: CoreHandle,
    pub(crate) journal: Journal,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) addresses: Arc<Addresses>,
    /// The warnings about labels without effect.
    pub(crate) label_checks: Mutex<Vec<Finding>>,
    /// The warnings about health checks that do not run as usual.
    pub(crate) health_check_findings: Mutex<Vec<Finding>>,
}

impl Services {
    /// Creates a service by allocating one virtual address per address family. A family without
    /// a fixed address gets the first free one. Labels no longer change the service.
    pub(crate) async fn create_service(&self, request: ServiceCreate) -> Answer<ServiceView> {
        let fixed = &request.addresses[..];
        let definition = self.definitions.resolve(&NetworkRef::new(request.network)).await?;
        let name = ServiceName { name: request.name.to_ascii_lowercase(), port: request.port };
        if !name.is_valid() {
            return Err(AgentError::invalid(format!("`{}` is not a valid DNS name", request.name))
                .with_hint("name the service after its containers: letters, digits, `-` and `_`"));
        }
        if request.port == Some(0) {
            return Err(AgentError::invalid("the health check port must not be 0"));
        }
        check_service_support(&definition)?;
        super::singles::check_creation(&self.core, (&definition, &name.name), None).await?;
        let existing = self.services_named(&definition, &name.name).await?;
        let conflict = |service: &ScopedService, difference: String| {
            let (name, network) = (service.display_name(), &definition.name);
            let text = format!("service `{name}` already exists in `{network}`, with {difference}");
            let hint = format!("run `weft service rm {name} --network {network}` first");
            AgentError::conflict(text).with_hint(hint)
        };
        if let Some(other) = existing.iter().find(|service| service.name.port != name.port) {
            let port = other.name.port.map_or("no port".to_owned(), |port| format!("port {port}"));
            return Err(conflict(other, port));
        }
        let has = |address: &&IpAddr| existing.iter().any(|one| one.addresses.contains(address));
        if let Some(address) = fixed.iter().find(|ip| !existing.is_empty() && !has(ip)) {
            return Err(conflict(&existing[0], format!("an address other than {address}")));
        }
        let (key, port, is_new) =
            ((definition.id, name.name.clone()), name.port, existing.is_empty());
        let taken_over = self.core.write(move |state| {
            let old = declarations::settings(state, key.0, &key.1).filter(|_| !is_new);
            let new = old.map(|_| Settings { port, follows_labels: false });
            declarations::set_settings(state, (key.0, &key.1), new)
        });
        taken_over.await?.map_err(|error| record_error("the service", &error))?;
        let held = Vec::from_iter(existing.iter().flat_map(|one| &one.addresses).copied());
        self.allocate(&definition, (&name, &Scope::Network), fixed, &held).await?;
        let made: Vec<ServiceView> = if existing.is_empty() {
            // A new service has no healthy backend yet, so the network's containers are not read.
            let own = self.services_named(&definition, &name.name).await?;
            health::services::of_network(&definition, &own, None)
        } else {
            self.list_services(ServiceQuery { network: Some(definition.id.to_string()) }).await?
        };
        made.into_iter().find(|service| service.name == name.name).ok_or_else(|| {
            AgentError::unavailable(format!("service `{}` was removed concurrently", name.name))
        })
    }

    /// Allocates a virtual IP in each address family that the service's `held` addresses lack.
    async fn allocate(
        &self,
        network: &Definition,
        (name, scope): (&ServiceName, &Scope),
        fixed: &[IpAddr],
        held: &[IpAddr],
    ) -> Answer<()> {
        if held.is_empty() {
            let room = self.core.read(weft_node::limits::check_room).await?;
            room.map_err(|error| record_error(&format!("service `{}`", name.name), &error))?;
        }
        for (subnet, want) in requests(network, fixed)? {
            if held.iter().any(|address| address.is_ipv4() == subnet.pool.is_ipv4()) {
                continue;
            }
            let (within, purpose) =
                (subnet.range.filter(|_| want == Want::First), scope.purpose(name));
            let allocated =
                self.addresses.allocate_held(network.id, subnet.pool, want, within, purpose);
            if let Err(error) = allocated.await {
                if held.is_empty() {
                    let mut partial = scoped::reservations(&*self.core.state().await?, network);
                    partial.retain(|it| it.name.name == name.name && it.scope == *scope);
                    self.release(network, &partial).await?;
                }
                return Err(error);
            }
        }
        if held.is_empty() {
            let text = format!("has a new service {}", describe(&name.name, scope));
            self.journal.note_network(&network.name, &text);
        }
        Ok(())
    }

    /// Deletes a service and releases its addresses.
    pub(crate) async fn delete_service(&self, network: &NetworkRef, name: &str) -> Answer<()> {
        let definition = self.definitions.resolve(network).await?;
        let found = self.find(&definition, name).await?;
        let was_single = super::singles::end(&self.core, &definition, name, found.clone()).await?;
        let deleted = match found {
            Some(found) => {
                let only = found.has_namesake.then_some(found.scope);
                self.delete(&definition, &found.service.name.name, only).await
            }
            // A Swarm service can have published ports.
            None => self.delete(&definition, &name.to_ascii_lowercase(), None).await,
        };
        // A declaration outlasts the services of a re-created network.
        deleted.or_else(|it| if was_single && it.kind() == NotFound { Ok(()) } else { Err(it) })
    }

    /// Deletes one scope's service, or with `None` all services with this name. A project's
    /// ports close once its labels no longer request them.
    async fn delete(&self, network: &Definition, name: &str, only: Option<Scope>) -> Answer<()> {
        let (id, own, scope) = (network.id, name.to_owned(), only.clone());
        let removed = self
            .core
            .write_with(move |state| scoped::remove_records(state, (id, &own), scope.as_ref()));
        let held = removed.await?.map_err(|error| record_error("the service", &error))?;
        let mut was_published = false;
        for (of, key) in self.core.read(access::published).await?.keys() {
            if only.is_none() && *of == id && access::service_of(key) == name {
                was_published |= self.set_published(id, key, None).await?;
            }
        }
        if held.is_empty() && !was_published {
            return Err(no_service(network, name));
        }
        self.release(network, &held).await?;
        let service = describe(name, &only.unwrap_or(Scope::Network));
        self.journal.note_network(&network.name, &format!("no longer has the service {service}"));
        Ok(())
    }

    /// Finds the service that a user means by a name, such as `web` or `blog_web`.
    async fn find(&self, definition: &Definition, name: &str) -> Answer<Option<ScopedService>> {
        let id = definition.id;
        let network = self.core.state().await?.catalog().network(id);
        let mut found = network.find_services(name);
        if found.iter().any(|it| it.scope.project().is_none()) {
            found.retain(|it| it.scope.project().is_none());
        } else if let [first, _, ..] = &found[..] {
            let error =
                format!("several projects have a service `{name}` in `{}`", definition.name);
            let example = match first.scope.project() {
                Some(project) if first.unique_name().eq_ignore_ascii_case(name) => {
                    format!("{project}/{}", first.name.name)
                }
                _ => first.unique_name(),
            };
            let hint = format!("add the project's name, as in `{example}`");
            return Err(AgentError::conflict(error).with_hint(hint));
        }
        Ok(found.first().copied().cloned())
    }

    /// Sets whether an existing service's virtual IP prefers local backends.
    pub(crate) async fn set_locality(
        &self,
        network: &NetworkRef,
        name: &str,
        locality: Locality,
    ) -> Answer<()> {
        let definition = self.definitions.resolve(network).await?;
        let service = self.find(&definition, name).await?;
        let (id, key) =
            (definition.id, service.ok_or_else(|| no_service(&definition, name))?.key());
        let value = Some(locality.prefer_local);
        let written = self.core.write(move |state| locality::set(state, (id, &key), value));
        written.await?.map_err(|error| record_error("the service", &error))
    }

    /// Writes the record of a service's published ports. Returns whether they have changed.
    pub(crate) async fn set_published(
        &self,
        network: NetworkId,
        name: &str,
        published: Option<Published>,
    ) -> Answer<bool> {
        let key = (network, name.to_ascii_lowercase());
        let written = self.core.write_with(move |state| {
            let before = access::published(state).remove(&key);
            let ports = |record: &Option<Published>| record.clone().map(|one| one.publication);
            let has_changed = ports(&before) != ports(&published);
            if before == published {
                return (false, Vec::new());
            }
            (has_changed, access::set_published(state, (network, &key.1), published))
        });
        written.await?.map_err(|error| record_error("the service", &error))
    }

    async fn release(&self, definition: &Definition, held: &[Reservation]) -> Answer<()> {
        for Reservation { address, purpose, .. } in held {
            let subnet = definition.subnets.iter().find(|subnet| subnet.pool.contains(*address));
            let Some(pool) = subnet.map(|subnet| subnet.pool) else { continue };
            self.addresses.release_held(definition.id, pool, *address, purpose.clone()).await?;
        }
        Ok(())
    }

    async fn services_named(&self, network: &Definition, name: &str) -> Answer<Vec<ScopedService>> {
        let id = network.id;
        let network = self.core.state().await?.catalog().network(id);
        Ok(network.services_named(name).to_vec())
    }

    /// Lists the services of one network, or of all.
    pub(crate) async fn list_services(&self, query: ServiceQuery) -> Answer<Vec<ServiceView>> {
        let only = match query.network {
            Some(network) => Some(self.definitions.resolve(&NetworkRef::new(network)).await?.id),
            None => None,
        };
        self.core
            .read(move |state| {
                let networks = state.definitions().filter(|d| only.is_none_or(|only| only == d.id));
                let mut all: Vec<_> =
                    networks.flat_map(|network| services(state, network)).collect();
                all.shared_sort_by(|one, other| {
                    (&one.network, &one.name).cmp(&(&other.network, &other.name))
                });
                all
            })
            .await
    }

    /// Creates a service, or changes its health check port and its fixed virtual IPs. Does nothing
    /// to a service that a command has created.
    pub(crate) async fn apply_labels(
        &self,
        network: &Definition,
        (name, scope): (&str, &Scope),
        port: Option<u16>,
        fixed: &[IpAddr],
    ) -> Answer<()> {
        if !scope.fits(name) {
            let error = format!(
                "the names of the service and its project exceed {NAMES_BYTES_MAX} characters"
            );
            return Err(AgentError::invalid(error).with_hint("shorten one of the names"));
        }
        let (id, own) = (network.id, (name.to_owned(), scope.clone()));
        let recorded = self.core.write_with(move |state| {
            let (held, writes) = scoped::follow_labels(state, (id, &own.0), &own.1, port).unzip();
            (held, writes.unwrap_or_default())
        });
        let recorded = recorded.await?.map_err(|error| record_error("the service", &error))?;
        let Some(held) = recorded else { return Ok(()) };
        self.delete_unused_holders(network, (name, scope), fixed).await?;
        let named = |port| ServiceName { name: name.to_owned(), port };
        let addresses = Vec::from_iter(held.iter().map(|it| it.address));
        self.allocate(network, (&named(port), scope), fixed, &addresses).await?;
        for (subnet, want) in requests(network, fixed)? {
            let Want::Exact(new) = want else { continue };
            let mut old = held.clone();
            old.retain(|it| it.address != new && it.address.is_ipv4() == new.is_ipv4());
            if old.is_empty() {
                continue;
            }
            if !addresses.contains(&new) {
                // The new address is reserved first, so that a failure leaves the old one. The
                // allocator gives each name one address, so the reservations differ in their port,
                // which the service's settings override.
                let mut ports = [port, None].into_iter().chain((1..=u16::MAX).map(Some));
                let unused = ports.find(|port| old.iter().all(|one| one.name.port != *port));
                let purpose = scope.purpose(&named(unused.flatten()));
                self.addresses.allocate_held(network.id, subnet.pool, want, None, purpose).await?;
                let text = format!("moved service {} to {new}", describe(name, scope));
                self.journal.note_network(&network.name, &text);
            }
            self.release(network, &old).await?;
        }
        Ok(())
    }

    /// Deletes the other services that have one of these virtual IPs, if labels created them and
    /// they have no container. A renamed service thereby keeps its address. A project never takes
    /// another project's address, which that project's clients may have cached.
    async fn delete_unused_holders(
        &self,
        definition: &Definition,
        (name, scope): (&str, &Scope),
        ips: &[IpAddr],
    ) -> Answer<()> {
        let (id, own, ips) = (definition.id, (name.to_owned(), scope.clone()), ips.to_vec());
        let unused = self.core.read(move |state| {
            let network = state.catalog().network(id);
            let is_unused = |it: &&ScopedService| {
                let (name, mut all) = (&it.name.name, network.containers().map(|(_, one)| one));
                ips.iter().any(|ip| it.addresses.contains(ip))
                    && *name != own.0
                    && it.scope.includes(own.1.project())
                    && declarations::settings(state, id, name).is_some_and(|it| it.follows_labels)
                    && !all.any(|one| one.has_name(name) && it.scope.includes(one.project()))
            };
            Vec::from_iter(network.services().iter().filter(is_unused).cloned())
        });
        for ScopedService { service, scope, has_namesake } in unused.await? {
            self.delete(definition, &service.name.name, has_namesake.then_some(scope)).await?;
        }
        Ok(())
    }

    pub(crate) fn label_checks(&self) -> Vec<Finding> {
        locked(&self.label_checks).clone()
    }

    pub(crate) fn set_label_checks(&self, checks: Vec<Finding>) {
        *locked(&self.label_checks) = checks;
    }

    pub(crate) fn health_check_findings(&self) -> Vec<Finding> {
        locked(&self.health_check_findings).clone()
    }

    /// Returns the earlier findings.
    pub(super) fn replace_health_check_findings(&self, findings: Vec<Finding>) -> Vec<Finding> {
        std::mem::replace(&mut locked(&self.health_check_findings), findings)
    }
}

/// Names a service in an event.
fn describe(name: &str, scope: &Scope) -> String {
    scope.project().map_or_else(|| format!("`{name}`"), |it| format!("`{name}` of project `{it}`"))
}

fn no_service(network: &Definition, name: &str) -> AgentError {
    AgentError::not_found(format!("`{}` has no service `{name}`", network.name))
        .with_hint("`weft service ls` lists the services")
}

/// Prepares a service for the decision whether it is down.
pub(crate) fn monitored(state: &State, mut view: ServiceView) -> Monitored {
    let (network, is_served) = (view.network_id, view.is_served());
    if let Some(unhealthy) = &mut view.unhealthy {
        // Doctor reports these separately. Without a backend, they show that the service is needed.
        unhealthy.retain(|one| !is_served || one.faults.state != BackendState::Standby);
        unhealthy.retain(|one| !is_served || one.faults.state != BackendState::Starting);
        unhealthy.retain(|one| !stopping::contains(state, network, one.endpoint));
    }
    let settings = declarations::settings(state, network, view.short_name());
    // `docker system prune` removes a stopped database, whose project still needs it.
    let known = state.catalog().network(network);
    let single = known.single(view.short_name(), view.project.as_ref());
    let is_needed = single.filter(|_| !is_served).is_some_and(|single| {
        let is_own = |project: &Project| single.projects().any(|it| it == project);
        // The names end with a deleted project, whose service then costs no pass over the network.
        let mut names = state.catalog().project_names();
        names.any(|(project, names)| is_own(project) && names.networks.contains_key(&network))
            && known.containers().filter_map(|(_, it)| it.project()).any(is_own)
    });
    Monitored { view, is_optional: !is_needed && settings.is_some_and(|it| it.follows_labels) }
}

/// Omits the Swarm tasks that are starting or stopping, if their service has a healthy backend.
/// Every rolling update has such tasks, and the Swarm itself replaces those that fail.
pub(crate) fn without_pending_tasks(state: &State, mut view: ServiceView) -> ServiceView {
    if let Some(unhealthy) = view.unhealthy.as_mut().filter(|_| !view.containers.is_empty()) {
        unhealthy.retain(|one| {
            let task = state.catalog().container(view.network_id, one.endpoint);
            !one.reachable || task.is_none_or(|task| task.is_ready != Some(false))
        });
    }
    view
}

/// Selects the subnet and the address for each address family of a new service.
fn requests<'d>(network: &'d Definition, fixed: &[IpAddr]) -> Answer<Vec<(&'d Subnet, Want)>> {
    let mut requests = Vec::new();
    for is_ipv6 in [false, true] {
        let mut subnets = network.subnets.iter().filter(|one| one.pool.is_ipv6() == is_ipv6);
        match fixed.iter().filter(|ip| ip.is_ipv6() == is_ipv6).collect::<Vec<_>>()[..] {
            [] => requests.extend(subnets.next().map(|subnet| (subnet, Want::First))),
            [address] => {
                let subnet = subnets.find(|subnet| subnet.pool.contains(*address));
                let subnet = subnet.ok_or_else(|| {
                    let name = &network.name;
                    AgentError::invalid(format!("{address} is not in a subnet of `{name}`"))
                        .with_hint(format!("`weft network inspect {name}` shows the subnets"))
                })?;
                requests.push((subnet, Want::Exact(*address)));
            }
            _ => {
                return Err(AgentError::invalid(
                    "a service can have only one address of each family",
                ));
            }
        }
    }
    Ok(requests)
}

/// Returns a network's services, including Swarm services, as far as this node's tables show them.
fn services(state: &State, network: &Definition) -> Vec<ServiceView> {
    let containers = containers(state, network);
    let own = scoped::of_network(state, network);
    health::services::of_network(network, &own, Some(&containers))
}
