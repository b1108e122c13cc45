//! A member's part in a command: the tasks for its data path, and its reports.

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_planner::EncryptionPlan;

use super::messages::{Message, Obstacle, Report, Request, Scope, Step, hash_of_members};
use super::records;
use crate::records::Writes;
use crate::state::State;
use crate::tunnel_ends;

/// The most requests that wait for the data path. Further ones are dropped, and repeated.
const REQUESTS_MAX: usize = 64;
/// The most obstacles in a report.
const OBSTACLES_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct Member {
    /// The data path may lack the current [`EncryptionPlan`].
    pub(crate) is_outdated: bool,
    /// The requests for the next task, by their sender and round.
    requests: SortedMap<(NodeId, u64), Request>,
}

impl Default for Member {
    fn default() -> Self {
        Self { is_outdated: true, requests: SortedMap::new() }
    }
}

/// Work for the data path, which applies the plan before it runs the inspections.
#[derive(Debug)]
#[must_use]
pub struct Task {
    /// The desired state.
    pub plan: EncryptionPlan,
    /// Report the result of each as [`Observation::Inspected`](crate::Observation::Inspected).
    pub inspections: Vec<Inspection>,
}

/// The examination of this host for one step of a command.
#[derive(Debug)]
pub struct Inspection {
    requester: NodeId,
    round: u64,
    /// The step.
    pub step: Step,
    /// The overlay networks in the command's scope, with their names. A deleted network is included
    /// while it has local endpoints.
    pub networks: Vec<(NetworkId, String)>,
    /// The networks in the command's scope that are still unencrypted.
    pub unencrypted: Vec<Definition>,
    /// The peers to which this step needs a measured WireGuard path.
    pub peers: Vec<NodeId>,
}

impl Member {
    /// Queues a request, and returns the writes of the records that its command has committed.
    pub(crate) fn handle_request(
        &mut self,
        state: &State,
        from: NodeId,
        request: Request,
    ) -> Writes {
        let committed = request.committed.iter();
        let writes = committed.map(|key| records::require(state, key).without_push()).collect();
        if self.requests.len() < REQUESTS_MAX {
            self.requests.insert((from, request.round), request);
        }
        writes
    }

    pub(crate) fn has_task(&self) -> bool {
        self.is_outdated || !self.requests.is_empty()
    }

    /// Takes the next task, and the reports that need no inspection. `proposed` has the networks
    /// that this node is creating.
    pub(crate) fn take_task(
        &mut self,
        state: &State,
        proposed: &[&Definition],
    ) -> (Task, Vec<(NodeId, Message)>) {
        self.is_outdated = false;
        let (mut inspections, mut reports) = (Vec::new(), Vec::new());
        for ((requester, round), request) in std::mem::take(&mut self.requests) {
            match obstacle_in_records(state, &request, proposed) {
                Some(obstacle) => reports.push((requester, report(state, round, vec![obstacle]))),
                None => inspections.push(inspection(state, requester, &request)),
            }
        }
        (Task { plan: plan(state), inspections }, reports)
    }
}

impl Inspection {
    /// Returns the report of what the inspection has found, and its receiver.
    pub(crate) fn report(&self, state: &State, obstacles: Vec<Obstacle>) -> (NodeId, Message) {
        (self.requester, report(state, self.round, obstacles))
    }
}

fn report(state: &State, round: u64, mut obstacles: Vec<Obstacle>) -> Message {
    obstacles.truncate(OBSTACLES_MAX);
    Message::Report(Report { round, members: hash_of_members(state), obstacles })
}

fn plan(state: &State) -> EncryptionPlan {
    let includes_deleted = records::is_default(state) && records::is_unfinished(state, &Scope::All);
    let is_encrypted = |id: &NetworkId| match state.definition(*id) {
        Some(definition) => definition.is_encrypted(),
        None => includes_deleted || records::is_required(state, &state.network_name(*id)),
    };
    EncryptionPlan {
        is_preparing: !records::unfinished(state).is_empty(),
        networks: state.endpoints.usages.keys().copied().filter(is_encrypted).collect(),
    }
}

/// Finds what the node's own state lacks for a step.
fn obstacle_in_records(
    state: &State,
    request: &Request,
    proposed: &[&Definition],
) -> Option<Obstacle> {
    let Request { scope, step, is_partial, .. } = request;
    match step {
        Step::Check => None,
        Step::Start | Step::Connect | Step::ConnectBack => {
            (!records::is_unfinished(state, scope)).then_some(Obstacle::MissingRecord)
        }
        Step::Switch if !records::is_committed(state, scope) => Some(Obstacle::MissingRecord),
        Step::Switch if *is_partial => None,
        Step::Switch => {
            // A pending proposal could still become an unencrypted network after the report.
            let mut all = state.definitions().chain(proposed.iter().copied());
            let plain = all.find(|it| is_unencrypted_in(scope, it))?;
            Some(Obstacle::Plaintext(plain.name.clone()))
        }
    }
}

pub(super) fn is_unencrypted_in(scope: &Scope, network: &Definition) -> bool {
    network.driver == Definition::OVERLAY && scope.includes(&network.name)
}

fn inspection(state: &State, requester: NodeId, request: &Request) -> Inspection {
    let Request { round, step, ref scope, ref committed, is_partial } = *request;
    let is_included =
        |name: &String| if is_partial { committed.contains(name) } else { scope.includes(name) };
    let built_in = state.definitions().filter(|it| Definition::is_built_in(&it.driver));
    let deleted = state.endpoints.all().filter(|it| state.definition(it.network).is_none());
    let named = built_in.map(|it| (it.id, &it.name));
    let named = named.chain(deleted.map(|it| (it.network, &it.network_name)));
    let networks: SortedMap<_, _> =
        named.filter(|it| is_included(it.1)).map(|(id, name)| (id, name.clone())).collect();
    let unencrypted = state.definitions().filter(|it| is_unencrypted_in(scope, it));
    let unencrypted: Vec<Definition> = unencrypted.cloned().collect();
    let is_wanted = |peer: &NodeId| match step {
        Step::Connect => *peer > state.id(),
        Step::ConnectBack => *peer < state.id(),
        Step::Check | Step::Start | Step::Switch => false,
    };
    // A host without containers gets one later. A mesh pair never had an unencrypted tunnel.
    let peers = tunnel_ends::direct_peers(state).map(|it| it.id).filter(is_wanted).collect();
    let networks = networks.into_iter().collect();
    Inspection { requester, round, step, networks, unencrypted, peers }
}
