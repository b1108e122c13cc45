//! Maintains [`weft_datapath::routing::reply_routes`] in the containers that need them.

use std::time::Duration;

use tokio::time::Instant;
use weft_agent_client::backoff::Backoff;
use weft_api::{EndpointId, Mac};
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::routing::reply_routes::{self, ReplyRoutes};
use weft_node::Node;
use weft_node::endpoints::{Endpoint, PlacedBy};
use weft_planner::access::Access;

use weft_agent_docker::engine::Containers;

/// The first retry delay while the engine is still setting up an interface.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often the routes are rewritten. A container loses them if it sets its interface down.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// An endpoint's interface and its routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Interface {
    sandbox: String,
    mac: Mac,
    routes: ReplyRoutes,
}

#[derive(Debug)]
struct Entry {
    interface: Interface,
    due: Instant,
    backoff: Backoff,
}

#[derive(Debug, Default)]
pub(super) struct ReplyRouter(SortedMap<EndpointId, Entry>);

/// Returns the local endpoints that need policy routes for replies to clients outside the network.
///
/// These are the endpoints in networks that hosts can access. An endpoint is omitted if Weft has
/// already set the container's default route through that endpoint.
pub(super) fn wanted(
    node: &Node,
    access: &Access,
    containers: &Containers,
) -> SortedMap<EndpointId, Interface> {
    if access.networks.is_empty() {
        return SortedMap::new();
    }
    let exposures = weft_node::access::exposures(node);
    let interface = |endpoint: &Endpoint| {
        let (network, sandbox) =
            (access.networks.get(&endpoint.network)?, endpoint.sandbox.as_ref()?);
        if sandbox.placed_by == PlacedBy::Driver && sandbox.default_route {
            return None;
        }
        let subnets = &node.db().definition(endpoint.network)?.subnets;
        let mut routes = ReplyRoutes::default();
        for address in endpoint.addresses().map(|address| address.ip()) {
            let subnet = subnets.iter().find(|subnet| subnet.pool.contains(address));
            routes.addresses.extend(subnet.and_then(|subnet| Some((address, subnet.gateway?))));
        }
        let names: SortedSet<_> = endpoint.hostnames().iter().map(|n| n.to_lowercase()).collect();
        let services = network.published.iter().filter(|(name, _)| names.contains(*name));
        let ports = services.flat_map(|(_, service)| &service.publication.ports);
        routes.udp_ports = ports.filter(|port| port.is_udp).map(|port| port.target).collect();
        // Some routing rules send UDP packets through this network if they are addressed to a host
        // that exposes it. Omit those rules if the container's default route uses another network
        // that hosts can access, because the rules would also divert that network's replies.
        let has_other = node.endpoints().in_sandbox(&sandbox.key).any(|(other, its)| {
            its.placed_by == PlacedBy::Driver
                && its.default_route
                && access.networks.contains_key(&other.network)
        });
        let hosts = exposures.iter().filter(|((id, _), _)| *id == endpoint.network && !has_other);
        let advertised = |id| Some(node.db().member(id)?.addr.ip());
        routes.hosts =
            hosts.filter_map(|((_, id), one)| one.local_address.or(advertised(*id))).collect();
        let report = endpoint.engine.as_ref().and_then(|it| containers.report(&it.engine_endpoint));
        routes.engine_ports = report.and_then(|places| Some(places.first()?.udp_ports.clone()));
        Some((endpoint.id, Interface { sandbox: sandbox.key.clone(), mac: endpoint.mac?, routes }))
    };
    node.endpoints().all().filter_map(interface).collect()
}

impl ReplyRouter {
    /// Writes the routes that changed or are due. Returns the delay until the next retry.
    pub(super) async fn apply(
        &mut self,
        wanted: SortedMap<EndpointId, Interface>,
    ) -> Option<Duration> {
        let removed = self.0.extract_if(.., |id, _| !wanted.contains_key(id));
        for (_, Entry { interface, .. }) in removed.collect::<Vec<_>>() {
            Interface { routes: ReplyRoutes::default(), ..interface }.write().await;
        }
        for (id, interface) in wanted {
            if self.0.get(&id).is_none_or(|entry| entry.interface != interface) {
                let backoff = Backoff::new(RETRY_DELAY, REFRESH_INTERVAL);
                self.0.insert(id, Entry { interface, due: Instant::now(), backoff });
            }
        }
        for entry in self.0.values_mut().filter(|entry| entry.due <= Instant::now()) {
            let is_written = entry.interface.write().await;
            let delay = if is_written { REFRESH_INTERVAL } else { entry.backoff.next_delay() };
            entry.due = Instant::now() + delay;
        }
        let next = self.0.values().map(|entry| entry.due).min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }
}

impl Interface {
    /// Returns whether the routes were written.
    async fn write(&self) -> bool {
        let written = match weft_agent_dns::open_namespace(&self.sandbox) {
            Ok(Some(namespace)) => reply_routes::ensure(&namespace, self.mac, &self.routes).await,
            other => other.map(|_| false),
        };
        written.unwrap_or_else(|error| {
            tracing::debug!(sandbox = self.sandbox, %error, "cannot set the container's routes \
                 for reply packets");
            false
        })
    }
}
