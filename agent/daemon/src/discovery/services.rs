//! Services: virtual addresses that load-balance over all containers with one name, on all hosts.

use std::net::IpAddr;
use std::sync::Arc;

use weft_agent_client::views::Severity;
use weft_agent_diagnostics::health;
use weft_api::control::{ControlError, ServiceCreate, ServiceQuery, ServiceResource};
use weft_api::{Definition, NetworkId, Subnet};
use weft_ipam::Want;
use weft_node::access::{self, Published};
use weft_node::services::{Service, ServiceName, of_network};
use weft_node::swarm::check_allocator;
use weft_node::{IPAM, Node};

use crate::addresses::Addresses;
use crate::containers::container_views;
use crate::control::{Answer, ErrorKind, NetworkRef};
use crate::core::CoreHandle;
use crate::definitions::Definitions;
use crate::engine::EngineEndpoints;
use crate::journal::Journal;

/// Creates, lists and deletes services.
#[derive(Debug)]
pub(crate) struct Services {
    core: CoreHandle,
    journal: Journal,
    definitions: Arc<Definitions>,
    addresses: Arc<Addresses>,
    engine_endpoints: Arc<EngineEndpoints>,
}

impl Services {
    pub(crate) const fn new(
        core: CoreHandle,
        journal: Journal,
        definitions: Arc<Definitions>,
        addresses: Arc<Addresses>,
        engine_endpoints: Arc<EngineEndpoints>,
    ) -> Self {
        Self { core, journal, definitions, addresses, engine_endpoints }
    }

    pub(crate) async fn create_service(&self, request: ServiceCreate) -> Answer<ServiceResource> {
        self.create_service_at(request, &[]).await
    }

    /// Creates a service by allocating one virtual address per address family. A family without
    /// an address in `fixed` gets the first free one.
    pub(crate) async fn create_service_at(
        &self,
        request: ServiceCreate,
        fixed: &[IpAddr],
    ) -> Answer<ServiceResource> {
        let definition = self.definitions.resolve(&NetworkRef::new(request.network)).await?;
        let name = ServiceName { name: request.name.to_ascii_lowercase(), port: request.port };
        if !name.is_valid() {
            return Err(ControlError::invalid(format!(
                "`{}` is not a valid DNS name",
                request.name
            ))
            .with_hint("name the service after its containers: letters, digits, `-` and `_`"));
        }
        if request.port == Some(0) {
            return Err(ControlError::invalid("the health check port must not be 0"));
        }
        if !Definition::is_built_in(&definition.driver) || definition.ipam != IPAM {
            let network = &definition.name;
            return Err(ControlError::invalid(format!("`{network}` uses a third-party plugin"))
                .with_hint("services require a network with Weft's built-in drivers"));
        }
        check_allocator(&definition)?;
        let existing = self.services_named(&definition, &name.name).await?;
        if let Some(other) = existing.iter().find(|service| service.name.port != name.port) {
            let (name, network) = (&name.name, &definition.name);
            let port = other.name.port.map_or("no port".to_owned(), |port| format!("port {port}"));
            let text = format!("service `{name}` already exists in `{network}`, with {port}");
            let hint = format!("run `weft service rm {name} --network {network}` first");
            return Err(ControlError::new(ErrorKind::Conflict, text).with_hint(hint));
        }
        let has = |address: &&IpAddr| existing.iter().any(|one| one.addresses.contains(address));
        if let Some(address) = fixed.iter().find(|ip| !existing.is_empty() && !has(ip)) {
            let (name, network) = (&name.name, &definition.name);
            let text = format!(
                "service `{name}` already exists in `{network}`, with an address other than \
                 {address}"
            );
            let hint = format!("run `weft service rm {name} --network {network}` first");
            return Err(ControlError::new(ErrorKind::Conflict, text).with_hint(hint));
        }
        for (subnet, want) in requests(&definition, fixed)? {
            let mut held = existing.iter().flat_map(|service| &service.addresses);
            if held.any(|address| address.is_ipv4() == subnet.pool.is_ipv4()) {
                continue;
            }
            let within = subnet.range.filter(|_| want == Want::First);
            let allocated = self
                .addresses
                .allocate_held(definition.id, subnet.pool, want, within, name.purpose())
                .await;
            if let Err(error) = allocated {
                if existing.is_empty() {
                    self.release_service(&definition, &name.name).await?;
                }
                return Err(error);
            }
        }
        if existing.is_empty() {
            self.journal
                .note_network(&definition.name, &format!("has a new service `{}`", name.name));
        }
        let made: Vec<ServiceResource> = if existing.is_empty() {
            // A new service has no healthy backend yet, so the network's containers are not read.
            let own = self.services_named(&definition, &name.name).await?;
            let views = health::services::of_network(&definition, own, None);
            views.into_iter().map(|view| view.service).collect()
        } else {
            self.list_services(ServiceQuery { network: Some(definition.id.to_string()) }).await?
        };
        made.into_iter().find(|service| service.name == name.name).ok_or_else(|| {
            ControlError::unavailable(format!("service `{}` was removed concurrently", name.name))
        })
    }

    /// Creates the service that a Docker container's label requests, if the container is in a Weft
    /// network. No caller waits for the result, so a refusal is recorded as an event. Returns
    /// `false` if the call should be retried.
    pub(crate) async fn create_labelled_service(
        &self,
        engine_endpoint: &str,
        label: &str,
        addresses: &str,
    ) -> bool {
        let Ok(Some(endpoint)) = self.engine_endpoints.find(engine_endpoint).await else {
            return true;
        };
        let made = async {
            let label = label.trim();
            let (name, port) = label.split_once(':').map_or((label, None), |(n, p)| (n, Some(p)));
            let port = port.map(|port| port.trim().parse()).transpose();
            let port = port.map_err(|_| ControlError::invalid("write `NAME` or `NAME:PORT`"))?;
            if !endpoint.hostnames().iter().any(|its| its.eq_ignore_ascii_case(name)) {
                return Err(ControlError::invalid(
                    "as the service name, use one of the container's names or aliases in this \
                     network",
                ));
            }
            let addresses = addresses.split([',', ' ']).filter(|text| !text.is_empty());
            let addresses: Result<Vec<IpAddr>, _> = addresses.map(str::parse).collect();
            let mut addresses = addresses
                .map_err(|_| ControlError::invalid("`weft.service.ip` is not an IP address"))?;
            // The address label applies to all of the container's networks, so drop the addresses
            // that belong to other networks.
            let network = endpoint.network;
            let elsewhere = self.definitions.all().await?;
            let elsewhere = elsewhere.iter().filter(|one| one.id != network);
            let pools: Vec<_> = elsewhere.flat_map(|one| &one.subnets).map(|s| s.pool).collect();
            addresses.retain(|address| !pools.iter().any(|pool| pool.contains(*address)));
            let request =
                ServiceCreate { name: name.to_owned(), network: network.to_string(), port };
            self.create_service_at(request, &addresses).await
        };
        let Err(error) = made.await else { return true };
        if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Timeout) {
            return false;
        }
        tracing::warn!(endpoint = %endpoint.id, label, %error, "cannot create service from label");
        let text = format!("has an unusable label `weft.service={label}`: {error}");
        self.journal.note_endpoint(Severity::Warning, &endpoint, &text);
        true
    }

    /// Deletes a service and releases its addresses.
    pub(crate) async fn delete_service(&self, network: &NetworkRef, name: &str) -> Answer<()> {
        let definition = self.definitions.resolve(network).await?;
        let was_published = self.set_published(definition.id, name, None).await?;
        if self.release_service(&definition, &name.to_ascii_lowercase()).await? || was_published {
            self.journal
                .note_network(&definition.name, &format!("no longer has the service `{name}`"));
            return Ok(());
        }
        let text = format!("`{}` has no service `{name}`", definition.name);
        Err(ControlError::not_found(text).with_hint("`weft service ls` lists the services"))
    }

    /// Writes the record of a service's published ports. Returns whether they have changed.
    pub(crate) async fn set_published(
        &self,
        network: NetworkId,
        name: &str,
        published: Option<Published>,
    ) -> Answer<bool> {
        let key = (network, name.to_ascii_lowercase());
        let written = self.core.with_node(move |node, now| {
            let before = access::published(node).remove(&key);
            let ports = |record: &Option<Published>| record.clone().map(|one| one.publication);
            let has_changed = ports(&before) != ports(&published);
            if before == published {
                return Ok(false);
            }
            access::set_published(node, (network, &key.1), published, now).map(|()| has_changed)
        });
        written.await?.map_err(|error| ControlError::invalid(error.to_string()))
    }

    async fn release_service(&self, definition: &Definition, name: &str) -> Answer<bool> {
        let existing = self.services_named(definition, name).await?;
        for service in &existing {
            for address in &service.addresses {
                let mut subnets = definition.subnets.iter();
                let of = subnets.find(|subnet| subnet.pool.contains(*address));
                let Some(pool) = of.map(|subnet| subnet.pool) else { continue };
                self.addresses
                    .release_held(definition.id, pool, *address, service.name.purpose())
                    .await?;
            }
        }
        Ok(!existing.is_empty())
    }

    async fn services_named(&self, definition: &Definition, name: &str) -> Answer<Vec<Service>> {
        let definition = definition.clone();
        let mut services =
            self.core.with_node(move |node, _| of_network(node, &definition)).await?;
        services.retain(|service| service.name.name == name);
        Ok(services)
    }

    /// Lists the services of one network, or of all.
    pub(crate) async fn list_services(&self, query: ServiceQuery) -> Answer<Vec<ServiceResource>> {
        let only = match query.network {
            Some(network) => Some(self.definitions.resolve(&NetworkRef::new(network)).await?.id),
            None => None,
        };
        self.core
            .with_node(move |node, _| {
                let networks =
                    node.db().definitions().filter(|d| only.is_none_or(|only| only == d.id));
                let mut all: Vec<_> =
                    networks.flat_map(|network| services(node, network)).collect();
                all.sort_by(|one, other| {
                    (&one.network, &one.name).cmp(&(&other.network, &other.name))
                });
                all
            })
            .await
    }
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
                    ControlError::invalid(format!("{address} is not in a subnet of `{name}`"))
                        .with_hint(format!("`weft network inspect {name}` shows the subnets"))
                })?;
                requests.push((subnet, Want::Exact(*address)));
            }
            _ => {
                return Err(ControlError::invalid(
                    "a service can have only one address of each family",
                ));
            }
        }
    }
    Ok(requests)
}

/// Returns a network's services, including Swarm services, as far as this node's tables show them.
fn services(node: &Node, network: &Definition) -> Vec<ServiceResource> {
    let containers = container_views(node, network);
    let all = health::services::of_network(network, of_network(node, network), Some(&containers));
    all.into_iter().map(|view| view.service).collect()
}
