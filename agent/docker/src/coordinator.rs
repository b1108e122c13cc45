//! Runs the decisions that follow both the cluster and the engine.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_agent_client::docker_names::is_swarm_network;
use weft_api::{NetworkId, NodeId};
use weft_node::access::swarm_services::SwarmServices;
use weft_node::endpoints::EndpointCommand;
use weft_node::swarm::swarm_network_id;
use weft_node::{Node, State};

use crate::engine::{Snapshot, Status};
use crate::orphans::Orphans;
use crate::plan::{Inputs, Plan, Query, Step};
use crate::project_names::ProjectNamesWriter;
use crate::provisioning::has_docker_flag;
use crate::swarm::{
    Aliases, AllocationRetry, DownNodes, Lookups, MemberRemovals, NetworkRemovals, Readiness,
    ServiceRecords,
};

/// The interval between attempts to release what remains of deleted Swarm networks.
const RELEASE_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether the agent must follow the engine without waiting for a plugin call, which an
/// idle engine never makes. `state` is `None` outside a cluster.
pub fn needs_engine(state: Option<&State>, joins_through_swarm: bool) -> bool {
    let Some(state) = state else { return joins_through_swarm };
    let mut networks = state.definitions();
    state.endpoints().holds().next().is_some()
        || networks.any(|one| has_docker_flag(state, one) || swarm_network_id(one).is_some())
        || state.declaration_of(state.id()).swarm.is_some()
}

/// The memory of the decisions. None of it has to survive the agent.
#[derive(Debug, Default)]
pub struct Coordinator {
    node: NodeId,
    /// The last engine session that was recovered.
    session: u64,
    /// The cluster's networks at the last release of deleted ones, and its time.
    released: Option<(Vec<NetworkId>, Instant)>,
    /// The networks whose reserves of addresses were last checked, and the number of live members.
    reserves: (Vec<NetworkId>, usize),
    records: SwarmServices,
    lookups: Lookups,
    readiness: Readiness,
    aliases: Aliases,
    services: ServiceRecords,
    project_names: ProjectNamesWriter,
    members: MemberRemovals,
    down_nodes: DownNodes,
    networks: NetworkRemovals,
    allocations: AllocationRetry,
}

impl Coordinator {
    /// Updates the `Node`, and returns the remaining work. Call it after each change of the `Node`
    /// or of the inputs, after each answer, and at the plan's deadline.
    pub fn decide(
        &mut self,
        node: &mut Node,
        inputs: &Inputs<'_>,
        orphans: &mut Orphans,
        now: Instant,
    ) -> Plan {
        if self.node != node.id() {
            *self = Self { node: node.id(), ..Self::default() };
        }
        let (engine, mut plan) = (inputs.engine, Plan::default());
        if engine.status == Status::Running && self.session != engine.session {
            self.session = engine.session;
            plan.steps.push(Step::RecoverEngine);
        }
        self.update_records(node, inputs, &mut plan, now);
        self.update_tasks(node, inputs, &mut plan, now);
        self.update_members(node, engine, &mut plan, now);
        self.networks.decide(node, engine, &mut plan, now);
        self.allocations.decide(node, inputs, &mut plan, now);
        // Deleting an endpoint writes to this node's tables, which must wait for the sync.
        if node.is_ready() {
            orphans.decide(node, &mut plan, now);
            self.release_deleted(node, &mut plan, now);
            self.request_reserves(node, now);
        }
        plan
    }

    /// Handles the result of a [`Step::Resolve`]. `None` is a failure, unlike an empty answer.
    pub fn handle_answer(&mut self, query: Query, addresses: Option<Vec<IpAddr>>) {
        self.lookups.handle_answer(query, addresses);
    }

    /// Publishes the Swarm's services and the projects' names.
    fn update_records(
        &mut self,
        node: &mut Node,
        inputs: &Inputs<'_>,
        plan: &mut Plan,
        now: Instant,
    ) {
        let outdated = self.services.decide(node, inputs, &mut self.records, plan, now);
        let results =
            outdated.into_iter().map(|(id, writes)| (id, node.write(writes, now))).collect();
        self.services.handle_writes(node, results, &mut self.records);
        for (project, writes) in self.project_names.decide(node, inputs.engine, plan, now) {
            if let Err(error) = node.write(writes, now) {
                let project = project.as_str();
                tracing::warn!(project, %error, "cannot store a project's names; will retry");
            }
        }
    }

    /// Gives the local tasks their virtual IPs, names and labels.
    fn update_tasks(
        &mut self,
        node: &mut Node,
        inputs: &Inputs<'_>,
        plan: &mut Plan,
        now: Instant,
    ) {
        let Self { records, lookups, readiness, aliases, .. } = self;
        let is_held = |network, address| node.live_holder(network, address).is_some();
        let backends =
            readiness.decide((node, &is_held), inputs.engine, records, lookups, plan, now);
        for (id, addresses) in backends {
            node.order(id, EndpointCommand::Serve(addresses), None, now);
        }
        for task in aliases.decide(node, inputs, records, lookups, plan, now) {
            if node.set_labels(task.id, task.labels) || task.has_new_names {
                node.order(task.id, EndpointCommand::Rename(task.names), None, now);
            }
        }
        plan.steps.extend(lookups.end_round().into_iter().map(Step::Resolve));
    }

    /// Publishes what the engine knows about its Swarm's nodes.
    fn update_members(
        &mut self,
        node: &mut Node,
        engine: &Snapshot,
        plan: &mut Plan,
        now: Instant,
    ) {
        if let Some(declaration) = self.members.declaration(node, engine) {
            node.declare(declaration, now);
        }
        if let Some(declaration) = self.members.follow_departures(node, engine, plan, now) {
            node.declare(declaration, now);
        }
        if let Some(removed) = self.members.removals(node, engine, plan, now) {
            node.set_swarm_removals(removed, now);
        }
        let down = self.down_nodes.decide(node, engine, plan, now);
        node.report_swarm_nodes_down(&down, now);
    }

    /// Prepares the engine's local networks for their first container.
    fn request_reserves(&mut self, node: &mut Node, now: Instant) {
        let local = node.endpoints().holds().filter(|it| !is_swarm_network(&it.engine_network));
        let live = node.members().filter(|member| member.state.is_live()).count();
        let current = (Vec::from_iter(local.map(|hold| hold.network)), live);
        if self.reserves != current {
            node.with_ipam(now, |ipam| {
                current.0.iter().for_each(|id| ipam.request_reserve(*id, now))
            });
            self.reserves = current;
        }
    }

    fn release_deleted(&mut self, state: &State, plan: &mut Plan, now: Instant) {
        let networks: Vec<_> = state.definitions().map(|one| one.id).collect();
        let has_leftovers = deleted_swarm_networks(state).next().is_some();
        let is_due = self.released.as_ref().is_none_or(|(known, at)| {
            *known != networks || (has_leftovers && plan.is_due(*at + RELEASE_INTERVAL, now))
        });
        if is_due {
            self.released = Some((networks, now));
            plan.steps.push(Step::ReleaseDeleted);
            if has_leftovers {
                plan.wake_at(now + RELEASE_INTERVAL);
            }
        }
    }
}

/// Lists the deleted Swarm networks that still have a hold or an endpoint here, with the engine's
/// ids. A network may appear several times.
pub fn deleted_swarm_networks(state: &State) -> impl Iterator<Item = (NetworkId, &String)> {
    let all = state.endpoints();
    let held = all.holds().map(|hold| (hold.network, &hold.engine_network));
    let used = all.all().filter_map(|it| Some((it.network, &it.engine.as_ref()?.engine_network)));
    held.chain(used).filter(|(network, id)| state.is_deleted(*network) && is_swarm_network(id))
}
