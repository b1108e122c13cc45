//! Captures the packets of a trace's test connections on this host, at the request of the node that
//! makes the connections. The capture for one trace is called a watch. The probes stay out of the
//! flow log, and the watch returns their verdicts instead.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tracing::info;
use weft_agent_client::views::TraceFinding;
use weft_agent_diagnostics::peer_messages::{Call, Observations, WatchRequest};
use weft_agent_diagnostics::probe::capture::{FLOWS_MAX, Flows};
use weft_agent_diagnostics::probe::expected::ExpectedProbes;
use weft_agent_diagnostics::probe::observer::{Observer, Role};
use weft_api::control::AgentError;
use weft_api::{EndpointId, Mac, NodeId};
use weft_collections::SortedMap;
use weft_datapath::firewall::drop_rules::local_dropping_chains;
use weft_policy::{MESH_MAC, Port, Publisher};

use super::{Tracer, walk};
use crate::control::Answer;
use crate::peer_calls::Timeouts;
use crate::policies::enforcer::Enforced;
use crate::runtime::locks::locked;
use crate::runtime::type_erasure::join_all;

/// If a node does not acknowledge a watch in time, the probes start without it.
const WATCH_TIMEOUTS: Timeouts = Timeouts::from_millis(600, 3000);
const COLLECT_TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 3000);
/// The maximum number of concurrent watches.
const WATCHES_MAX: usize = 16;
/// A packet capture ends after this time if the requester has not collected its results.
const LIFETIME: Duration = Duration::from_secs(10);

/// The packet captures of one trace, each with the id of the endpoint in whose namespace it runs.
/// The id is `None` for the capture in the host's namespace.
type Observers = Vec<(Option<EndpointId>, Observer)>;

/// The running watches, by id.
#[derive(Debug, Default)]
pub(crate) struct Watches(Mutex<SortedMap<u64, (Instant, Observers)>>);

impl Watches {
    pub(crate) fn expire(&self) {
        locked(&self.0).retain(|_, (started, _)| started.elapsed() < LIFETIME);
    }
}

/// Builds the request for each node that has one of these namespaces. An endpoint of `None` stands
/// for the host's namespace.
pub(super) fn requests(
    roles: SortedMap<(NodeId, Option<EndpointId>), Role>,
    flows: Flows,
    probes: ExpectedProbes,
) -> Answer<SortedMap<NodeId, WatchRequest>> {
    let id = crate::core::identity::random().map(u64::from_be_bytes);
    let id = id.map_err(|error| AgentError::internal(error.to_string()))?;
    let empty = WatchRequest { id, flows, host: Role::Transit, endpoints: Vec::new(), probes };
    let mut all = SortedMap::new();
    for ((node, endpoint), role) in roles {
        let request = all.entry(node).or_insert_with(|| empty.clone());
        match endpoint {
            Some(endpoint) => request.endpoints.push((endpoint, role)),
            None => request.host = role,
        }
    }
    Ok(all)
}

impl Tracer {
    /// Runs `probing` while these nodes watch, and returns its result with their observations.
    pub(super) async fn watched<T>(
        &self,
        requests: SortedMap<NodeId, WatchRequest>,
        probing: impl Future<Output = T>,
    ) -> (T, SortedMap<NodeId, Observations>) {
        let watch = |(node, request): (NodeId, WatchRequest)| async move {
            let id = request.id;
            let started = self.peers.call::<()>(node, WATCH_TIMEOUTS, Call::Watch(request)).await;
            started.inspect_err(|error| info!(%node, %error, "cannot start a capture")).ok()?;
            Some((node, id))
        };
        let watching = join_all(requests.into_iter().map(watch)).await;
        let result = probing.await;
        let collect = |(node, id): (NodeId, _)| async move {
            let seen = self.peers.call(node, COLLECT_TIMEOUTS, Call::Collect(id)).await;
            let seen = seen.inspect_err(|error| info!(%node, %error, "cannot read a capture"));
            Some((node, seen.ok()?))
        };
        let observations = join_all(watching.into_iter().flatten().map(collect)).await;
        (result, observations.into_iter().flatten().collect())
    }

    /// Starts a packet capture for a trace in each requested namespace. Skips namespaces that
    /// cannot be opened.
    pub(crate) async fn start_watch(&self, request: WatchRequest) -> Answer<()> {
        let WatchRequest { id, flows, host, endpoints, probes } = request;
        if flows.source_ports.len().max(endpoints.len()).max(probes.source_ports.len()) > FLOWS_MAX
        {
            return Err(AgentError::invalid("the trace has too many connections"));
        }
        self.expect_probes(id, probes).await;
        if flows.source_ports.is_empty() && endpoints.is_empty() {
            return Ok(());
        }
        self.watches.expire();
        if locked(&self.watches.0).len() >= WATCHES_MAX {
            return Err(AgentError::unavailable("too many traces are running"));
        }
        let vxlan_port = self.settings.vxlan_port;
        let start = |(endpoint, role)| {
            let flows = flows.clone();
            async move {
                let (namespace, _) = self.namespace_of(endpoint).await.ok()?;
                let start = move || Observer::start(namespace, flows, role, vxlan_port);
                let started = spawn_blocking(start).await.ok()?;
                let started =
                    started.inspect_err(|error| tracing::debug!(%error, "cannot capture"));
                Some((endpoint, started.ok()?))
            }
        };
        let places = endpoints.into_iter().map(|(id, role)| (Some(id), role)).chain([(None, host)]);
        let observers = join_all(places.map(start)).await.into_iter().flatten().collect();
        locked(&self.watches.0).insert(id, (Instant::now(), observers));
        Ok(())
    }

    /// Ends a watch, and returns its observations.
    pub(crate) async fn finish_watch(&self, id: u64) -> Answer<Observations> {
        let watch = locked(&self.watches.0).remove(&id);
        let observers = watch.map(|(_, observers)| observers).unwrap_or_default();
        // Entering a namespace waits for a thread, which on a busy host would stall the runtime.
        let finish = |(endpoint, observer): (_, Observer)| {
            spawn_blocking(move || {
                let chains = local_dropping_chains(observer.namespace());
                let chains = Handle::current().block_on(chains);
                (endpoint, observer.finish(chains))
            })
        };
        let mut all = Observations { denials: self.denied_probes(id).await?, ..Default::default() };
        for (endpoint, seen) in
            join_all(observers.into_iter().map(finish)).await.into_iter().flatten()
        {
            match endpoint {
                Some(endpoint) => all.endpoints.push((endpoint, seen)),
                None => all.host = Some(seen),
            }
        }
        Ok(all)
    }

    /// Keeps a trace's probes out of this host's flow log, until [`Self::denied_probes`].
    pub(super) async fn expect_probes(&self, id: u64, mut probes: ExpectedProbes) {
        if self.enforcer.networks().is_empty() {
            return;
        }
        let (mut own, mut servers) = (BTreeSet::new(), Vec::new());
        if !probes.hosts.is_empty() {
            own = walk::host_addresses().await;
            servers.extend(
                self.enforcer.networks().values().flat_map(|it| relayed(it, &probes, &own)),
            );
            probes.hosts.extend(&own);
        }
        let expected = self.overlay.with_flow_reader(move |reader| {
            let expected = reader.expect_probes(id, &probes.source_ports.clone(), move |record| {
                // The routing mesh replaces both addresses, and keeps both ports.
                record.from.owner == Some(MESH_MAC) && probes.ports.contains(&record.port)
                    || probes.includes(record.from.address, record.to.address, record.port)
            });
            reader.expect_relayed(id, move |record| {
                own.contains(&record.from.address)
                    && record.to.owner.is_some_and(|mac| servers.contains(&(mac, record.port)))
            });
            expected
        });
        if let Some(Err(error)) = expected.await {
            tracing::warn!(%error, "cannot keep a trace's probes out of the flow log");
        }
    }

    /// Returns the probes that this host's filter denied or would deny, by source port.
    pub(super) async fn denied_probes(&self, id: u64) -> Answer<Vec<(u16, TraceFinding)>> {
        if self.enforcer.networks().is_empty() {
            return Ok(Vec::new());
        }
        let records = self.overlay.with_flow_reader(move |reader| reader.take_probes(id)).await;
        let mut records = records.unwrap_or_default();
        // These records do not identify the client, so the trace predicts their verdict instead.
        records.retain(|(_, record)| record.from.owner != Some(MESH_MAC));
        self.explain_records(records).await
    }
}

/// Lists the containers and ports to which `docker-proxy` relays the probes. It does so for IPv6
/// and loopback destinations, and for clients on `docker_gwbridge`. `own` has the host's addresses.
fn relayed(
    network: &Enforced,
    probes: &ExpectedProbes,
    own: &BTreeSet<IpAddr>,
) -> Vec<(Mac, Port)> {
    let Enforced { perimeter, topology, .. } = network;
    let is_on_bridge = |ip: &IpAddr| perimeter.bridge_subnets.iter().any(|it| it.contains(*ip));
    let is_neighbour =
        probes.hosts.is_superset(own) && probes.clients.difference(own).any(is_on_bridge);
    let is_relayed =
        |ip: &IpAddr| ip.is_loopback() || own.contains(ip) && (ip.is_ipv6() || is_neighbour);
    if !probes.servers.iter().any(is_relayed) {
        return Vec::new();
    }
    let of_engine = perimeter.ports.iter().filter(|it| it.binding.publisher == Publisher::Engine);
    let servers = of_engine.filter_map(|published| {
        let target = probes.ports.iter().find_map(|port| published.binding.target_of(*port))?;
        let member =
            topology.members.iter().find(|it| published.backends.contains(&it.endpoint))?;
        Some((member.mac, target))
    });
    servers.collect()
}
