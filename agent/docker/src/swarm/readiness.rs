//! Decides which local Swarm tasks are ready, and makes them backends.
//!
//! The engine's DNS server lists a task from when it is healthy until two seconds before it is
//! stopped. No event announces the latter, so each agent polls its own engine. An engine knows its
//! own tasks without Docker's gossip.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::EndpointId;
use weft_collections::SortedMap;
use weft_names::TASKS;
use weft_node::State;
use weft_node::access::swarm_services::SwarmServices;

use super::lookups::{Answer, Lookups};
use super::vips::{self, IsHeld, Service};
use crate::engine::{ContainerNetwork, Snapshot};
use crate::plan::Plan;

/// The normal poll interval. It is well below the two seconds between the removal of a task from
/// the engine's DNS and the stop of that task.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The poll interval while a local task of a service is not a backend yet.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long fast polling lasts after a service's tasks have changed.
const FAST_POLL_DURATION: Duration = Duration::from_secs(3);
/// The bounds of the interval between reads of a service's virtual IPs (VIPs).
const READ_AGAIN_MIN: Duration = Duration::from_secs(2);
const READ_AGAIN_MAX: Duration = Duration::from_secs(300);
/// A healthy task that the engine has not listed for this long is ready anyway. The engine never
/// lists a task whose start overlapped a manager's restart.
const UNLISTED_MAX: Duration = Duration::from_secs(5);

/// A running local task, unless its health check has not succeeded yet.
#[derive(Debug)]
struct Task<'a> {
    id: EndpointId,
    place: &'a ContainerNetwork,
    sandbox: String,
    addresses: Vec<IpAddr>,
    serves: Vec<IpAddr>,
    is_stopping: bool,
}

/// The memory of a service in one network.
///
/// An update of `--endpoint-mode` adds or removes the service's VIPs. They are therefore read again
/// after each change of tasks, and then at growing intervals.
#[derive(Debug)]
struct ServiceState {
    local: BTreeSet<EndpointId>,
    /// The addresses of the healthy tasks on all hosts, as last listed.
    listed: BTreeSet<IpAddr>,
    changed_at: Instant,
    /// When the current poll began.
    polled_at: Instant,
    is_settled: bool,
    /// The VIPs to which the local engine resolves the service's name.
    vips: BTreeSet<IpAddr>,
    /// The local backends at the last read of the VIPs.
    read_for: BTreeSet<EndpointId>,
    read_again_at: Instant,
    /// When the current read of the VIPs began.
    reading_since: Option<Instant>,
}

/// What the agent knows about a local endpoint's task, apart from the engine's current listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum History {
    /// The task was no backend when the agent started. It may have been withdrawn to stop.
    Unknown,
    /// The task is ready from this time on, even if the engine does not list it.
    Unlisted(Instant),
    /// The engine has listed or signalled the task, so its absence means that it stops.
    Listed,
}

type Histories = SortedMap<EndpointId, History>;

/// Tracks the services that have local tasks.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    services: SortedMap<Service, ServiceState>,
    /// `None` before the first round.
    histories: Option<Histories>,
    /// The times of the last poll and of the last fast poll. All services share them.
    polled_at: [Option<Instant>; 2],
}

impl Readiness {
    /// Returns the tasks that must serve other addresses, with those addresses.
    pub(crate) fn decide(
        &mut self,
        (state, is_held): (&State, &IsHeld<'_>),
        engine: &Snapshot,
        records: &SwarmServices,
        lookups: &mut Lookups,
        plan: &mut Plan,
        now: Instant,
    ) -> Vec<(EndpointId, Vec<IpAddr>)> {
        let histories = self.histories.get_or_insert_with(|| {
            let all = state.endpoints().all();
            let idle = all.filter(|it| it.sandbox.as_ref().is_some_and(|it| it.serves.is_empty()));
            idle.map(|endpoint| (endpoint.id, History::Unknown)).collect()
        });
        histories.retain(|id, history| {
            let Some(endpoint) = state.endpoints().get(*id) else { return false };
            let is_new = endpoint.engine.as_ref().is_some_and(|it| {
                let places = engine.containers.report(&it.engine_endpoint).unwrap_or_default();
                engine.containers.was_seen_ready(&it.engine_endpoint)
                    || places.iter().any(|place| place.is_starting)
            });
            *history != History::Unknown || !is_new
        });
        let tasks = local_tasks(state, engine);
        self.services.retain(|service, _| tasks.contains_key(service));
        let intervals = [POLL_INTERVAL, FAST_POLL_INTERVAL];
        let is_due = [0, 1].map(|index| {
            self.polled_at[index].take_if(|at| *at + intervals[index] <= now);
            *self.polled_at[index].get_or_insert(now) == now
        });
        let mut changes = Vec::new();
        for (service, tasks) in tasks {
            let memory = self.services.entry(service.clone());
            let memory = memory.or_insert_with(|| ServiceState::new(now));
            if is_due[0] || (is_due[1] && memory.polls_fast(now)) {
                memory.polled_at = now;
            }
            let backends = memory.backends(&service, &tasks, histories, lookups, now);
            let ids: BTreeSet<_> = backends.iter().map(|task| task.id).collect();
            // Withdraw stopping tasks first, without waiting for further queries.
            for task in tasks.iter().filter(|task| !ids.contains(&task.id)) {
                changes.extend(serve(task, Vec::new()));
            }
            if memory.read_vips((state, is_held), &service, &backends, lookups, now) {
                let vips = vips::to_serve(&service, &memory.vips, records);
                // Without a VIP, a task serves its own address, which marks it as ready.
                for task in backends {
                    let addresses = if vips.is_empty() { &task.addresses } else { &vips };
                    changes.extend(serve(task, addresses.clone()));
                }
            }
            let index = usize::from(memory.polls_fast(now));
            plan.wake_at(self.polled_at[index].unwrap_or(now) + intervals[index]);
        }
        changes
    }
}

impl ServiceState {
    fn new(now: Instant) -> Self {
        Self {
            local: BTreeSet::new(),
            listed: BTreeSet::new(),
            changed_at: now,
            polled_at: now,
            is_settled: false,
            vips: BTreeSet::new(),
            read_for: BTreeSet::new(),
            read_again_at: now,
            reading_since: None,
        }
    }

    fn polls_fast(&self, now: Instant) -> bool {
        !self.is_settled && now < self.changed_at + FAST_POLL_DURATION
    }

    /// Returns the tasks that are ready. Without an answer, the current backends remain.
    fn backends<'t>(
        &mut self,
        service: &Service,
        tasks: &'t [Task<'t>],
        histories: &mut Histories,
        lookups: &mut Lookups,
        now: Instant,
    ) -> Vec<&'t Task<'t>> {
        let local = tasks.iter().map(|task| task.id).collect();
        let mut is_changed = std::mem::replace(&mut self.local, local) != self.local;
        // The engine logs an error for an unknown name, so do not ask if all tasks are stopping.
        let answer = tasks.iter().find(|task| !task.is_stopping).and_then(|task| {
            let name = format!("{TASKS}{}", service.name);
            lookups.latest((&task.sandbox, task.place), &name, self.polled_at, now)
        });
        let answer = answer.and_then(|Answer { asked_at, addresses }| Some((asked_at, addresses?)));
        if let Some((_, addresses)) = &answer {
            let listed = addresses.iter().copied().collect();
            is_changed |= std::mem::replace(&mut self.listed, listed) != self.listed;
        }
        let mut backends = Vec::new();
        for task in tasks {
            let history = histories.entry(task.id).or_insert(History::Unlisted(now + UNLISTED_MAX));
            let is_backend = !task.serves.is_empty();
            let is_listed = answer
                .as_ref()
                .map(|(_, listed)| task.addresses.iter().any(|it| listed.contains(it)));
            if is_listed == Some(true) || task.is_stopping {
                *history = History::Listed;
            }
            let is_ready = match (*history, &answer) {
                (_, None) => is_backend,
                // The previous agent may have made the task a backend without a listing.
                (History::Unlisted(at), Some((asked_at, _))) => {
                    (is_backend || at <= *asked_at) && !task.place.is_unhealthy
                }
                (History::Unknown | History::Listed, Some(_)) => is_listed == Some(true),
            };
            if is_ready && !task.is_stopping {
                backends.push(task);
            }
        }
        if is_changed {
            self.changed_at = now;
            self.read_again_at = self.read_again_at.min(now + READ_AGAIN_MIN);
        }
        self.is_settled =
            backends.len() == tasks.len() || (backends.is_empty() && !self.read_for.is_empty());
        backends
    }

    /// Reads the VIPs if they are due. Returns false while the engine's answer is outstanding.
    fn read_vips(
        &mut self,
        (state, is_held): (&State, &IsHeld<'_>),
        service: &Service,
        backends: &[&Task<'_>],
        lookups: &mut Lookups,
        now: Instant,
    ) -> bool {
        let began = self.reading_since.take();
        let Some(first) = backends.first() else { return false };
        let is_read = backends.iter().all(|task| self.read_for.contains(&task.id));
        if began.is_none() && is_read && now < self.read_again_at {
            self.is_settled &= self.read_again_at > now + FAST_POLL_INTERVAL;
            return true;
        }
        let (origin, since) = ((first.sandbox.as_str(), first.place), began.unwrap_or(now));
        let mut resolve = |name: &str| lookups.since(origin, name, since, now);
        let Some(mut vips) = vips::resolve(state, is_held, service, &mut resolve) else {
            self.reading_since = Some(since);
            return false;
        };
        let age = now - self.changed_at;
        // The engine adds a service's name slightly later than that of the service's first task.
        let is_early = vips.is_none() && age < FAST_POLL_DURATION;
        let pause =
            if is_early { FAST_POLL_INTERVAL } else { age.clamp(READ_AGAIN_MIN, READ_AGAIN_MAX) };
        (self.read_again_at, self.is_settled) = (now + pause, self.is_settled && !is_early);
        // If the engine returned no VIPs, keep the previously read ones. If there are none, as
        // after an agent restart, use the VIPs for which the tasks are already backends.
        if vips.is_none() && self.read_for.is_empty() {
            vips = Some(backends.iter().flat_map(|task| task.serves.iter().copied()).collect());
        }
        if let Some(vips) = vips {
            self.vips = &vips - &self.listed;
            self.vips.retain(|vip| !state.endpoints().has_address(service.network, *vip));
        }
        self.read_for = backends.iter().map(|task| task.id).collect();
        true
    }
}

fn serve(task: &Task<'_>, addresses: Vec<IpAddr>) -> Option<(EndpointId, Vec<IpAddr>)> {
    (task.serves != addresses).then_some((task.id, addresses))
}

/// Indexes the local endpoints by the engine's ids, because `of_engine` is a linear search.
pub(super) fn endpoint_ids(state: &State) -> SortedMap<String, EndpointId> {
    let mut ids = SortedMap::new();
    for endpoint in state.endpoints().all() {
        if let Some(engine) = &endpoint.engine {
            ids.entry(engine.engine_endpoint.clone()).or_insert(endpoint.id);
        }
    }
    ids
}

fn local_tasks<'a>(state: &State, engine: &'a Snapshot) -> SortedMap<Service, Vec<Task<'a>>> {
    let (mut all, ids) = (SortedMap::<_, Vec<_>>::new(), endpoint_ids(state));
    for (name, place) in engine.containers.tasks().filter(|(_, place)| !place.is_starting) {
        let endpoint = ids.get(&place.endpoint).and_then(|id| state.endpoints().get(*id));
        let Some(endpoint) = endpoint else { continue };
        let Some(sandbox) = &endpoint.sandbox else { continue };
        let (id, network) = (place.service_id.clone(), endpoint.network);
        all.entry(Service { name: name.to_owned(), id, network }).or_default().push(Task {
            id: endpoint.id,
            place,
            sandbox: sandbox.key.clone(),
            addresses: endpoint.addresses().map(|address| address.ip()).collect(),
            serves: sandbox.serves.clone(),
            is_stopping: engine.containers.is_stopping(&place.endpoint),
        });
    }
    all
}
