//! A member's part in a command: the tasks for its data path, and its reports.

use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::RecordKind;
use weft_planner::EncryptionPlan;

use super::messages::{Message, Obstacle, Report, Request, Scope, Step, hash_of_members};
use super::{records, send};
use crate::{Effect, Node};

/// The most requests that wait for the data path. Further ones are dropped, and repeated.
const REQUESTS_MAX: usize = 64;
/// The most obstacles in a report.
const OBSTACLES_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct Member {
    /// The data path may lack the current [`EncryptionPlan`].
    pub(super) is_outdated: bool,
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
    /// Pass the result of each to [`finish_inspection`].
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
    /// The peers with which this step needs a WireGuard session.
    pub peers: Vec<NodeId>,
}

pub(super) fn handle_request(node: &mut Node, from: NodeId, request: Request, now: Instant) {
    for key in &request.committed {
        let (subject, state) = records::requirement(key);
        if let Err(error) = node.db.keep_record(RecordKind::ACCESS, &subject, &state, now) {
            let alarm = format!("cannot store the encryption of a network: {error}");
            node.outputs.push_back(Effect::Alarm(alarm));
        }
    }
    let requests = &mut node.encryption.member.requests;
    if requests.len() < REQUESTS_MAX {
        requests.insert((from, request.round), request);
    }
}

/// Returns whether [`poll_task`] has a task.
pub fn has_task(node: &Node) -> bool {
    let member = &node.encryption.member;
    member.is_outdated || !member.requests.is_empty()
}

/// Takes the next task. Commit the node's writes before running it, and run one task at a time.
pub fn poll_task(node: &mut Node, now: Instant) -> Option<Task> {
    if !has_task(node) {
        return None;
    }
    node.encryption.member.is_outdated = false;
    let mut inspections = Vec::new();
    for ((requester, round), request) in std::mem::take(&mut node.encryption.member.requests) {
        match obstacle_in_records(node, &request) {
            Some(obstacle) => report(node, (requester, round), vec![obstacle], now),
            None => inspections.push(inspection(node, requester, &request)),
        }
    }
    node.settle(now);
    Some(Task { plan: plan(node), inspections })
}

/// Reports what an inspection has found.
pub fn finish_inspection(
    node: &mut Node,
    inspection: &Inspection,
    obstacles: Vec<Obstacle>,
    now: Instant,
) {
    report(node, (inspection.requester, inspection.round), obstacles, now);
    node.settle(now);
}

fn report(node: &mut Node, (to, round): (NodeId, u64), mut obstacles: Vec<Obstacle>, now: Instant) {
    obstacles.truncate(OBSTACLES_MAX);
    let members = hash_of_members(node);
    send(node, to, Message::Report(Report { round, members, obstacles }), now);
}

fn plan(node: &Node) -> EncryptionPlan {
    let includes_deleted = records::is_default(node) && records::is_unfinished(node, &Scope::All);
    let is_encrypted = |id: &NetworkId| match node.db.definition(*id) {
        Some(definition) => definition.is_encrypted(),
        None => includes_deleted || records::is_required(node, &node.network_name(*id)),
    };
    EncryptionPlan {
        is_preparing: !records::unfinished(node).is_empty(),
        networks: node.endpoints.usages.keys().copied().filter(is_encrypted).collect(),
    }
}

/// Finds what the node's own state lacks for a step.
fn obstacle_in_records(node: &Node, request: &Request) -> Option<Obstacle> {
    let Request { scope, step, is_partial, .. } = request;
    match step {
        Step::Check => None,
        Step::Start | Step::Connect | Step::ConnectBack => {
            (!records::is_unfinished(node, scope)).then_some(Obstacle::MissingRecord)
        }
        Step::Switch if !records::is_committed(node, scope) => Some(Obstacle::MissingRecord),
        Step::Switch if *is_partial => None,
        Step::Switch => {
            // A pending proposal could still become an unencrypted network after the report.
            let proposed = node.drafts.values().map(|draft| draft.definition());
            let mut all = node.db.definitions().chain(proposed);
            let plain = all.find(|it| is_unencrypted_in(scope, it))?;
            Some(Obstacle::Plaintext(plain.name.clone()))
        }
    }
}

pub(super) fn is_unencrypted_in(scope: &Scope, network: &Definition) -> bool {
    network.driver == Definition::OVERLAY && scope.includes(&network.name)
}

fn inspection(node: &Node, requester: NodeId, request: &Request) -> Inspection {
    let Request { round, step, ref scope, ref committed, is_partial } = *request;
    let is_included =
        |name: &String| if is_partial { committed.contains(name) } else { scope.includes(name) };
    let built_in = node.db.definitions().filter(|it| Definition::is_built_in(&it.driver));
    let deleted = node.endpoints.all().filter(|it| node.db.definition(it.network).is_none());
    let named = built_in.map(|it| (it.id, &it.name));
    let named = named.chain(deleted.map(|it| (it.network, &it.network_name)));
    let networks: SortedMap<_, _> =
        named.filter(|it| is_included(it.1)).map(|(id, name)| (id, name.clone())).collect();
    let unencrypted = node.db.definitions().filter(|it| is_unencrypted_in(scope, it));
    let unencrypted: Vec<Definition> = unencrypted.cloned().collect();
    let used = unencrypted.iter().filter(|it| node.db.is_attached(it.id));
    let is_wanted = |peer: &NodeId| match step {
        Step::Connect => *peer > node.id,
        Step::ConnectBack => *peer < node.id,
        Step::Check | Step::Start | Step::Switch => false,
    };
    let peers: SortedSet<_> =
        used.flat_map(|it| node.db.attached(it.id)).filter(is_wanted).collect();
    let (networks, peers) = (networks.into_iter().collect(), peers.into_iter().collect());
    Inspection { requester, round, step, networks, unencrypted, peers }
}
