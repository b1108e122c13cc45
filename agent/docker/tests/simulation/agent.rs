//! The daemon's tasks around the production decisions, with the same wake-ups and intervals.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_agent_docker::coordinator::{Coordinator, needs_engine};
use weft_agent_docker::engine::{Follower, Gate, Part, Snapshot};
use weft_agent_docker::labels::{self, Goal, Labels, Setting};
use weft_agent_docker::names::{Rename, renames};
use weft_agent_docker::orphans::Orphans;
use weft_agent_docker::plan::{Inputs, Step};
use weft_agent_docker::provisioning::{self, ClusterView, Drivers, EngineView};
use weft_api::NetworkId;
use weft_ipam::{Request, Space, Want};
use weft_node::Node;
use weft_node::Observation;
use weft_node::access::{self, Published};
use weft_node::catalog::Catalog;
use weft_node::endpoints::{End, EndpointCommand};
use weft_node::services::ServiceName;
use weft_node::services::scoped::follow_labels;
use weft_sim::nodes::Crash;

use crate::api::Connections;
use crate::engine::{Network, Phase, long_id};
use crate::world::{Mutation, World};

/// Each task starts within this time.
const START_MAX_MS: u64 = 400;
const PROVISION_RETRY: Duration = Duration::from_secs(5);
const PROVISION_IDLE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Follow,
    Names,
    Reconcile,
    Labels,
    Provision,
}

const TASKS: [Task; 5] =
    [Task::Follow, Task::Names, Task::Reconcile, Task::Labels, Task::Provision];

/// The memory of a running agent, apart from its `Node`.
pub(crate) struct Agent {
    process: u64,
    started_at: Instant,
    pub(crate) is_member: bool,
    /// For each task: when it runs next, and the earliest time at which it may.
    schedule: [(Option<Instant>, Instant); 5],
    pub(crate) connections: Connections,
    pub(crate) gate: Gate,
    pub(crate) follower: Follower,
    pub(crate) orphans: Orphans,
    /// The endpoints of the containers whose `die` event has arrived.
    pub(crate) exited: BTreeSet<String>,
    /// The snapshot whose names are applied.
    pub(crate) snapshot: Snapshot,
    coordinator: Coordinator,
    labels: Labels,
    has_started_follower: bool,
    joins_through_swarm: bool,
    has_found_manager: bool,
    is_node_changed: bool,
    /// The `Node`'s last seen counters, catalog and networks.
    seen: Option<([u64; 3], Catalog, Vec<NetworkId>)>,
    /// The provisioning round that waits for the engine's networks, and its start.
    round: Option<(ClusterView, Instant)>,
}

impl Agent {
    pub(crate) fn next_task(&self) -> Option<(Instant, Task)> {
        self.schedule.iter().zip(TASKS).filter_map(|((due, _), task)| Some(((*due)?, task))).min()
    }

    pub(crate) fn wake(&mut self, task: Task, at: Instant) {
        let (due, earliest) = &mut self.schedule[task as usize];
        *due = Some(due.map_or(at, |due| due.min(at)).max(*earliest));
    }

    pub(crate) fn is_starting(&self, now: Instant) -> bool {
        now <= self.started_at + Duration::from_millis(START_MAX_MS)
    }
}

impl World {
    pub(crate) fn agent(&mut self, host: usize) -> &mut Agent {
        self.agents[host].as_mut().expect("the agent runs")
    }

    /// Schedules work that is dropped if the agent stops first.
    pub(crate) fn in_agent(
        &mut self,
        host: usize,
        due: Instant,
        work: impl FnOnce(&mut Self) + 'static,
    ) {
        let process = self.agent(host).process;
        self.at(due, move |world| {
            if world.agents[host].as_ref().is_some_and(|agent| agent.process == process) {
                work(world);
            }
        });
    }

    pub(crate) fn restart_agent(&mut self, host: usize) {
        self.note(host, "the agent is killed");
        self.agents[host] = None;
        self.nodes.crash(host, Crash::Now);
        self.after(50..5000, move |world| world.start_agent(host));
    }

    pub(crate) fn start_agent(&mut self, host: usize) {
        self.note(host, "the agent starts");
        if self.nodes.is_down(host) {
            self.nodes.restart_without(host, &self.engines[host].released);
        }
        let now = self.now();
        let is_member = self.nodes.members().any(|member| member == host);
        let mut agent = Agent {
            process: self.serial(),
            started_at: now,
            is_member,
            schedule: TASKS.map(|_| self.later(0..START_MAX_MS)).map(|at| (Some(at), at)),
            connections: Connections::default(),
            gate: Gate::default(),
            follower: Follower::default(),
            orphans: Orphans::default(),
            exited: BTreeSet::new(),
            snapshot: Snapshot::default(),
            coordinator: Coordinator::default(),
            labels: Labels::default(),
            has_started_follower: false,
            joins_through_swarm: self.planted != Some(Mutation::WaitsForCall),
            has_found_manager: false,
            is_node_changed: true,
            seen: None,
            round: None,
        };
        if agent.is_member {
            let all = self.nodes.node(host).endpoints().all();
            let (joined, unjoined): (Vec<_>, _) = all.cloned().partition(|it| it.sandbox.is_some());
            agent.orphans.restore(&unjoined, now);
            if !joined.is_empty() {
                agent.follower.handle_activity(now);
            }
        }
        self.agents[host] = Some(agent);
        // An engine repeats a call that found no agent.
        if self.chance(0.5) && self.engines[host].phase == Phase::Running {
            if self.planted == Some(Mutation::LosesEarlyCall) {
                self.agent(host).joins_through_swarm = false;
            } else {
                self.request_capabilities(host);
            }
        }
    }

    pub(crate) fn note_activity(&mut self, host: usize) {
        let (now, listener) = (self.now(), self.listener(host));
        let agent = self.agent(host);
        agent.connections.has_closed = false;
        agent.gate.handle_activity(|| listener);
        agent.follower.handle_activity(now);
        agent.wake(Task::Follow, now);
        agent.wake(Task::Reconcile, now);
    }

    /// Wakes the tasks that wait for a change of the `Node`, and joins the cluster if necessary.
    pub(crate) fn follow_node(&mut self, host: usize) {
        let now = self.now();
        let Some(agent) = &mut self.agents[host] else { return };
        if !agent.is_member {
            if agent.has_found_manager && !self.nodes.runs(host) && self.nodes.runs(0) {
                self.nodes.join(host, &[0]);
            }
            agent.is_member = self.nodes.members().any(|member| member == host);
            return;
        }
        let node = self.nodes.node(host);
        let counters = [self.nodes.commits(host), node.lamport(), node.records_received()];
        let is_seen = |(known, catalog, _): &(_, Catalog, _)| {
            *known == counters && node.catalog().is_unchanged_since(catalog)
        };
        if agent.seen.as_ref().is_some_and(is_seen) {
            return;
        }
        let networks: Vec<_> = node.definitions().map(|network| network.id).collect();
        if agent.seen.as_ref().is_none_or(|(.., known)| *known != networks) {
            agent.wake(Task::Provision, now + Duration::from_millis(100));
        }
        agent.is_node_changed = true;
        agent.seen = Some((counters, node.catalog().clone(), networks));
        if !agent.has_started_follower {
            agent.wake(Task::Follow, now);
        }
        agent.wake(Task::Reconcile, now + Duration::from_millis(100));
        agent.wake(Task::Labels, now);
        self.check_node(host);
    }

    pub(crate) fn run_task(&mut self, host: usize, task: Task) {
        let pause = match task {
            Task::Follow | Task::Names | Task::Provision => Duration::ZERO,
            Task::Reconcile => Duration::from_millis(20),
            Task::Labels => labels::ROUND_INTERVAL_MIN,
        };
        self.agent(host).schedule[task as usize] = (None, self.now() + pause);
        let deadline = match task {
            Task::Follow => self.follow(host),
            Task::Names => self.apply_names(host),
            Task::Reconcile => self.reconcile(host),
            Task::Labels => self.apply_labels(host),
            Task::Provision => self.provision(host),
        };
        deadline.into_iter().for_each(|at| self.agent(host).wake(task, at));
    }

    fn follow(&mut self, host: usize) -> Option<Instant> {
        let (now, joins) = (self.now(), self.agent(host).joins_through_swarm);
        if !self.agent(host).has_started_follower
            && needs_engine(self.node(host).map(Node::state), joins)
        {
            self.agent(host).has_started_follower = true;
            self.agent(host).follower.start(now);
        }
        self.agent(host).follower.handle_timeout(now);
        while let Some(ticket) = self.agent(host).follower.poll_request(now) {
            self.send(host, ticket);
        }
        self.check_snapshot(host);
        let named_at = self.later(0..30);
        let agent = self.agent(host);
        agent.wake(Task::Names, named_at);
        let snapshot = agent.follower.snapshot();
        let is_read = |(_, since): &(_, Instant)| snapshot.networks.since(*since).is_some();
        if agent.round.as_ref().map_or(snapshot.session != agent.snapshot.session, is_read) {
            agent.wake(Task::Provision, now);
        }
        agent.follower.poll_timeout()
    }

    fn apply_names(&mut self, host: usize) -> Option<Instant> {
        let now = self.now();
        let agent = self.agent(host);
        let new = agent.follower.snapshot().clone();
        let old = std::mem::replace(&mut agent.snapshot, new.clone());
        agent.wake(Task::Reconcile, now);
        agent.wake(Task::Labels, now);
        if agent.is_member && !Arc::ptr_eq(&new.containers, &old.containers) {
            self.nodes.with_node(host, |node, now| {
                for rename in renames(node, &new.containers, &old.containers) {
                    let Rename { endpoint, names, labels } = rename;
                    let id = node.endpoints().of_engine(&endpoint).expect("it was just found").id;
                    node.set_labels(id, labels);
                    node.order(id, EndpointCommand::Rename(names), None, now);
                }
            });
        }
        None
    }

    fn reconcile(&mut self, host: usize) -> Option<Instant> {
        let agent = self.agents[host].as_mut()?;
        if !agent.is_member {
            let membership = agent.snapshot.membership.get();
            agent.has_found_manager |= !membership?.other_managers().is_empty();
            return None;
        }
        let inputs = Inputs {
            engine: &agent.snapshot,
            is_node_changed: std::mem::take(&mut agent.is_node_changed),
            selected_names: &|_| BTreeSet::new(),
            serves_swarm: self.swarm.is_some(),
            has_refusal: false,
        };
        let plan = self.nodes.with_node(host, |node, now| {
            agent.coordinator.decide(node, &inputs, &mut agent.orphans, now)
        });
        plan.steps.into_iter().for_each(|step| self.execute(host, step));
        plan.deadline
    }

    fn execute(&mut self, host: usize, step: Step) {
        let now = self.now();
        match step {
            Step::Refresh(part, since) => self.refresh(host, part, since),
            Step::RefreshService(id, since) => {
                self.agent(host).follower.refresh_service(id, since, now);
                self.agent(host).wake(Task::Follow, now);
            }
            Step::Resolve(query) => {
                let (addresses, latency) = (self.resolve(host, &query), self.latency_ms());
                let (due, timeout) = (self.later(latency), now + Duration::from_secs(1));
                self.in_agent(host, due.min(timeout), move |world| {
                    let agent = world.agent(host);
                    agent.coordinator.handle_answer(query, addresses.filter(|_| due < timeout));
                    agent.wake(Task::Reconcile, due.min(timeout));
                });
            }
            Step::DeleteOrphan(orphan) => {
                if self.engines[host].attachments().any(|it| it.endpoint == orphan.id) {
                    self.violate(&format!("host {host} deletes an endpoint that is in use"));
                }
                if self.agent(host).orphans.is_orphaned(&orphan, now) {
                    self.nodes.call_node(host, |node, call, now| {
                        node.order(
                            orphan.id,
                            EndpointCommand::End(End::Forgotten),
                            Some(call),
                            now,
                        );
                    });
                }
            }
            Step::Retire(network) if self.swarm().networks().all(|it| it.target != network.id) => {
                self.nodes.delete(host, network.id);
            }
            Step::Retire(_) | Step::DeleteDuplicate(_) | Step::RetryAllocations => {
                self.violate(&format!("host {host} has no reason for {step:?}"));
            }
            Step::RecoverEngine | Step::ReleaseDeleted => {}
        }
    }

    fn refresh(&mut self, host: usize, part: Part, since: Instant) {
        let now = self.now();
        if self.agent(host).follower.refresh(part, since, now) {
            self.agent(host).wake(Task::Follow, now);
        }
    }

    fn apply_labels(&mut self, host: usize) -> Option<Instant> {
        let now = self.now();
        let agent = self.agents[host].as_mut().filter(|agent| agent.is_member)?;
        let steps = self.nodes.with_node(host, |node, now| {
            let steps = agent.labels.decide(node, &agent.snapshot, now);
            for (network, name) in &steps.withdrawals {
                node.write(access::set_published(node, (*network, name), None), now)
                    .expect("a small record");
            }
            // Every host forwards the published ports.
            let networks = access::published(node).keys().map(|key| key.0).collect();
            node.observe(Observation::Forwarded(networks), now);
            steps
        });
        for goal in &steps.goals {
            self.apply_goal(host, goal);
            self.agent(host).labels.handle_result(goal, Ok(()), now);
        }
        self.agent(host).labels.report(now).deadline
    }

    fn apply_goal(&mut self, host: usize, goal: &Goal) {
        let (network, name) = (goal.service.0, goal.service.1.as_str());
        self.note(host, format!("labels of {name}: {:?}", goal.setting));
        let request = self.nodes.with_node(host, |node, now| match &goal.setting {
            Setting::Ports(publication) => {
                let (publication, labels_of) = (publication.clone(), Some(goal.endpoint));
                let record = Some(Published { publication, labels_of });
                node.write(access::set_published(node, (network, name), record), now)
                    .expect("a small record");
                None
            }
            Setting::Service(port, _) => {
                let (held, writes) = follow_labels(node, (network, name), &goal.scope, *port)?;
                node.write(writes, now).ok()?;
                let definition = node.definition(network)?;
                held.is_empty().then(|| Request {
                    space: Space::Subnet { network, pool: definition.subnets[0].pool },
                    want: Want::First,
                    within: None,
                    purpose: goal
                        .scope
                        .purpose(&ServiceName { name: name.to_owned(), port: *port }),
                })
            }
        });
        request.into_iter().for_each(|request| self.nodes.reserve(host, request));
    }

    fn provision(&mut self, host: usize) -> Option<Instant> {
        let now = self.now();
        let Some((cluster, since)) = self.agent(host).round.take() else {
            let Some(node) = self.node(host).filter(|node| node.is_ready()) else {
                return Some(now + PROVISION_RETRY);
            };
            self.agent(host).round = Some((ClusterView::of(node), now));
            self.refresh(host, Part::Networks, now);
            return Some(now + PROVISION_IDLE);
        };
        let listed = match self.agent(host).follower.snapshot().networks.since(since) {
            Some(Ok(listed)) => listed.clone(),
            None if now < since + PROVISION_IDLE => {
                self.agent(host).round = Some((cluster, since));
                return Some(since + PROVISION_IDLE);
            }
            Some(Err(_)) | None => return Some(now + PROVISION_RETRY),
        };
        let drivers = Drivers { local: Some("weft".to_owned()), swarm: "weft:latest".to_owned() };
        let engine = EngineView::of(&listed, &drivers, self.node(host).map(Node::state));
        for id in provisioning::stale_holds(&cluster, &engine) {
            self.nodes.call_node(host, |node, call, now| node.release_hold(id, call, now));
        }
        let mut is_settled = self.node(host).is_some_and(|node| {
            // In the daemon, a change of the networks during a round starts another round.
            format!("{:?}", ClusterView::of(node)) == format!("{cluster:?}")
        });
        for step in provisioning::steps(&cluster, &engine).into_values() {
            if let provisioning::Step::Report(state) = &step {
                is_settled &= *state == weft_agent_client::docker_networks::EngineState::Ready;
                continue;
            }
            is_settled = false;
            if self.open_connection(host).is_ok() && !self.chance(self.faults.failed_request) {
                self.change_networks(host, &step);
            }
        }
        Some(now + if is_settled { PROVISION_IDLE } else { PROVISION_RETRY })
    }

    fn change_networks(&mut self, host: usize, step: &provisioning::Step<'_>) {
        match step {
            provisioning::Step::CreateLocal(wanted) => {
                let network = Network {
                    id: long_id(self.serial()),
                    name: wanted.name.clone(),
                    target: wanted.id,
                    pool: wanted.subnets[0].pool,
                    is_swarms: false,
                };
                if self.engines[host].network(&wanted.name).is_none() && self.hold(host, &network) {
                    self.engines[host].networks.push(network);
                }
            }
            provisioning::Step::Remove(network) => self.remove_network(host, &network.id),
            provisioning::Step::CreateInSwarm(_) | provisioning::Step::Report(_) => {
                self.violate(&format!("host {host} has no reason for {step:?}"));
            }
        }
    }
}
