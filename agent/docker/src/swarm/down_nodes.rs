//! Publishes the nodes that the Swarm reports as down, while this host's engine is a manager
//! (ADR 88). The Swarm replaces their tasks, which may still run.

use std::time::{Duration, Instant};

use weft_agent_client::engine::swarm::SwarmNode;
use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_node::State;

use super::SwarmIdentity;
use crate::engine::Snapshot;
use crate::plan::Plan;

/// How long a report lasts while the Swarm's nodes cannot be read, as during an election.
const UNREADABLE_MAX: Duration = Duration::from_secs(30);
/// How long a report lasts after the node has returned. Its engine then stops the replaced tasks.
const RETURN_DELAY: Duration = Duration::from_secs(3);

/// The members that this manager reports.
#[derive(Debug, Default)]
pub(crate) struct DownNodes {
    /// Each member with the time of its return, if it has returned. `None` before the first round.
    reported: Option<SortedMap<NodeId, Option<Instant>>>,
    unreadable_since: Option<Instant>,
}

impl DownNodes {
    /// Returns the members to report.
    pub(crate) fn decide(
        &mut self,
        state: &State,
        engine: &Snapshot,
        plan: &mut Plan,
        now: Instant,
    ) -> Vec<NodeId> {
        let reported = self.reported.get_or_insert_with(|| {
            let stored = state.records.swarm_nodes_down(state.id());
            let members = state.members().filter(|member| stored.contains(&member.id.short()));
            members.map(|member| (member.id, None)).collect()
        });
        let listed = engine.nodes.get().filter(|_| engine.is_manager() && !engine.is_hanging());
        if let Some(listed) = listed {
            self.unreadable_since = None;
            let down = down_members(state, listed, &|id| reported.contains_key(&id));
            reported.retain(|id, returned| {
                down.contains(id) || !plan.is_due(*returned.get_or_insert(now) + RETURN_DELAY, now)
            });
            reported.extend(down.into_iter().map(|id| (id, None)));
        } else if !reported.is_empty()
            && plan.is_due(*self.unreadable_since.get_or_insert(now) + UNREADABLE_MAX, now)
        {
            reported.clear();
        }
        reported.keys().copied().collect()
    }
}

/// Lists the members of this node's Swarm that are down. A node that is removed from the Swarm
/// while it is down stays down. Any other node that is not listed may have just joined.
fn down_members(
    state: &State,
    listed: &[SwarmNode],
    was_down: &dyn Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let is_any_down = listed.iter().any(|one| one.is_down);
    let members = state.members().filter(|member| !member.state.is_gone());
    let candidates = members.map(|member| member.id).filter(|id| is_any_down || was_down(*id));
    let own = SwarmIdentity::of(state, state.id()).map(|own| own.swarm);
    let down = candidates.filter(|id| {
        let identity = SwarmIdentity::of(state, *id).filter(|it| Some(&it.swarm) == own.as_ref());
        identity.is_some_and(|identity| {
            let entry = listed.iter().find(|one| one.id == identity.node);
            entry.map_or_else(|| was_down(*id), |entry| entry.is_down)
        })
    });
    down.collect()
}
