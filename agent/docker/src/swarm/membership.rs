//! Finds the failed members that their Swarm has removed (ADR 54).
//!
//! Each agent declares the ids of its engine's Swarm and Swarm node. A manager's agent reports a
//! member of the same Swarm whose node id the Swarm no longer lists.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use weft_agent_client::engine::swarm::Membership;
use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_networkdb::MemberState;
use weft_node::State;
use weft_node::records::{Declaration, EngineRole, EngineStatus};

use super::Remnants;
use crate::engine::{Part, Snapshot};
use crate::plan::{Plan, Step};

/// A Swarm that has a live manager for this long has survived a host's departure. The time covers
/// the detection of a failure, and a departed manager's next reading of its membership.
const SURVIVAL_TIME: Duration = Duration::from_secs(60);
/// The interval between readings of the membership while the engine's Swarm may be dissolving.
const DEPARTURE_INTERVAL: Duration = Duration::from_secs(3);

/// Identifies a host's engine. An engine gets a new node id whenever it joins a Swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwarmIdentity {
    pub(super) swarm: String,
    /// The Swarm's id of the node.
    pub node: String,
}

impl SwarmIdentity {
    /// Returns the identity that a member has declared.
    pub fn of(state: &State, member: NodeId) -> Option<Self> {
        let text = state.declaration_of(member).swarm?;
        let (swarm, node) = text.split_once('/')?;
        let is_id = |id: &str| !id.is_empty() && id.bytes().all(|one| one.is_ascii_alphanumeric());
        (is_id(swarm) && is_id(node)).then(|| Self { swarm: swarm.into(), node: node.into() })
    }
}

impl fmt::Display for SwarmIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.swarm, self.node)
    }
}

/// Declares this engine's identity, and reports the members that its Swarm has removed.
#[derive(Debug, Default)]
pub(crate) struct MemberRemovals {
    identity: Option<SwarmIdentity>,
    /// When each failed member was first seen with its Swarm node id. Only a later list of the
    /// Swarm's nodes counts, so that a new node cannot appear to be missing.
    failed: SortedMap<(NodeId, String), Instant>,
    reported: BTreeSet<NodeId>,
    /// Since when the engine's previous Swarm has had a live manager.
    survives_since: Option<Instant>,
}

impl MemberRemovals {
    /// Returns this node's new declaration, if the engine's membership has changed it.
    pub(crate) fn declaration(&mut self, state: &State, engine: &Snapshot) -> Option<Declaration> {
        let membership = engine.membership.get()?;
        // The rest of the declaration is read from this record.
        state.records.tunnel(state.id())?;
        let wanted;
        (self.identity, wanted) = declare(state, membership, self.identity.take());
        (wanted != state.declaration_of(state.id())).then_some(wanted)
    }

    /// Returns the members that the Swarm has removed, if they differ from the last result.
    pub(crate) fn removals(
        &mut self,
        state: &State,
        engine: &Snapshot,
        plan: &mut Plan,
        now: Instant,
    ) -> Option<BTreeSet<NodeId>> {
        let (mut earlier, mut removed) = (std::mem::take(&mut self.failed), BTreeSet::new());
        let own = self.identity.as_ref().filter(|_| engine.is_manager());
        for member in state.members().filter(|member| member.state == MemberState::Failed) {
            let Some((own, theirs)) = own.zip(SwarmIdentity::of(state, member.id)) else {
                continue;
            };
            if theirs.swarm != own.swarm {
                continue;
            }
            let key = (member.id, theirs.node);
            let since = earlier.remove(&key).unwrap_or(now);
            match engine.nodes.since(since) {
                None => plan.steps.push(Step::Refresh(Part::Nodes, since)),
                Some(listed) => {
                    let has = |id: &str| listed.is_ok_and(|all| all.iter().any(|it| it.id == id));
                    // The manager's own id shows that the list comes from the expected Swarm.
                    if has(&own.node) && !has(&key.1) {
                        removed.insert(member.id);
                    }
                }
            }
            self.failed.insert(key, since);
        }
        (std::mem::replace(&mut self.reported, removed.clone()) != removed).then_some(removed)
    }

    /// Keeps the declarations from which [`Remnants`] recognises a rebuilt Swarm up to date.
    /// Returns a new one once this node's previous Swarm has survived.
    pub(crate) fn follow_departures(
        &mut self,
        state: &State,
        engine: &Snapshot,
        plan: &mut Plan,
        now: Instant,
    ) -> Option<Declaration> {
        let mut declared = state.declaration_of(state.id());
        // No event announces `docker swarm leave`, for which a new Swarm may be waiting.
        if let Some(own) = &self.identity
            && engine.membership.get().is_some_and(|it| !it.node_id.is_empty())
            && let Some(due) = engine.read_at(Part::Membership).map(|at| at + DEPARTURE_INTERVAL)
            && let swarm = Remnants::of_swarm(state, &own.swarm)
            && (swarm.is_replaced || !swarm.has_live_manager)
            && plan.is_due(due, now)
        {
            plan.steps.push(Step::Refresh(Part::Membership, due));
        }
        let previous = declared.engine.previous_swarm.take();
        let survives = previous.is_some_and(|id| Remnants::of_swarm(state, &id).has_live_manager);
        self.survives_since = survives.then(|| self.survives_since.unwrap_or(now));
        plan.is_due(self.survives_since? + SURVIVAL_TIME, now).then_some(declared)
    }
}

/// Returns the engine's current or last identity, and the declaration that this node must have.
fn declare(
    state: &State,
    membership: &Membership,
    last: Option<SwarmIdentity>,
) -> (Option<SwarmIdentity>, Declaration) {
    let has_left = membership.node_id.is_empty();
    let last = last.or_else(|| SwarmIdentity::of(state, state.id()));
    let identity = last
        .clone()
        .filter(|last| has_left || last.node == membership.node_id)
        .or_else(|| identify(state, membership).filter(|_| !has_left));
    let declared = state.declaration_of(state.id());
    let role = role(membership).or(declared.engine.role);
    let in_swarm = |identity: Option<SwarmIdentity>, role| {
        identity.filter(|_| role != Some(EngineRole::Standalone)).map(|it| it.swarm)
    };
    let current = in_swarm(identity.clone(), role);
    let earlier = [in_swarm(last, declared.engine.role), declared.engine.previous_swarm.clone()];
    let previous_swarm = earlier.into_iter().flatten().find(|it| Some(it) != current.as_ref());
    // `docker swarm leave` usually precedes a host's removal, so the last identity still counts.
    // But a host that runs containers outside the Swarm must survive its next restart.
    let is_standalone = membership.is_standalone() && state.endpoints().all().next().is_some();
    let swarm = identity.as_ref().filter(|_| !is_standalone).map(ToString::to_string);
    (identity, Declaration { swarm, engine: EngineStatus { role, previous_swarm }, ..declared })
}

/// Returns `None` for a locked manager. A starting manager is only listed among the managers.
fn role(own: &Membership) -> Option<EngineRole> {
    if own.node_id.is_empty() {
        return own.is_standalone().then_some(EngineRole::Standalone);
    }
    let is_manager = own.is_manager || own.has_manager(&own.node_id);
    Some(if is_manager { EngineRole::Manager } else { EngineRole::Worker })
}

/// A worker's engine does not know the Swarm's id, so it comes from a manager's declaration.
fn identify(state: &State, membership: &Membership) -> Option<SwarmIdentity> {
    let swarm = membership.swarm_id().map(str::to_owned).or_else(|| {
        let mut peers = state.members().filter_map(|peer| SwarmIdentity::of(state, peer.id));
        Some(peers.find(|peer| membership.has_manager(&peer.node))?.swarm)
    })?;
    Some(SwarmIdentity { swarm, node: membership.node_id.clone() })
}
