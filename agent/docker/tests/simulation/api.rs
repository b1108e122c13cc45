//! The connections between an agent and its engine: requests, responses and the event stream.

use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_docker::engine::SwarmListing;
use weft_agent_docker::engine::{
    Failure, FailureKind, Inspection, Listener, Part, Request, Response, Ticket,
};

use crate::agent::Task;
use crate::engine::{Event, Network, Phase, State};
use crate::swarm::SWARM_ID;
use crate::world::{Mutation, World};

const IDLE_MAX: u32 = 4;
const REPLAY_PERIOD: Duration = Duration::from_secs(60);

/// An agent's connections.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    idle: u32,
    /// The engine has closed idle connections, and the agent has not noticed.
    pub(crate) has_closed: bool,
    has_ever_closed: bool,
    /// When the last event arrives, while the engine writes to a stream.
    stream: Option<Instant>,
    /// The number of streams that have ended. Each end cancels the requests in flight.
    ended: u64,
    /// The inspection that [`Mutation::AppliesLateInspection`] holds back.
    late: Option<(Request, Response)>,
}

pub(crate) fn decode<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).expect("the production types decode the engine's JSON")
}

fn failure(kind: FailureKind) -> Failure {
    Failure { kind, reason: "simulated".to_owned() }
}

impl World {
    pub(crate) fn listener(&self, host: usize) -> Listener {
        match (self.engines[host].is_activated, self.engines[host].phase) {
            (false, _) => Listener::Other,
            (true, Phase::Running) => Listener::Engine,
            (true, Phase::Stopping | Phase::Stopped) => Listener::Systemd,
        }
    }

    /// Opens a connection if the gate permits that.
    pub(crate) fn open_connection(&mut self, host: usize) -> Result<(), Failure> {
        let (now, phase, listener) = (self.now(), self.engines[host].phase, self.listener(host));
        let agent = self.agent(host);
        if std::mem::take(&mut agent.connections.has_closed) {
            agent.gate.handle_loss(now);
        }
        if !agent.gate.may_connect(listener, now) {
            return Err(failure(FailureKind::Stopped));
        }
        if listener == Listener::Systemd {
            self.violate(&format!("host {host} activates an engine that is {phase:?}"));
        }
        if phase == Phase::Running { Ok(()) } else { Err(failure(FailureKind::Socket)) }
    }

    pub(crate) fn send(&mut self, host: usize, ticket: Ticket) {
        let connections = &mut self.agent(host).connections;
        let is_reused = ticket.request != Request::Events && connections.idle > 0;
        connections.idle -= u32::from(is_reused);
        let opened = if is_reused { Ok(()) } else { self.open_connection(host) };
        let (run, now, latency) = (self.engines[host].run, self.now(), self.latency_ms());
        self.in_session(host, latency, move |world| match opened {
            Ok(()) => world.serve(host, ticket, (run, now)),
            Err(failure) => world.respond(host, ticket, Err(failure)),
        });
    }

    /// Schedules work that is dropped if the agent stops or its event stream ends first.
    fn in_session(
        &mut self,
        host: usize,
        delay_ms: std::ops::Range<u64>,
        work: impl FnOnce(&mut Self) + 'static,
    ) {
        let (ended, due) = (self.agent(host).connections.ended, self.later(delay_ms));
        self.in_agent(host, due, move |world| {
            if world.agent(host).connections.ended == ended {
                work(world);
            }
        });
    }

    fn serve(&mut self, host: usize, ticket: Ticket, (run, sent_at): (u64, Instant)) {
        let engine = &self.engines[host];
        if engine.run != run || engine.phase == Phase::Stopped {
            return self.respond(host, ticket, Err(failure(FailureKind::Response)));
        }
        if let Request::Container(id) = &ticket.request
            && engine.find(id).is_some_and(|it| it.state == State::Starting)
        {
            return self.in_session(host, 50..51, move |it| it.serve(host, ticket, (run, sent_at)));
        }
        let is_stuck = self.planted == Some(Mutation::KeepsClosedConnection)
            && self.agent(host).connections.has_ever_closed
            && matches!(ticket.request, Request::Service(_) | Request::Part(Part::Services));
        let fails = self.chance(self.faults.failed_request) || is_stuck;
        let response = if fails { None } else { self.read(host, &ticket.request) };
        let result = response.ok_or_else(|| failure(FailureKind::Response));
        if ticket.request == Request::Events {
            if result.is_ok() {
                self.open_stream(host, sent_at);
            }
            return self.respond(host, ticket, result);
        }
        let latency = self.latency_ms();
        self.in_session(host, latency, move |world| {
            let engine = &world.engines[host];
            let is_open = engine.run == run
                && (engine.phase == Phase::Running
                    || (engine.phase == Phase::Stopping && !engine.is_modern));
            let connections = &mut world.agent(host).connections;
            connections.idle = IDLE_MAX.min(connections.idle + u32::from(is_open));
            world.respond(host, ticket, result);
        });
    }

    fn respond(&mut self, host: usize, ticket: Ticket, mut result: Result<Response, Failure>) {
        let (now, planted) = (self.now(), self.planted);
        let agent = self.agent(host);
        if planted == Some(Mutation::AppliesLateInspection) {
            // The follower discards the overtaken response, so its next request gets that response.
            if let Some((_, late)) = agent.connections.late.take_if(|it| it.0 == ticket.request) {
                result = Ok(late);
            } else if let Ok(Response::Container(Some(found))) = &result
                && found.places.iter().any(|place| agent.exited.contains(&place.endpoint))
            {
                let late = Response::Container(Some(found.clone()));
                agent.connections.late = Some((ticket.request.clone(), late));
            }
        }
        agent.follower.handle_response(ticket, result, now);
        agent.wake(Task::Follow, now);
    }

    /// Returns the engine's response, or `None` for an error.
    fn read(&self, host: usize, request: &Request) -> Option<Response> {
        let engine = &self.engines[host];
        let store = self.swarm.as_ref().filter(|it| host < it.managers && it.leader.is_some());
        let store = store.filter(|_| engine.absence.is_none());
        Some(match request {
            Request::Events => Response::Events,
            Request::Containers => Response::Containers(decode(engine.list())),
            Request::ProjectContainers => Response::Containers(decode(engine.list_projects())),
            Request::Container(id) | Request::ProjectContainer(id) => {
                Response::Container(engine.find(id).map(|container| {
                    let networks: Vec<_> =
                        container.joined().map(|it| decode(it.network.json())).collect();
                    let inspection: Inspection = decode(container.inspection(engine));
                    Box::new(inspection.into_container(&networks))
                }))
            }
            Request::Service(id) => {
                let store = store?;
                let service = store.services.values().find(|service| service.id == *id);
                Response::Service(service.map(|service| decode(store.service_json(service))))
            }
            Request::Part(Part::Membership) => {
                let membership = self.swarm.as_ref().map(|swarm| swarm.membership(host));
                let membership = engine.absence.map(|it| it.membership(host)).or(membership);
                Response::Membership(decode(membership.unwrap_or_else(|| json!({"NodeID": ""}))))
            }
            Request::Part(Part::Networks) => {
                let all =
                    engine.networks.iter().chain(store.into_iter().flat_map(|it| it.networks()));
                Response::Networks(decode(all.map(Network::json).collect()))
            }
            Request::Part(Part::Plugins) => Response::Plugins(Vec::new()),
            Request::Part(Part::Nodes) => {
                let store = store?;
                let nodes = (0..self.engines.len()).map(|node| SwarmNode {
                    id: format!("node{node}"),
                    is_manager: node < store.managers,
                    is_down: store.down.contains(&node),
                    is_leader: store.leader == Some(node),
                    ..SwarmNode::default()
                });
                Response::Nodes(nodes.collect())
            }
            Request::Part(Part::Services) => {
                let store = store?;
                let all = store.services.values().map(|service| store.service_json(service));
                Response::Services(decode(all.collect()))
            }
            Request::Part(Part::SwarmListing) => {
                let listed = decode(store?.networks().map(Network::json).collect());
                Response::SwarmListing(SwarmListing::new(SWARM_ID.to_owned(), &[listed]))
            }
            Request::Part(Part::HasUnallocated) => {
                store.map(|_| Response::HasUnallocated(false))?
            }
        })
    }

    fn open_stream(&mut self, host: usize, sent_at: Instant) {
        self.note(host, "the event stream opens");
        self.agent(host).connections.stream = Some(self.now());
        for (at, event) in self.engines[host].events.clone() {
            if at + REPLAY_PERIOD >= sent_at {
                self.deliver(host, event, Some(at).filter(|at| *at < sent_at));
            }
        }
    }

    pub(crate) fn emit(&mut self, host: usize, event: Event) {
        if self.engines[host].phase == Phase::Stopped {
            return;
        }
        let (now, is_lost) = (self.now(), self.chance(self.faults.lost_event));
        let json = &event.json;
        let [kind, action, id] = [&json["Type"], &json["Action"], &json["Actor"]["ID"]]
            .map(|field| field.as_str().unwrap_or_default());
        let id = id.get(..12).unwrap_or(id).trim_start_matches('0');
        self.note(host, format!("{kind} {id}: {action}{}", if is_lost { " (lost)" } else { "" }));
        self.engines[host].events.push((now, event.clone()));
        if !is_lost {
            self.deliver(host, event, None);
        }
    }

    /// `replayed` is the time of an event that preceded the stream.
    fn deliver(&mut self, host: usize, event: Event, replayed: Option<Instant>) {
        let latency = if replayed.is_some() { 0..1 } else { self.latency_ms() };
        self.in_stream(host, latency, move |world| {
            let now = world.now();
            let agent = world.agent(host);
            if replayed.is_none() {
                agent.exited.extend(event.exited.iter().map(ToString::to_string));
            }
            agent.follower.handle_event(decode(event.json), replayed.is_some(), now);
            agent.wake(Task::Follow, now);
        });
    }

    /// Schedules work after everything that is in the event stream, if there is one.
    fn in_stream(
        &mut self,
        host: usize,
        delay_ms: std::ops::Range<u64>,
        work: impl FnOnce(&mut Self) + 'static,
    ) {
        let due = self.later(delay_ms);
        let Some(agent) = &mut self.agents[host] else { return };
        let Some(last) = &mut agent.connections.stream else { return };
        *last = due.max(*last);
        let due = *last;
        self.in_agent(host, due, work);
    }

    pub(crate) fn close_stream(&mut self, host: usize) {
        self.in_stream(host, 1..15, move |world| {
            world.note(host, "the event stream ends");
            let now = world.now();
            let agent = world.agent(host);
            agent.connections.ended += 1;
            agent.gate.handle_loss(now);
            agent.follower.handle_disconnect(now);
            agent.wake(Task::Follow, now);
        });
        self.agents[host].iter_mut().for_each(|agent| agent.connections.stream = None);
    }

    pub(crate) fn close_idle(&mut self, host: usize) {
        let Some(agent) = &mut self.agents[host] else { return };
        let connections = &mut agent.connections;
        connections.has_closed |= std::mem::take(&mut connections.idle) > 0;
        connections.has_ever_closed |= connections.has_closed;
        self.note(host, "idle connections are closed");
    }
}
