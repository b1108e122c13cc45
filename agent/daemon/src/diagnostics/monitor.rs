//! Background checks, which record events and feed the metrics. Their cost does not depend on the
//! size of the cluster: [`tunnels`] reads the prober's verdicts, and the network checks limit
//! their share of CPU time.
//!
//! Only one node checks each network, so that a change causes only one event. That node is the one
//! with the lowest id among the live nodes that are attached to the network.

mod tunnels;

use std::cell::OnceCell;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use weft_agent_client::views::{ContainerView, Finding, Severity, Topic};
use weft_agent_diagnostics::health::outages::{self, Evidence};
use weft_agent_diagnostics::health::pools::PoolUsage;
use weft_agent_diagnostics::health::tracker::{Condition, Tracker};
use weft_agent_diagnostics::health::{conflicts, rank_changes, services};
use weft_api::{Definition, NodeId};
use weft_collections::SortedMap;
use weft_ipam::{Holding, Space};
use weft_node::State;
use weft_node::access::swarm_services::{self, SwarmServices};
use weft_node::peers::{Transport, Tunnel};
use weft_node::swarm::has_swarm_ipam;

use super::Prober;
use crate::control::Answer;
use crate::control::metrics::{Page, families as f};
use crate::core::catalog::{CatalogHandle, Snapshot};
use crate::core::containers::containers;
use crate::core::queries::Allocations;
use crate::core::{CoreHandle, Revision, failed_nodes};
use crate::runtime::errors::no_cluster;
use crate::runtime::locks::locked;
use crate::runtime::settings::Settings;
use crate::services::discovery::monitored;

const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The pause after a check is the check's CPU time times this factor, so that checks use 0.05 % of
/// a CPU core.
const PAUSE_FACTOR: u32 = 2000;

/// The latest results of the background checks.
#[derive(Debug, Default)]
pub(crate) struct Results {
    tunnels: Mutex<SortedMap<Tunnel, tunnels::Status>>,
    networks: Mutex<Gauges>,
    /// The network and the name of each service that is down, and stopped in this host's engine.
    pub(super) stopped: Mutex<Vec<[String; 2]>>,
}

/// The values of the metrics, with their labels.
#[derive(Debug, Default)]
struct Gauges {
    backends: Vec<([String; 3], f64)>,
    down: Vec<([String; 2], f64)>,
    available: Vec<([String; 2], f64)>,
    /// The used and free addresses of the subnets that the Swarm allocates.
    swarm_addresses: Vec<([String; 3], f64)>,
}

/// The result of one check of the networks.
struct Round {
    revision: Option<Revision>,
    conditions: Vec<Condition>,
    gauges: Gauges,
    cpu_time: Duration,
}

/// What the usage of subnets depends on, besides the containers.
pub(super) struct Pools {
    allocations: Allocations,
    /// Empty unless a node has failed.
    holdings: Vec<Holding>,
    /// Decoded at the first use, so that it counts as a check's CPU time.
    swarm: OnceCell<SwarmServices>,
}

impl Pools {
    pub(super) async fn read(
        core: &CoreHandle,
        state: &State,
        networks: &[&Definition],
    ) -> Answer<Self> {
        let subnets = networks.iter().flat_map(|network| {
            network.subnets.iter().map(|it| Space::Subnet { network: network.id, pool: it.pool })
        });
        let subnets = Vec::from_iter(subnets);
        let allocations = core.allocations(subnets).await?;
        let holdings = failed_nodes::holdings(core, state).await?;
        Ok(Self { allocations, holdings, swarm: OnceCell::new() })
    }

    /// Returns the usage of a network's subnets. `containers` may include those of other networks.
    pub(super) fn usage(
        &self,
        state: &State,
        network: &Definition,
        containers: &[ContainerView],
    ) -> Vec<PoolUsage> {
        let own = Vec::from_iter(containers.iter().filter(|one| one.network_id == network.id));
        let swarm = self
            .swarm
            .get_or_init(|| swarm_services::all(state))
            .range((network.id, String::new())..);
        let swarm = swarm.map_while(|((id, _), service)| (*id == network.id).then_some(service));
        let mut running = SortedMap::<&str, u128>::new();
        for service in own.iter().filter_map(|one| services::swarm_service(one)) {
            *running.entry(service).or_default() += 1;
        }
        // The Swarm allocates a task's address before it finds a node for the task.
        let pending = swarm.clone().map(|service| {
            let running = running.get(service.name.as_str()).copied().unwrap_or_default();
            u128::from(service.replicas).saturating_sub(running)
        });
        let mut pending: u128 = if has_swarm_ipam(network) { pending.sum() } else { 0 };
        let usage = |subnet: &weft_api::definition::Subnet| {
            let space = Space::Subnet { network: network.id, pool: subnet.pool };
            let reserved = self.allocations.get(&space).into_iter().flatten().map(|(ip, _)| *ip);
            let failed =
                self.holdings.iter().filter(|of| of.space == space && !is_live(state, of.owner));
            let failed = failed.map(|of| (of.owner, (state.member_name(of.owner), of.owned)));
            let reserved =
                reserved.chain(swarm.clone().flat_map(|one| one.addresses.iter().copied()));
            // An endpoint has its addresses before it joins a container.
            let local =
                state.endpoints().of(network.id).flat_map(|one| [one.address, one.address_ipv6]);
            let reserved = reserved.chain(local.flatten().map(|address| address.ip()));
            let mut usage =
                PoolUsage::count(&network.name, subnet, &own, reserved, failed.collect());
            if subnet.pool.is_ipv4() {
                let allocated = pending.min(usage.available());
                (usage.used, pending) = (usage.used + allocated, pending - allocated);
            }
            usage
        };
        network.subnets.iter().map(usage).collect()
    }
}

/// Runs the background checks.
#[derive(Debug)]
pub(crate) struct Monitor {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) results: Results,
}

impl Monitor {
    /// Returns the check of each unencrypted tunnel that failed its last probe.
    pub(super) fn failing_tunnels(&self) -> SortedMap<NodeId, Finding> {
        let all = locked(&self.results.tunnels);
        let vxlan = all.iter().filter(|(tunnel, _)| tunnel.transport == Transport::Vxlan);
        vxlan.filter_map(|(it, status)| Some((it.node, status.problem.clone()?))).collect()
    }

    /// Returns the samples of `weft_pool_addresses` for the subnets that the Swarm allocates.
    pub(super) fn swarm_addresses(&self) -> Vec<([String; 3], f64)> {
        locked(&self.results.networks).swarm_addresses.clone()
    }

    /// Adds the background checks' metrics to `page`. `peers` maps each peer to the value of its
    /// `peer` label.
    pub(super) fn write_metrics(&self, page: &mut Page, peers: &SortedMap<NodeId, String>) {
        let tunnels = locked(&self.results.tunnels);
        let up = tunnels.iter().filter_map(|(tunnel, status)| {
            let kind = match tunnel.transport {
                Transport::Vxlan => "vxlan",
                Transport::WireGuard => "wireguard",
            };
            let labels = [peers.get(&tunnel.node)?.clone(), kind.to_owned()];
            Some((labels, f64::from(status.problem.is_none())))
        });
        page.each(&f::TUNNEL_UP, ["peer", "kind"], up);
        let gauges = locked(&self.results.networks);
        page.each(&f::SERVICE_BACKENDS, ["network", "service", "state"], gauges.backends.clone());
        let mut down: SortedMap<_, _> = gauges.down.iter().cloned().collect();
        down.extend(locked(&self.results.stopped).iter().map(|labels| (labels.clone(), 1.0)));
        page.each(&f::SERVICE_DOWN, ["network", "service"], down);
        page.each(&f::POOL_AVAILABLE, ["network", "pool"], gauges.available.clone());
    }

    /// Records an event for each change of rank that moves clients.
    pub(crate) async fn monitor_ranks(self: Arc<Self>, mut snapshots: CatalogHandle) {
        let mut earlier = snapshots.borrow_and_update().catalog.clone();
        while snapshots.changed().await.is_ok() {
            let Snapshot { node: own, catalog, .. } = snapshots.borrow_and_update().clone();
            for change in rank_changes::between(&earlier, &catalog, own.unwrap_or_default()) {
                let (network, host) = (change.network, change.node);
                let names =
                    move |state: &State| (state.network_name(network), state.member_name(host));
                let Ok((network, host)) = self.core.read(names).await else { continue };
                let (class, subject) =
                    ((Severity::Info, Topic::Service), format!("backends on {host}"));
                self.settings.journal.record(class, Some(&network), &subject, &change.text());
            }
            earlier = catalog;
        }
    }

    pub(crate) async fn monitor_networks(self: Arc<Self>) {
        let (mut tracker, mut version, mut pause) = (Tracker::default(), None, INTERVAL_MIN);
        let mut conditions = Vec::new();
        loop {
            tokio::time::sleep(pause).await;
            if !tracker.is_waiting() {
                drop(self.core.changed_since(version).await);
            }
            pause = INTERVAL_MIN;
            match self.check_networks(version).await {
                Ok(Some(round)) => {
                    (version, conditions) = (round.revision, round.conditions);
                    *locked(&self.results.networks) = round.gauges;
                    pause = (round.cpu_time * PAUSE_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX);
                }
                Ok(None) if tracker.is_waiting() => {}
                Ok(None) => continue,
                // The node is in no cluster.
                Err(_) => {
                    (version, conditions, *locked(&self.results.networks)) = Default::default()
                }
            }
            for (subject, severity, text) in tracker.update(conditions.clone(), Instant::now()) {
                let (journal, network) = (&self.settings.journal, &subject.network);
                journal.record((severity, subject.topic), Some(network), &subject.name, &text);
            }
        }
    }

    /// Returns `None` if nothing has changed since `checked`, or while this node is still fetching
    /// the cluster's records or a network's tables.
    async fn check_networks(&self, checked: Option<Revision>) -> Answer<Option<Round>> {
        let snapshot = self.core.snapshot().await?;
        let (state, revision) = (snapshot.state().ok_or_else(no_cluster)?, snapshot.revision());
        if !state.is_ready() || revision == checked {
            return Ok(None);
        }
        let networks = reported_networks(state);
        if networks.iter().any(|network| state.is_fetching(network.id, Instant::now())) {
            return Ok(None);
        }
        let pools = Pools::read(&self.core, state, &networks).await?;
        let begun = cpu_time();
        let (conditions, gauges) = evaluate(state, &networks, &pools);
        Ok(Some(Round { revision, conditions, gauges, cpu_time: cpu_time().saturating_sub(begun) }))
    }
}

/// Lists the networks for which this node is the reporting node.
fn reported_networks(state: &State) -> Vec<&Definition> {
    let first_live = state.members().map(|member| member.id).find(|id| is_live(state, *id));
    let is_reported = |network: &&Definition| {
        let attached = state.attached(network.id);
        let reporter = attached.iter().copied().find(|id| is_live(state, *id));
        // If no node is attached to the network, the first live node reports on it. The network
        // then has no containers, so that node does not need the network's tables.
        reporter.or(first_live.filter(|_| attached.is_empty())) == Some(state.id())
    };
    state.definitions().filter(is_reported).collect()
}

fn is_live(state: &State, id: NodeId) -> bool {
    state.member(id).is_some_and(|member| member.state.is_live())
}

/// Returns this thread's CPU time. With wall time, one preemption would delay events by a minute.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from).unwrap_or_default()
}

/// Checks the services and address pools of these networks.
#[expect(clippy::cast_precision_loss, reason = "Prometheus values are floats")]
fn evaluate(state: &State, networks: &[&Definition], pools: &Pools) -> (Vec<Condition>, Gauges) {
    let (mut conditions, mut gauges) = (Vec::new(), Gauges::default());
    let mut losers = conflicts::overruled_ports(state);
    losers.extend(conflicts::open(state).into_iter().map(|one| (one.network, one.conflict)));
    for network in networks {
        let lost = losers.iter().filter(|(id, _)| *id == network.id);
        let all =
            lost.map(|(_, one)| one.clone()).chain(conflicts::merged_services(state, network));
        conditions.extend(all.map(|conflict| Condition::of_conflict(&network.name, conflict)));
        let containers = containers(state, network);
        let own = state.catalog().network(network.id).services().to_vec();
        for view in services::of_network(network, &own, Some(&containers)) {
            let services = [monitored(state, view.clone())];
            let outage =
                outages::find(Evidence { services: &services, ..Evidence::default() }).pop();
            conditions.extend(Condition::of_service(&services[0].view, outage.as_ref()));
            let labels = [network.name.clone(), view.name.clone()];
            gauges.down.push((labels, f64::from(outage.is_some())));
            let healthy = view.containers.len();
            let working = view.backends.iter().filter(|one| one.state.probably_works()).count();
            for (state, count) in [
                ("healthy", healthy),
                ("unchecked", working - healthy),
                ("unhealthy", view.backends.len() - working),
            ] {
                let labels = [&network.name, &view.name, state].map(str::to_owned);
                gauges.backends.push((labels, count as f64));
            }
        }
        let pools = pools.usage(state, network, &containers);
        for usage in &pools {
            conditions.push(Condition::of_pool(usage, &pools));
            let labels = [network.name.clone(), usage.pool.to_string()];
            gauges.available.push((labels, usage.available() as f64 / usage.size.max(1) as f64));
            if has_swarm_ipam(network) {
                for (state, count) in
                    [("used", usage.used), ("resting", 0), ("free", usage.available())]
                {
                    let labels = [network.name.clone(), usage.pool.to_string(), state.to_owned()];
                    gauges.swarm_addresses.push((labels, count as f64));
                }
            }
        }
    }
    (conditions, gauges)
}
