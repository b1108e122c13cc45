//! Services: virtual addresses that load-balance over all containers with one name, on all hosts.

use std::sync::Arc;

use weft_agent_client::views::Severity;
use weft_agent_diagnostics::health;
use weft_api::Definition;
use weft_api::control::{ControlError, ServiceCreate, ServiceQuery, ServiceResource};
use weft_ipam::Want;
use weft_node::services::{Service, ServiceName, of_network};
use weft_node::swarm::check_allocator;
use weft_node::{IPAM, Node};

use crate::control::{Answer, ErrorKind, NetworkRef};
use crate::controller::{Controller, container_views};

/// Creates, lists and deletes services.
#[derive(Debug)]
pub(crate) struct Services {
    controller: Arc<Controller>,
}

impl Services {
    pub(crate) const fn new(controller: Arc<Controller>) -> Self {
        Self { controller }
    }

    /// Creates a service by allocating one virtual address per address family.
    pub(crate) async fn create_service(&self, request: ServiceCreate) -> Answer<ServiceResource> {
        let definition = self.controller.definition(&NetworkRef::new(request.network)).await?;
        let name = ServiceName { name: request.name.to_ascii_lowercase(), port: request.port };
        if !name.is_valid() {
            return Err(ControlError::invalid(format!(
                "`{}` is not a valid DNS name",
                request.name
            ))
            .with_hint("use the containers' name: letters, digits, `-` and `_`"));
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
        for v6 in [false, true] {
            let mut subnets = definition.subnets.iter();
            let Some(subnet) = subnets.find(|subnet| subnet.pool.is_ipv6() == v6) else { continue };
            let (network, purpose) = (definition.id, name.purpose());
            let allocated = self
                .controller
                .allocate_held(network, subnet.pool, Want::First, subnet.range, purpose)
                .await;
            if let Err(error) = allocated {
                if existing.is_empty() {
                    self.release_service(&definition, &name.name).await?;
                }
                return Err(error);
            }
        }
        self.controller.dns().moved.notify_one();
        if existing.is_empty() {
            self.controller
                .note_network(&definition.name, &format!("has a new service `{}`", name.name));
        }
        let query = ServiceQuery { network: Some(definition.id.to_string()) };
        let mut made = self.list_services(query).await?.into_iter();
        made.find(|service| service.name == name.name).ok_or_else(|| {
            ControlError::unavailable(format!("service `{}` was removed concurrently", name.name))
        })
    }

    /// Creates the service that a Docker container's label requests, if the container is in a Weft
    /// network. No caller waits for the result, so a refusal is recorded as an event. Returns
    /// `false` if the call should be retried.
    pub(crate) async fn create_labelled_service(&self, engine_endpoint: &str, label: &str) -> bool {
        let Ok(Some(endpoint)) = self.controller.engine_endpoint(engine_endpoint).await else {
            return true;
        };
        let made = async {
            let label = label.trim();
            let (name, port) = label.split_once(':').map_or((label, None), |(n, p)| (n, Some(p)));
            let port = port.map(|port| port.trim().parse()).transpose();
            let port = port.map_err(|_| ControlError::invalid("write `NAME` or `NAME:PORT`"))?;
            if !endpoint.hostnames().iter().any(|its| its.eq_ignore_ascii_case(name)) {
                return Err(ControlError::invalid(
                    "use one of the container's names or aliases in this network",
                ));
            }
            let network = endpoint.network.to_string();
            self.create_service(ServiceCreate { name: name.to_owned(), network, port }).await
        };
        let Err(error) = made.await else { return true };
        if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Timeout) {
            return false;
        }
        tracing::warn!(endpoint = %endpoint.id, label, %error, "cannot create service from label");
        let text = format!("has an unusable label `weft.service={label}`: {error}");
        self.controller.note_endpoint(Severity::Warning, &endpoint, &text);
        true
    }

    /// Deletes a service and releases its addresses.
    pub(crate) async fn delete_service(&self, network: &NetworkRef, name: &str) -> Answer<()> {
        let definition = self.controller.definition(network).await?;
        if self.release_service(&definition, &name.to_ascii_lowercase()).await? {
            self.controller.dns().moved.notify_one();
            self.controller
                .note_network(&definition.name, &format!("no longer has the service `{name}`"));
            return Ok(());
        }
        let text = format!("`{}` has no service `{name}`", definition.name);
        Err(ControlError::not_found(text).with_hint("`weft service ls` lists them"))
    }

    async fn release_service(&self, definition: &Definition, name: &str) -> Answer<bool> {
        let existing = self.services_named(definition, name).await?;
        for service in &existing {
            for address in &service.addresses {
                let mut subnets = definition.subnets.iter();
                let of = subnets.find(|subnet| subnet.pool.contains(*address));
                let Some(pool) = of.map(|subnet| subnet.pool) else { continue };
                self.controller
                    .release_held(definition.id, pool, *address, service.name.purpose())
                    .await?;
            }
        }
        Ok(!existing.is_empty())
    }

    async fn services_named(&self, definition: &Definition, name: &str) -> Answer<Vec<Service>> {
        let definition = definition.clone();
        let mut services =
            self.controller.node(move |node, _| of_network(node, &definition)).await?;
        services.retain(|service| service.name.name == name);
        Ok(services)
    }

    /// Lists the services of one network, or of all.
    pub(crate) async fn list_services(&self, query: ServiceQuery) -> Answer<Vec<ServiceResource>> {
        let only = match query.network {
            Some(network) => Some(self.controller.definition(&NetworkRef::new(network)).await?.id),
            None => None,
        };
        self.controller
            .node(move |node, _| {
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

/// Returns a network's services, including Swarm services, as far as this node's tables show them.
fn services(node: &Node, network: &Definition) -> Vec<ServiceResource> {
    let containers = container_views(node, network);
    let all = health::services::of_network(network, of_network(node, network), Some(&containers));
    all.into_iter().map(|view| view.service).collect()
}
