//! Keeps a [`Snapshot`] current. An event causes a read of its object, and periodic lists make up
//! for lost events.
//!
//! The caller feeds one input, sends every request of [`Follower::poll_request`], and then waits
//! for the next input or for [`Follower::poll_timeout`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_agent_client::backoff::Backoff;
use weft_agent_client::engine::swarm::{Membership, SwarmNode};
use weft_collections::{SortedMap, SortedSet};
use weft_node::projects::COMPOSE_ONE_OFF;

use super::{
    Container, ContainerSummary, Containers, Event, Exits, Failure, FailureKind, Network, Outage,
    Part, Plugin, ProjectContainer, ProjectContainers, Service, Snapshot, Status, SwarmListing,
};

/// The interval between lists.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Each multiple of this many services adds one interval between their lists, up to the maximum.
const SERVICES_PER_INTERVAL: usize = 100;
const SERVICE_INTERVALS_MAX: usize = 10;
/// The engine drops events only while 1,024 are queued for a reader. After any loss, the agent
/// therefore still receives this many, and then lists everything.
const RESYNC_AFTER_EVENTS: u32 = 1000;
/// The minimum interval between lists that events cause. The engine runs programs for `/info`.
const LIST_INTERVAL_MIN: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), RESYNC_INTERVAL);
/// The first delay gives a stopping engine time to exit after it has closed the event stream.
const RECONNECT: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(5));
/// The number of concurrent reads of containers, and of services. Inspecting a starting container
/// blocks until it has started.
const CONCURRENT_MAX: usize = 16;
/// How long one inspection that hangs can delay DNS for all other containers after a connection.
const LOADING_MAX: Duration = Duration::from_secs(10);

const ENGINE_PARTS: [Part; 3] = [Part::Membership, Part::Networks, Part::Plugins];
/// A worker's engine would log each request for these parts as an error.
const MANAGER_PARTS: [Part; 4] =
    [Part::Nodes, Part::Services, Part::SwarmListing, Part::HasUnallocated];
const ON_DEMAND_PARTS: [Part; 2] = [Part::SwarmListing, Part::HasUnallocated];

/// A request to the engine's API.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Request {
    /// Opens the event stream.
    Events,
    /// Lists the running containers.
    Containers,
    /// Reads a part of the snapshot.
    Part(Part),
    /// Inspects the container with this id.
    Container(String),
    /// Reads the Swarm service with this id.
    Service(String),
    /// Lists the containers of Compose's services, also those that do not run.
    ProjectContainers,
    /// Like `Container`, for a container of a Compose service that may not run.
    ProjectContainer(String),
}

/// A request in flight.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// What to read.
    pub request: Request,
    session: u64,
    sent_at: Instant,
}

/// The engine's response to the [`Request`] or [`Part`] of the same name, ignoring the prefix
/// `Project`. `None` is an object that does not exist.
#[derive(Debug)]
#[expect(missing_docs, reason = "the requests describe them")]
pub enum Response {
    Events,
    Containers(Vec<ContainerSummary>),
    Container(Option<Box<Container>>),
    Service(Option<Box<Service>>),
    Membership(Membership),
    Networks(Vec<Network>),
    Plugins(Vec<Plugin>),
    Nodes(Vec<SwarmNode>),
    Services(Vec<Service>),
    SwarmListing(SwarmListing),
    HasUnallocated(bool),
}

/// The schedule of one request.
#[derive(Debug)]
struct Slot {
    due: Option<Instant>,
    sent_at: Option<Instant>,
    is_in_flight: bool,
    /// An event has overtaken the request in flight, so its response is discarded.
    is_outdated: bool,
    backoff: Backoff,
}

/// The state machine that follows one engine.
#[derive(Debug, Default)]
pub struct Follower {
    snapshot: Snapshot,
    schedule: SortedMap<Request, Slot>,
    is_subscribed: bool,
    /// The engine has shown that it runs since its last event stream ended.
    is_expected: bool,
    events: u32,
    /// The containers of the session's first list that are not inspected yet, and the deadline.
    loading: Option<(SortedSet<String>, Instant)>,
}

impl Follower {
    /// Returns the current state.
    pub const fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Connects to the engine, and from then on reconnects whenever necessary.
    pub fn start(&mut self, now: Instant) {
        if !self.is_subscribed {
            // If an attempt is in flight and fails, this one follows at once.
            self.read(Request::Events, now);
        }
    }

    /// Handles a sign that the engine runs, such as a plugin call.
    pub fn handle_activity(&mut self, now: Instant) {
        self.is_expected = true;
        self.start(now);
        // No event announces that an engine has joined a Swarm, but it then starts tasks.
        self.list_soon(Request::Part(Part::Membership), now);
    }

    /// Makes sure that a part gets a result that was requested at `since` or later. Returns whether
    /// that has scheduled a request.
    pub fn refresh(&mut self, part: Part, since: Instant, now: Instant) -> bool {
        let request = Request::Part(part);
        let is_coming = self.schedule.get(&request).is_some_and(|slot| {
            (slot.is_in_flight && slot.sent_at >= Some(since))
                || slot.due.is_some_and(|at| at <= now)
        });
        if self.snapshot.read_at(part) >= Some(since) || (is_coming && self.is_started()) {
            return false;
        }
        self.start(now);
        self.read(request, now);
        true
    }

    /// Like [`Self::refresh`], for the Swarm service with this id.
    pub fn refresh_service(&mut self, id: String, since: Instant, now: Instant) {
        let is_read = self.snapshot.has_read_service(&id, since);
        let request = Request::Service(id);
        let slot = self.schedule.get(&request);
        if !is_read && !slot.is_some_and(|slot| slot.is_in_flight && slot.sent_at >= Some(since)) {
            self.read(request, now);
        }
    }

    /// Sets or clears the engine's lasting fault.
    pub const fn set_outage(&mut self, outage: Option<Outage>) {
        self.snapshot.outage = outage;
    }

    /// Whether the event stream is open or being opened.
    pub fn is_started(&self) -> bool {
        self.is_subscribed || self.schedule.get(&Request::Events).is_some_and(|it| it.is_in_flight)
    }

    /// Handles an event. A replayed event happened before the stream was opened.
    pub fn handle_event(&mut self, event: Event, is_replayed: bool, now: Instant) {
        let (id, mut attributes) = (event.actor.id, event.actor.attributes);
        match (event.kind.as_str(), event.action.as_str()) {
            ("container", "kill") => {
                let signal = attributes.get("signal").and_then(|text| text.parse().ok());
                self.containers().note_signal(&id, signal.unwrap_or_default(), now);
            }
            ("container", "start" | "die") => self.containers().forget_signals(&id),
            _ => {}
        }
        if event.kind == "container" {
            let Snapshot { exits, containers, .. } = &mut self.snapshot;
            let at = (!is_replayed).then_some(now);
            Exits::handle_event(exits, (&id, containers.get(&id)), &event.action, at);
        }
        let container = attributes.remove("container").filter(|_| event.kind == "network");
        match event.action.as_str() {
            "connect" => self.containers().seen_ready.extend(container.clone()),
            "start" | "health_status: healthy" => self.containers().seen_ready.extend([id.clone()]),
            "kill" | "die" | "destroy" => _ = self.containers().seen_ready.remove(&id),
            _ => {}
        }
        if is_replayed {
            return;
        }
        if event.kind == "container" && event.action == "destroy" {
            self.schedule.remove(&Request::ProjectContainer(id.clone()));
            ProjectContainers::put(&mut self.snapshot.project_containers, &id, None);
        }
        match (event.kind.as_str(), event.action.as_str()) {
            // The engine may be stopping, so containers that exit are not inspected.
            ("container", "die" | "destroy") => {
                self.discard_inspection(&id, now);
                self.containers().put(&id, None);
            }
            // Compose creates all containers before it starts the first.
            ("container", "create") if attributes.contains_key(COMPOSE_ONE_OFF) => {
                self.read(Request::ProjectContainer(id), now);
            }
            ("container", "kill" | "create" | "update") => {}
            ("container", _) => self.read(Request::Container(id), now),
            ("network", "connect") => {
                if let Some(container) = container {
                    self.read(Request::Container(container), now);
                }
            }
            ("network", "disconnect") => {
                let container = container.unwrap_or_default();
                self.discard_inspection(&container, now);
                self.containers().disconnect(&container, &id);
            }
            ("network", _) => self.list_soon(Request::Part(Part::Networks), now),
            ("plugin", _) => self.list_soon(Request::Part(Part::Plugins), now),
            // The engine logs an error for a request for a removed service.
            ("service", "remove") if self.is_known_and_idle(&id) => {
                self.schedule.remove(&Request::Service(id.clone()));
                self.store(&Request::Service(id), Response::Service(None), now, now);
            }
            ("service", _) if self.snapshot.services.get().is_some() => {
                self.read(Request::Service(id), now);
            }
            // Only a manager receives these events.
            ("service" | "node", _) => {
                self.list_soon(Request::Part(Part::Membership), now);
                self.list_soon(Request::Part(Part::Nodes), now);
                if self.snapshot.services.get().is_none() {
                    self.list_soon(Request::Part(Part::Services), now);
                }
            }
            _ => {}
        }
        self.events += 1;
        if self.events.is_multiple_of(RESYNC_AFTER_EVENTS) {
            // The delay lets the events that are still queued arrive first.
            self.resync(now + LIST_INTERVAL_MIN);
        }
    }

    /// Handles the end of the event stream. The responses to earlier requests are then ignored.
    pub fn handle_disconnect(&mut self, now: Instant) {
        (self.is_subscribed, self.is_expected, self.loading) = (false, false, None);
        self.containers().forget_details();
        self.containers().seen_ready.clear();
        ProjectContainers::mark_incomplete(&mut self.snapshot.project_containers);
        let reason = "Docker has closed its event stream".to_owned();
        self.schedule.clear();
        self.fail_session(Failure { kind: FailureKind::Stopped, reason }, now);
    }

    /// Handles the result of a request.
    pub fn handle_response(
        &mut self,
        Ticket { request, session, sent_at }: Ticket,
        result: Result<Response, Failure>,
        now: Instant,
    ) {
        let slot = self.schedule.get_mut(&request).filter(|_| session == self.snapshot.session);
        let Some(slot) = slot.filter(|slot| slot.is_in_flight) else { return };
        slot.is_in_flight = false;
        if std::mem::take(&mut slot.is_outdated) {
            return;
        }
        match result {
            Ok(response) => self.store(&request, response, sent_at, now),
            Err(failure) => self.fail(&request, failure, sent_at, now),
        }
        if let (Request::Container(id), Some((ids, _))) = (&request, &mut self.loading) {
            ids.remove(id);
        }
        self.handle_timeout(now);
        if self.schedule.get(&request).is_some_and(|slot| slot.due.is_none()) {
            self.schedule.remove(&request);
        }
    }

    /// Handles the deadline of [`Self::poll_timeout`].
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.loading.take_if(|(ids, deadline)| ids.is_empty() || *deadline <= now).is_some() {
            self.containers().is_loading = false;
        }
        if self.snapshot.containers.signal_expiry().is_some_and(|at| at <= now) {
            self.containers().expire_signals(now);
        }
    }

    /// Returns the next request to send.
    pub fn poll_request(&mut self, now: Instant) -> Option<Ticket> {
        loop {
            let request = self.sendable().find(|(_, due)| *due <= now)?.0.clone();
            if let Request::Part(part) = request
                && MANAGER_PARTS.contains(&part)
                && !self.snapshot.is_manager()
            {
                self.schedule.remove(&request);
                let reason = "Docker is not a Swarm manager".to_owned();
                self.snapshot.fail(part, Failure { kind: FailureKind::Response, reason }, now);
                continue;
            }
            if request == Request::Part(Part::Services) {
                self.schedule.retain(|other, _| !matches!(other, Request::Service(_)));
            }
            let slot = self.slot(request.clone());
            (slot.due, slot.sent_at, slot.is_in_flight) = (None, Some(now), true);
            return Some(Ticket { request, session: self.snapshot.session, sent_at: now });
        }
    }

    /// Returns when to call [`Self::handle_timeout`] and [`Self::poll_request`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        let loaded_by = self.loading.as_ref().map(|(_, deadline)| *deadline);
        let due = self.sendable().map(|(_, due)| due);
        due.chain(loaded_by).chain(self.snapshot.containers.signal_expiry()).min()
    }

    /// Lists the scheduled requests that do not have to wait for others, with their due times.
    fn sendable(&self) -> impl Iterator<Item = (&Request, Instant)> {
        let (mut containers, mut of_projects, mut services, mut lists_services) = (0, 0, 0, false);
        for (request, _) in self.schedule.iter().filter(|(_, slot)| slot.is_in_flight) {
            containers += usize::from(matches!(request, Request::Container(_)));
            of_projects += usize::from(matches!(request, Request::ProjectContainer(_)));
            services += usize::from(matches!(request, Request::Service(_)));
            lists_services |= *request == Request::Part(Part::Services);
        }
        self.schedule.iter().filter_map(move |(request, slot)| {
            let is_sendable = match request {
                Request::Events => true,
                _ if !self.is_subscribed => false,
                Request::Container(_) => containers < CONCURRENT_MAX,
                // If these overlapped, the older response could overwrite the newer one.
                Request::Service(_) => services < CONCURRENT_MAX && !lists_services,
                Request::Part(Part::Services) => services == 0,
                Request::ProjectContainer(_) => of_projects < CONCURRENT_MAX,
                // The running containers are inspected anyway.
                Request::ProjectContainers => {
                    self.snapshot.status == Status::Running && self.loading.is_none()
                }
                Request::Containers | Request::Part(_) => true,
            };
            Some((request, slot.due.filter(|_| is_sendable && !slot.is_in_flight)?))
        })
    }

    fn store(&mut self, request: &Request, response: Response, at: Instant, now: Instant) {
        let id = match request {
            Request::Container(id) | Request::ProjectContainer(id) | Request::Service(id) => id,
            Request::Events
            | Request::Containers
            | Request::ProjectContainers
            | Request::Part(_) => "",
        };
        let (was_manager, snapshot) = (self.snapshot.is_manager(), &mut self.snapshot);
        let mut interval = RESYNC_INTERVAL;
        match response {
            Response::Events => {
                (snapshot.session, self.is_subscribed) = (snapshot.session + 1, true);
                self.is_expected = true;
                self.schedule.remove(request);
                return self.resync(now);
            }
            Response::Container(found) => {
                let in_project = found.as_ref().and_then(|it| it.in_project.clone());
                let is_new = in_project.as_ref().is_some_and(ProjectContainer::has_never_run)
                    && found.as_ref().is_some_and(|it| it.details.is_none());
                ProjectContainers::put(&mut snapshot.project_containers, id, in_project);
                if is_new {
                    self.inspect_again(id, now);
                } else if matches!(request, Request::Container(_)) {
                    self.schedule.remove(&Request::ProjectContainer(id.to_owned()));
                }
                if matches!(request, Request::Container(_)) {
                    self.containers().put(id, found.map(|it| *it));
                }
                return;
            }
            Response::Service(found) => {
                if let Some((_, Ok(services))) = &mut snapshot.services.0 {
                    let read_at = found.is_some().then_some(at);
                    Arc::make_mut(&mut snapshot.service_reads).insert(id.to_owned(), read_at);
                    let services = Arc::make_mut(services);
                    services.remove(id);
                    services.extend(found.map(|one| (id.to_owned(), one.into())));
                }
                return;
            }
            Response::Containers(listed) if *request == Request::ProjectContainers => {
                for id in ProjectContainers::compare(&mut snapshot.project_containers, &listed) {
                    self.read(Request::ProjectContainer(id), now);
                }
            }
            Response::Containers(listed) => self.compare(&listed, now),
            Response::Membership(own) => {
                snapshot.membership.0 = Some((at, Ok(own.into())));
                if snapshot.is_manager() != was_manager {
                    self.read(Request::Part(Part::Nodes), now);
                    self.read(Request::Part(Part::Services), now);
                }
                // An engine often joins its Swarm just after its start, so the interval grows.
                let delay = self.slot(request.clone()).backoff.next_delay();
                return self.read(request.clone(), now + delay);
            }
            Response::Networks(all) => snapshot.networks.0 = Some((at, Ok(all.into()))),
            Response::Plugins(all) => snapshot.plugins.0 = Some((at, Ok(all.into()))),
            Response::Nodes(all) => snapshot.nodes.0 = Some((at, Ok(all.into()))),
            Response::Services(all) => {
                interval *=
                    (all.len() / SERVICES_PER_INTERVAL).clamp(1, SERVICE_INTERVALS_MAX) as u32;
                snapshot.service_reads = Arc::default();
                let all = all.into_iter().map(|one| (one.id.clone(), Arc::new(one)));
                snapshot.services.0 = Some((at, Ok(Arc::new(all.collect()))));
            }
            Response::SwarmListing(listing) => {
                return snapshot.swarm_listing.0 = Some((at, Ok(listing.into())));
            }
            Response::HasUnallocated(has) => {
                return snapshot.has_unallocated.0 = Some((at, Ok(has.into())));
            }
        }
        self.slot(request.clone()).backoff.reset();
        self.read(request.clone(), now + interval);
    }

    fn fail(&mut self, request: &Request, failure: Failure, at: Instant, now: Instant) {
        tracing::debug!(%failure, "cannot read from the engine");
        let mut retried = request.clone();
        match request {
            Request::Events => return self.fail_session(failure, now),
            Request::Containers if self.snapshot.status != Status::Running => {
                self.set_failed(failure);
            }
            Request::Containers | Request::ProjectContainers | Request::ProjectContainer(_) => {}
            Request::Container(id) => {
                self.containers().failures.insert(id.clone(), failure.reason);
            }
            Request::Service(_) => {
                self.snapshot.fail(Part::Services, failure, at);
                retried = Request::Part(Part::Services);
            }
            Request::Part(part) => {
                self.snapshot.fail(*part, failure, at);
                if MANAGER_PARTS.contains(part) {
                    // The engine may have been demoted.
                    self.list_soon(Request::Part(Part::Membership), now);
                }
                if ON_DEMAND_PARTS.contains(part) {
                    return;
                }
            }
        }
        // The membership's backoff has grown during the earlier successes.
        let delay = if *request == Request::Part(Part::Membership) {
            LIST_INTERVAL_MIN * 5
        } else {
            self.slot(retried.clone()).backoff.next_delay()
        };
        self.read(retried, now + delay);
    }

    /// Ends all waits for a reading, and schedules the next connection.
    fn fail_session(&mut self, failure: Failure, now: Instant) {
        for part in ENGINE_PARTS.into_iter().chain(MANAGER_PARTS) {
            self.snapshot.fail(part, failure.clone(), now);
        }
        self.set_failed(failure);
        self.schedule.retain(|request, _| *request == Request::Events);
        let delay = self.slot(Request::Events).backoff.next_delay();
        self.read(Request::Events, now + delay);
    }

    fn set_failed(&mut self, failure: Failure) {
        let is_unreadable = self.is_expected && failure.kind != FailureKind::Stopped;
        self.snapshot.status =
            if is_unreadable { Status::Unreadable(failure) } else { Status::Stopped };
        self.set_flags(is_unreadable, false);
    }

    fn set_flags(&mut self, is_unreadable: bool, is_loading: bool) {
        let known = &self.snapshot.containers;
        if (known.is_unreadable, known.is_loading) != (is_unreadable, is_loading) {
            let containers = self.containers();
            (containers.is_unreadable, containers.is_loading) = (is_unreadable, is_loading);
        }
    }

    /// Inspects the containers that differ from a list. The list itself changes nothing, because it
    /// may be older than an event.
    fn compare(&mut self, listed: &[ContainerSummary], now: Instant) {
        let differing = self.snapshot.containers.differing(listed);
        for id in &differing {
            self.read(Request::Container(id.clone()), now);
        }
        if std::mem::replace(&mut self.snapshot.status, Status::Running) != Status::Running {
            self.set_flags(false, true);
            self.loading = Some((differing, now + LOADING_MAX));
        }
    }

    /// Returns whether the services are known, and no response in flight can contain this one.
    fn is_known_and_idle(&self, service: &str) -> bool {
        let requests = [Request::Part(Part::Services), Request::Service(service.to_owned())];
        self.snapshot.services.get().is_some()
            && !requests.iter().any(|it| self.schedule.get(it).is_some_and(|it| it.is_in_flight))
    }

    /// Repeats the inspection of a container that has never run, for half a minute. Compose can
    /// connect a container to further networks after creating it, which causes no event.
    fn inspect_again(&mut self, id: &str, now: Instant) {
        let request = Request::ProjectContainer(id.to_owned());
        let slot = self.slot(request);
        if slot.due.is_none() && !slot.is_in_flight && slot.backoff.delay() < RESYNC_INTERVAL {
            slot.due = Some(now + slot.backoff.next_delay());
        }
    }

    /// Replaces an inspection in flight, whose response may be older than an event.
    fn discard_inspection(&mut self, id: &str, now: Instant) {
        let slot = self.schedule.get_mut(&Request::Container(id.to_owned()));
        if let Some(slot) = slot.filter(|slot| slot.is_in_flight) {
            (slot.is_outdated, slot.due) = (true, Some(now));
        }
    }

    fn resync(&mut self, due: Instant) {
        self.read(Request::Containers, due);
        self.read(Request::ProjectContainers, due);
        for part in ENGINE_PARTS.into_iter().chain([Part::Nodes, Part::Services]) {
            self.read(Request::Part(part), due);
        }
    }

    fn list_soon(&mut self, request: Request, now: Instant) {
        let sent_at = self.slot(request.clone()).sent_at;
        self.read(request, sent_at.map_or(now, |at| now.max(at + LIST_INTERVAL_MIN)));
    }

    /// Schedules a request for `due`, unless it is due earlier.
    fn read(&mut self, request: Request, due: Instant) {
        let slot = self.slot(request);
        slot.due = Some(slot.due.map_or(due, |earlier| earlier.min(due)));
    }

    fn slot(&mut self, request: Request) -> &mut Slot {
        let backoff = if request == Request::Events { RECONNECT } else { RETRY };
        let new =
            Slot { due: None, sent_at: None, is_in_flight: false, is_outdated: false, backoff };
        self.schedule.entry(request).or_insert(new)
    }

    fn containers(&mut self) -> &mut Containers {
        Arc::make_mut(&mut self.snapshot.containers)
    }
}

#[cfg(test)]
mod tests;
