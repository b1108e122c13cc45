//! Chooses the endpoints that provide a sandbox's default routes, unless an engine chooses them.
//!
//! A sandbox's first endpoint provides a default route for each of its address families. A later
//! endpoint provides the default routes that are still missing, which happens if the first network
//! is internal, has only one address family, or is disconnected. podman's endpoints join in a
//! random order, so [`podman_routes`] chooses among them.

pub(crate) mod podman_routes;

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;
use weft_agent_client::views::Severity;
use weft_api::cidr::default_prefix;
use weft_api::control::AgentError;
use weft_api::{Definition, EndpointId};
use weft_collections::SharedSort;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::route;
use weft_node::Observation;
use weft_node::endpoints::{Endpoint, EndpointCommand, PlacedBy, Sandbox};
use weft_planner::op::Route;

use super::attachments::ports;
use super::{find, links, open};
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::networks::requests;
use crate::policies::enforcer::Enforcer;
use crate::runtime::errors::driver_error;
use crate::runtime::journal::Journal;
use crate::runtime::locks::{LockKey, ResourceLocks};

/// An endpoint in a sandbox, with its network.
type Member = (Definition, Endpoint, Sandbox);

/// Moves a sandbox's default routes when a user disconnects the network that provides them.
///
/// The routes do not move if Weft itself detaches an endpoint, because the container would then
/// get egress that the detached network's policies do not filter.
#[derive(Debug)]
pub(crate) struct DefaultRoutes {
    pub(crate) core: CoreHandle,
    pub(crate) journal: Journal,
    pub(crate) locks: ResourceLocks,
    pub(crate) overlay: OverlayDriver,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) access_changes: watch::Sender<()>,
}

impl DefaultRoutes {
    /// Runs a command that takes an endpoint out of its sandbox, and replaces its default routes.
    pub(crate) async fn disconnect(&self, id: EndpointId, command: EndpointCommand) -> Answer<()> {
        let left = self.core.read_endpoints(move |all| all.get(id)?.sandbox.clone()).await?;
        requests::command(&self.core, id, command).await?;
        if let Some(left) = left.filter(|it| it.placed_by == PlacedBy::Driver && !of(it).is_empty())
            && let Err(error) = self.replace(left.key).await
        {
            tracing::warn!(endpoint = %id, %error, "cannot move the default routes and ports");
        }
        Ok(())
    }

    /// Gives the missing default routes, and with them the published ports, to the oldest endpoints
    /// of the built-in driver.
    async fn replace(&self, key: String) -> Answer<()> {
        let _lock = self.locks.lock(LockKey::Namespace(key.clone())).await;
        let Ok(namespace) = find(&key)? else { return Ok(()) };
        self.elect(&key).await?;
        let mut others = self.members(key).await?;
        others.retain(|(definition, endpoint, _)| {
            Definition::is_built_in(&definition.driver)
                && !podman_routes::is_candidate(definition, endpoint.container.as_ref())
        });
        others.shared_sort_by_key(|(.., sandbox)| sandbox.since_s);
        for (definition, endpoint, mut sandbox) in others {
            let before = of(&sandbox);
            choose(&definition, &endpoint, &mut sandbox).await?;
            // An endpoint without its interface may belong to an earlier namespace at this path.
            let is_present = links(&namespace).await?.iter().any(|it| it.name == sandbox.ifname);
            if is_present
                && of(&sandbox) != before
                && let Err(error) = self.apply(&endpoint, &sandbox).await
            {
                let text = format!("cannot take over the default routes and ports: {error}");
                self.journal.note_endpoint(Severity::Warning, &endpoint, &text);
            }
        }
        Ok(())
    }

    /// Lists the endpoints that a driver has placed in a sandbox.
    async fn members(&self, key: String) -> Answer<Vec<Member>> {
        let members = self.core.read(move |state| {
            Vec::from_iter(state.endpoints().in_sandbox(&key).filter_map(|(endpoint, sandbox)| {
                let definition = state.definition(endpoint.network)?;
                (sandbox.placed_by == PlacedBy::Driver)
                    .then(|| (definition.clone(), endpoint.clone(), sandbox.clone()))
            }))
        });
        members.await
    }

    /// Stores the gateways first, so that a restart completes an interrupted or failed change.
    async fn apply(&self, endpoint: &Endpoint, sandbox: &Sandbox) -> Answer<()> {
        let id = endpoint.id;
        self.core.observe(Observation::Gateways(id, Box::new(sandbox.clone()))).await?;
        self.enforcer.resolver.note_change();
        self.access_changes.send_replace(());
        self.overlay.set_routes(endpoint.network, id, of(sandbox)).await.map_err(driver_error)?;
        ports::publish(&self.overlay, endpoint, sandbox).await
    }
}

/// Chooses the gateways for the default routes that the endpoint will provide, and stores them in
/// `sandbox`.
pub(crate) async fn choose(
    definition: &Definition,
    endpoint: &Endpoint,
    sandbox: &mut Sandbox,
) -> Answer<()> {
    if definition.internal || podman_routes::is_candidate(definition, endpoint.container.as_ref()) {
        return Ok(());
    }
    for address in endpoint.addresses().map(|address| address.ip()) {
        if !sandbox.default_route && has_default(&sandbox.key, address).await? {
            continue;
        }
        *slot(sandbox, address.is_ipv4()) = gateway_of(definition, address);
    }
    Ok(())
}

fn gateway_of(definition: &Definition, address: IpAddr) -> Option<IpAddr> {
    definition.subnets.iter().find(|subnet| subnet.pool.contains(address))?.gateway
}

/// Returns the sandbox's gateway of one address family.
const fn slot(sandbox: &mut Sandbox, is_ipv4: bool) -> &mut Option<IpAddr> {
    if is_ipv4 { &mut sandbox.gateway } else { &mut sandbox.gateway_ipv6 }
}

/// Returns a default route for each gateway that is stored in `sandbox`.
pub(crate) fn of(sandbox: &Sandbox) -> Vec<Route> {
    let route = |gateway: &IpAddr| Route { to: default_prefix(*gateway), via: Some(*gateway) };
    sandbox.gateway.iter().chain(&sandbox.gateway_ipv6).map(route).collect()
}

async fn has_default(path: &str, address: IpAddr) -> Answer<bool> {
    let namespace = open(path)?;
    let read =
        async { route::has_default_for(&mut Connection::open(&namespace).await?, address).await };
    read.await.map_err(|error| {
        AgentError::internal(format!("cannot read the routes of namespace `{path}`: {error}"))
    })
}
