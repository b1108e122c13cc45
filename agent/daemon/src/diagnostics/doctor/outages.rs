//! Collects the stopped services for [`outages::find`], and monitors those of this host.
//!
//! Doctor and the web UI request every node's stopped services. The background check reads only
//! this host's engine, so that its cost does not depend on the size of the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use serde_json::json;
use tokio::time::{sleep, timeout};
use weft_agent_client::client::segment;
use weft_agent_client::views::{
    Condition, Exit, ExpectedService, ExpectedServices, Finding, ServiceOutage, Severity, Topic,
};
use weft_agent_diagnostics::doctor::backends;
use weft_agent_diagnostics::health::faults::{Change, Faults};
use weft_agent_diagnostics::health::outages::{self, Evidence};
use weft_agent_diagnostics::peer_messages::Call;
use weft_agent_docker::engine::{ContainerSummary, Inspection, Service, Snapshot, Status};
use weft_agent_docker::swarm::Task;
use weft_api::NetworkId;
use weft_api::control::AgentError;
use weft_collections::{SortedMap, SortedSet};
use weft_names::TASKS;
use weft_node::State;
use weft_node::access::swarm_services::{self, SwarmService};

use super::projects::hidden_names;
use super::{CONCURRENT_REQUESTS_MAX, Doctor};
use crate::control::{Answer, ErrorKind};
use crate::diagnostics::directory::Directory;
use crate::peer_calls::Timeouts;
use crate::runtime::locks::locked;
use crate::services::discovery::monitored;

const TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 3000);
const LIST_TIMEOUT: Duration = Duration::from_millis(2500);
/// Doctor's limit for collecting the stopped services and their networks' containers.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(6);
/// The maximum number of stopped services that a node reports. The engine lists the newest first.
const STOPPED_MAX: usize = 500;
/// The number of services whose tasks one request lists.
const SERVICES_PER_REQUEST: usize = 50;
const CONCURRENT_NETWORKS: usize = 4;
/// The shortest pause between two background checks.
const ROUND: Duration = Duration::from_secs(5);
/// Each multiple of this many examined Swarm services and containers adds a `ROUND` to the pause.
const OBJECTS_PER_ROUND: usize = 50;
const ROUNDS_MAX: usize = 24;
/// The longest time for which the background check reuses the engine's list of containers.
const LIST_AGE_MAX: Duration = Duration::from_secs(300);
/// How long the background check reuses a result that needed another node's containers, unless this
/// host's stopped services change.
const REMOTE_AGE_MAX: Duration = Duration::from_secs(30);

/// The Swarm's finished jobs by id, each with the time of that result and the service at that time.
type FinishedJobs = SortedMap<String, (Instant, Arc<Service>)>;

/// The result for the networks of some stopped services.
#[derive(Debug, Default)]
struct Examined {
    outages: Vec<ServiceOutage>,
    /// The number of the networks' containers.
    containers: usize,
    /// The networks whose containers could not be read.
    unknown: Vec<String>,
    /// Another node was asked for a network's containers.
    is_remote: bool,
}

impl Doctor {
    /// Lists the Swarm's services that need a task, the stopped services of all nodes, and the
    /// services that are down.
    pub(crate) async fn expected_services(&self) -> Answer<ExpectedServices> {
        let (all, directory) =
            tokio::join!(self.stopped_everywhere(), self.listings.directory(None, None));
        let mut all = all?;
        all.outages = self.outages(directory?, all.items.clone()).await?;
        let swarm = self.core.read(swarm_services_with_replicas).await?;
        all.items.extend(swarm.into_iter().map(|(_, _, service)| service));
        Ok(all)
    }

    /// Reports the services of all hosts that are down and have no running container, and what
    /// could not be examined.
    pub(super) async fn stopped_service_checks(&self) -> Vec<Finding> {
        if !self.core.is_member().await {
            return Vec::new();
        }
        let found = async {
            let stopped = self.stopped_everywhere().await?;
            let examined = self.outages_of(stopped.items.clone()).await?;
            let down = examined.outages.iter().filter_map(backends::stopped);
            let unknown = backends::not_examined(&stopped, &examined.unknown);
            let hidden = self.core.read(move |state| hidden_names(state, &stopped.items));
            Ok(down.chain(unknown).chain(hidden.await?).collect())
        };
        let late = |_| Err(AgentError::unavailable("the nodes did not respond in time"));
        timeout(DOCTOR_TIMEOUT, found).await.unwrap_or_else(late).unwrap_or_else(|error| {
            let detail = format!("no service was examined: {}", error.message);
            vec![Finding::ok(Condition::ServicesNotExamined, detail)]
        })
    }

    async fn stopped_everywhere(&self) -> Answer<ExpectedServices> {
        let nodes = self.core.read(|state| {
            let live = state.members().filter(|member| member.state.is_live());
            Vec::from_iter(live.map(|member| (state.member_name(member.id), member.id)))
        });
        let calls = stream::iter(nodes.await?).map(|(name, id)| async move {
            (
                name,
                self.peers.call::<Vec<ExpectedService>>(id, TIMEOUTS, Call::StoppedServices).await,
            )
        });
        let mut all = ExpectedServices::default();
        for (name, response) in calls.buffered(CONCURRENT_REQUESTS_MAX).collect::<Vec<_>>().await {
            match response {
                Ok(items) => all.items.extend(items),
                Err(_) => all.missing.push(name),
            }
        }
        Ok(all)
    }

    /// Returns the outages in those networks of `expected` that can have one.
    async fn outages_of(&self, mut expected: Vec<ExpectedService>) -> Answer<Examined> {
        expected.retain(|one| outages::possible_cause(one).is_some());
        let networks: SortedSet<_> = expected.iter().map(|one| one.network.clone()).collect();
        let names = networks.clone();
        let is_remote = self.core.read(move |state| {
            let mut all = names.iter().filter_map(|name| state.definition_by_name(name));
            all.any(|it| !state.is_attached(it.id) && !state.attached(it.id).is_empty())
        });
        let mut all = Examined { is_remote: is_remote.await?, ..Examined::default() };
        let reads = stream::iter(Vec::from_iter(networks)).map(|network| async move {
            (network.clone(), self.listings.directory(Some(network), None).await)
        });
        for (network, read) in reads.buffered(CONCURRENT_NETWORKS).collect::<Vec<_>>().await {
            match read {
                Ok(directory) if directory.unknown.is_empty() => {
                    all.containers += directory.containers.len();
                    let own = expected.iter().filter(|one| one.network == network);
                    all.outages.extend(self.outages(directory, own.cloned().collect()).await?);
                }
                // The network was deleted meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Ok(_) | Err(_) => all.unknown.push(network),
            }
        }
        Ok(all)
    }

    async fn outages(
        &self,
        Directory { containers, services, unknown, .. }: Directory,
        expected: Vec<ExpectedService>,
    ) -> Answer<Vec<ServiceOutage>> {
        let read = self.core.read(move |state| {
            let scoped = state.definitions().filter(|it| state.catalog().has_project_names(it.id));
            let services = services.into_iter().map(|view| monitored(state, view));
            (Vec::from_iter(services), Vec::from_iter(scoped.map(|it| it.name.clone())))
        });
        let (services, project_networks) = read.await?;
        Ok(outages::find(Evidence {
            services: &services,
            containers: &containers,
            project_networks: &project_networks,
            unknown: &unknown,
            expected: &expected,
        }))
    }

    /// Lists the services of this host's stopped containers in Weft's networks. A manager adds the
    /// Swarm's services that have no running task.
    pub(crate) async fn stopped_services(&self) -> Answer<Vec<ExpectedService>> {
        let (engine, mut jobs) = (self.engine.snapshot(), FinishedJobs::new());
        let (own, swarm) = tokio::join!(
            self.stopped_containers(&engine),
            self.idle_swarm_services(&engine, &mut jobs)
        );
        Ok([own?, swarm.unwrap_or_default().0].concat())
    }

    async fn stopped_containers(&self, engine: &Snapshot) -> Answer<Vec<ExpectedService>> {
        let is_stopped = engine.status == Status::Stopped
            || self.docker.as_ref().is_some_and(|it| it.engine.is_stopped());
        let found = if is_stopped {
            engine.exits.services_without_engine(Instant::now())
        } else {
            let all = timeout(LIST_TIMEOUT, self.all_containers()).await;
            let all = all.map_err(|_| AgentError::unavailable("Docker does not respond"))??;
            // An exit may have happened while the engine listed its containers.
            let mut found = self.engine.snapshot().exits.services(&all, Instant::now());
            for name in all.iter().filter_map(ContainerSummary::needs_aliases) {
                let path = format!("/containers/{}/json", segment(name));
                let inspection: Option<Inspection> = self.read_engine(&path).await;
                let declared = inspection.and_then(|it| it.default_service_name());
                let own = found.iter_mut().filter(|it| it.1.container.as_deref() == Some(name));
                own.for_each(|(_, service)| service.declared.clone_from(&declared));
            }
            found
        };
        let of_projects = engine.project_containers.clone();
        let services = self.core.read(move |state| {
            let names: SortedMap<_, _> =
                of_projects.iter().map(|it| (&it.name, &it.names)).collect();
            let host = Some(state.member_name(state.id()));
            let in_weft = found.into_iter().filter_map(|(id, service)| {
                // A Swarm's worker drops a network with its last running container.
                let named = || state.definition_by_name(&service.network).map(|it| it.id);
                let id = state.endpoints().hold(&id).map(|hold| hold.network).or_else(named)?;
                let network = state.network_name(id);
                let own = service.container.as_ref().and_then(|it| names.get(it).copied());
                let names = own.into_iter().flatten().cloned().collect();
                Some(ExpectedService { network, host: host.clone(), names, ..service })
            });
            Vec::from_iter(in_weft.take(STOPPED_MAX))
        });
        services.await
    }

    /// Returns the services without a running task, and the number of the Swarm's services. `None`
    /// unless the engine is a manager. If the tasks cannot be read, the services that may have none
    /// have [`Exit::Unknown`]. The tasks of `jobs` are not read again until their service changes.
    async fn idle_swarm_services(
        &self,
        engine: &Snapshot,
        jobs: &mut FinishedJobs,
    ) -> Option<(Vec<ExpectedService>, usize)> {
        let services = engine.services.get()?;
        // A service also looks finished for a moment before the Swarm restarts its task.
        jobs.retain(|id, (at, old)| {
            at.elapsed() < LIST_AGE_MAX && services.get(id).is_some_and(|it| Arc::ptr_eq(it, old))
        });
        let (own, total) = (services.clone(), services.len());
        let candidates = self.core.read(move |state| {
            let mut all = swarm_services_with_replicas(state);
            let mut running = SortedMap::new();
            all.retain(|(network, id, service)| {
                let running =
                    running.entry(*network).or_insert_with(|| with_tasks(state, *network));
                own.contains_key(id) && !running.contains(&service.name.to_ascii_lowercase())
            });
            all
        });
        let mut candidates = candidates.await.ok()?;
        candidates.retain(|(_, id, _)| !jobs.contains_key(id));
        let ids: SortedSet<_> = candidates.iter().map(|(_, id, _)| id.clone()).collect();
        let (ids, mut tasks) = (Vec::from_iter(ids), Vec::new());
        for some in ids.chunks(SERVICES_PER_REQUEST) {
            let path = format!("/tasks?filters={}", segment(&json!({"service": some}).to_string()));
            let Some(read) = self.read_engine::<Vec<Task>>(&path).await else {
                return Some((candidates.into_iter().map(|(.., it)| it).collect(), total));
            };
            tasks.extend(read);
        }
        let exits = locked(&self.idle_services).update(&ids, &tasks, Instant::now());
        for (id, _) in exits.iter().filter(|(_, exit)| **exit == Exit::Job) {
            jobs.extend(services.get(id).map(|it| (id.clone(), (Instant::now(), it.clone()))));
        }
        let idle = candidates.into_iter().filter_map(|(_, id, service)| {
            Some(ExpectedService { exit: *exits.get(&id)?, ..service })
        });
        Some((idle.collect(), total))
    }

    /// Records events and metrics for the services that are down and stopped in this host's engine.
    /// After a failed read, they keep their state.
    pub(crate) async fn monitor_stopped_services(self: Arc<Self>) {
        let (mut faults, mut listed) = (Faults::default(), None::<(Instant, Snapshot)>);
        let (mut own, mut swarm) = (Vec::new(), Vec::<ExpectedService>::new());
        let (mut jobs, mut services, mut containers) = (FinishedJobs::new(), 0, 0);
        let mut fetched = None::<(Instant, Vec<ExpectedService>)>;
        loop {
            let objects = services + containers;
            let rounds = if faults.is_waiting() { 1 } else { 1 + objects / OBJECTS_PER_ROUND };
            sleep(ROUND * rounds.min(ROUNDS_MAX) as u32).await;
            let engine = self.engine.snapshot();
            if engine.status == Status::Unknown {
                continue;
            }
            let is_current = listed.as_ref().is_some_and(|(at, old)| {
                (old.session, &old.status) == (engine.session, &engine.status)
                    && Arc::ptr_eq(&old.exits, &engine.exits)
                    && at.elapsed() < LIST_AGE_MAX
                    && !old.exits.has_recent(*at)
            });
            if !is_current {
                let at = Instant::now();
                if let Ok(found) = self.stopped_containers(&engine).await {
                    (own, listed) = (found, Some((at, engine.clone())));
                }
            }
            match self.idle_swarm_services(&engine, &mut jobs).await {
                Some((mut idle, total)) => {
                    for one in idle.iter_mut().filter(|it| it.exit == Exit::Unknown) {
                        let is_same = |it: &&ExpectedService| {
                            it.name == one.name && it.network == one.network
                        };
                        one.exit = swarm.iter().find(is_same).map_or(Exit::Unknown, |it| it.exit);
                    }
                    (swarm, services) = (idle, total);
                }
                None if engine.is_manager() => {}
                None => (swarm, services) = (Vec::new(), 0),
            }
            let mut expected = [&own[..], &swarm].concat();
            expected.retain(|one| outages::possible_cause(one).is_some());
            let is_unchanged = (fetched.as_ref())
                .is_some_and(|(at, old)| *old == expected && at.elapsed() < REMOTE_AGE_MAX);
            if is_unchanged && !faults.is_waiting() {
                continue;
            }
            let examined = match self.outages_of(expected.clone()).await {
                Ok(examined) => examined,
                Err(_) if self.core.is_member().await => continue,
                // A node outside a cluster has no services.
                Err(_) => Examined::default(),
            };
            containers = examined.containers;
            fetched = examined.is_remote.then(|| (Instant::now(), expected));
            let stopped = examined.outages.iter().filter(|it| backends::stopped(it).is_some());
            let stopped: SortedMap<_, _> = stopped
                .map(|it| ([it.network.clone(), it.name.clone()], outages::describe(it)))
                .collect();
            let found = Vec::from_iter(stopped.keys().cloned());
            let changes = faults.update(stopped, |[network, _]| examined.unknown.contains(network));
            let down = faults.reported().cloned().chain(found).collect::<SortedSet<_>>();
            *locked(&self.monitor.results.stopped) = down.into_iter().collect();
            for ([network, name], change) in changes {
                let (severity, text) = match change {
                    Change::Began(text) => (Severity::Warning, text),
                    Change::Ended => (Severity::Info, "is no longer down".to_owned()),
                };
                let (class, subject) = ((severity, Topic::Service), format!("service {name}"));
                self.settings.journal.record(class, Some(&network), &subject, &text);
            }
        }
    }
}

/// Lists the Swarm's services that need a task, each with its network and the Swarm's id.
fn swarm_services_with_replicas(state: &State) -> Vec<(NetworkId, String, ExpectedService)> {
    let all = swarm_services::all(state).into_iter();
    let needed = all.filter(|(_, it)| it.replicas > 0 || it.is_global);
    let services = needed.map(|((network_id, name), SwarmService { id, aliases, .. })| {
        // In the stack `shop`, the service `shop_web` has the alias `web`.
        let stack = |alias: &String| name.strip_suffix(alias.as_str())?.strip_suffix('_');
        let project = aliases.iter().find_map(stack).map(str::to_owned);
        let network = state.network_name(network_id);
        (network_id, id, ExpectedService { network, name, project, ..ExpectedService::default() })
    });
    services.collect()
}

/// Returns the names of a network's Swarm services that are known to have a working task.
fn with_tasks(state: &State, network: NetworkId) -> SortedSet<String> {
    let known = state.catalog().network(network);
    let tasks =
        known.containers().filter(|(_, it)| it.is_ready != Some(false) && it.host.has_live_agent());
    let names = tasks.flat_map(|(_, it)| &it.names).filter_map(|name| name.strip_prefix(TASKS));
    names.map(str::to_ascii_lowercase).collect()
}
