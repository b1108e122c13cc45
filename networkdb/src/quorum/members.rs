//! Selects and checks changes according to the local failure detector. Once the quorum is enabled,
//! a wrong member list can cause an unnecessary change, but never two conflicting decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_api::NodeId;

use super::{Change, Evidence, History, TARGETS_MAX, rules};

/// How long a failed node keeps its vote if no other node can take it.
pub const DEMOTION_DELAY: Duration = Duration::from_secs(300);

/// A member's state, as seen by this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// Alive or suspect.
    Live,
    /// Declared failed for this long, by this agent's monotonic clock.
    Failed(Duration),
    /// Left or forgotten.
    Gone,
}

/// The properties of a member that affect the quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The member's state.
    pub health: Health,
    /// Whether the member's release has this protocol.
    pub has_protocol: bool,
    /// For a disposable member: how long it may be failed before it is removed.
    pub forget_after: Option<Duration>,
}

/// The local member list, including this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members(pub BTreeMap<NodeId, Member>);

impl Members {
    /// Returns the most urgent change that `author` can propose without an operator.
    pub fn next_change(&self, history: &History, author: NodeId) -> Option<Change> {
        let voters = history.voters()?;
        let remaining = || self.current().filter(|node| !history.is_removed(*node));
        let new = remaining().find(|node| self.can_vote(*node) && !voters.contains(node));
        let absent = || voters.iter().copied().filter(|node| !self.can_vote(*node));
        let targets: BTreeSet<NodeId> =
            remaining().filter(|node| self.is_expired(*node)).take(TARGETS_MAX).collect();
        absent()
            .filter_map(|old| Some(Change::Replace { old, new: new? }))
            .chain(absent().map(Change::Leave))
            .chain(new.map(Change::Promote))
            .chain([Change::Remove { targets, evidence: Evidence::Expired }])
            .chain(absent().map(Change::Demote))
            .find(|change| rules::apply(history, author, change.clone(), self).is_ok())
    }

    /// Returns whether this list justifies a change that `author` proposes.
    pub(super) fn supports(&self, change: &Change, author: NodeId) -> bool {
        match change {
            Change::Enable => !self.is_mixed(),
            Change::Promote(node) => self.can_vote(*node),
            Change::Demote(node) => self.is_failed_for(*node, DEMOTION_DELAY),
            Change::Replace { old, new } => !self.can_vote(*old) && self.can_vote(*new),
            Change::Leave(node) => *node == author || self.health(*node) == Some(Health::Gone),
            Change::Remove { targets, evidence } => {
                let is_dead = |node: &NodeId| match evidence {
                    Evidence::Operator | Evidence::Swarm => {
                        self.health(*node) != Some(Health::Live)
                    }
                    Evidence::Expired => self.is_expired(*node),
                };
                targets.iter().all(is_dead) && (*evidence == Evidence::Operator || !self.is_mixed())
            }
        }
    }

    /// Lists the live and the failed members.
    pub(super) fn current(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.iter().filter(|(_, one)| one.health != Health::Gone).map(|(node, _)| *node)
    }

    fn health(&self, node: NodeId) -> Option<Health> {
        self.0.get(&node).map(|member| member.health)
    }

    fn can_vote(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|one| one.has_protocol && one.health == Health::Live)
    }

    fn is_failed_for(&self, node: NodeId, least: Duration) -> bool {
        matches!(self.health(node), Some(Health::Failed(time)) if time >= least)
    }

    fn is_expired(&self, node: NodeId) -> bool {
        let limit = self.0.get(&node).and_then(|member| member.forget_after);
        limit.is_some_and(|limit| self.is_failed_for(node, limit))
    }

    fn is_mixed(&self) -> bool {
        self.0.values().any(|one| !one.has_protocol && one.health != Health::Gone)
    }
}
