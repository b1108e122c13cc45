//! Selects and checks changes according to the local failure detector. Once the quorum is enabled,
//! a wrong member list can cause an unnecessary change, but never two conflicting decisions.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_api::NodeId;
use weft_collections::SortedMap;

use super::{Change, Evidence, History, Rank, TARGETS_MAX, VOTERS_MIN, rules};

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
    /// `false` if the member is refused for its release. It counts as failed, but may be running.
    pub is_supported: bool,
    /// Whether the member is known to select voters by rank.
    pub has_ranks: bool,
    /// The member's priority for a vote.
    pub rank: Rank,
    /// For a disposable member: how long it may be failed before it is removed.
    pub forget_after: Option<Duration>,
}

/// The local member list, including this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members(pub SortedMap<NodeId, Member>);

impl Members {
    /// Returns the most urgent change that `author` can propose without an operator.
    pub fn next_change(&self, history: &History, author: NodeId) -> Option<Change> {
        let voters = history.voters()?;
        let spares = self.spares(history, voters);
        let new = spares.first().copied();
        // An even number of voters survives no more failures than one voter fewer. And a spare node
        // replaces a failed voter at once, whereas a demotion takes minutes.
        let promoted = new.filter(|_| voters.len().is_multiple_of(2) || spares.len() > 1);
        let absent = || voters.iter().copied().filter(|node| !self.can_vote(*node));
        std::iter::once(Change::Reelect { members: self.hash() })
            .chain(absent().filter_map(|old| Some(Change::Replace { old, new: new? })))
            .chain(absent().map(Change::Leave))
            .chain(promoted.map(Change::Promote))
            .chain([self.expiry(history)])
            .chain(absent().map(Change::Demote))
            .chain(self.improvements(voters, new))
            .find(|change| rules::apply(history, author, change.clone(), self).is_ok())
    }

    /// Returns the removal of the disposable nodes whose time has expired, which may be none.
    pub fn expiry(&self, history: &History) -> Change {
        let is_due = |node: &NodeId| self.is_expired(*node) && !history.is_removed(*node);
        let targets = self.current().filter(is_due).take(TARGETS_MAX).collect();
        Change::Remove { targets, evidence: Evidence::Expired }
    }

    /// Returns whether the voters that are out of a node's reach could remove it automatically.
    /// The other voters would object.
    pub fn may_expire(
        &self,
        history: &History,
        node: NodeId,
        is_in_reach: impl Fn(NodeId) -> bool,
    ) -> bool {
        let Some(voters) = history.voters() else { return false };
        let may_agree = |voter: &&NodeId| {
            **voter != node && !is_in_reach(**voter) && self.health(**voter) != Some(Health::Gone)
        };
        voters.iter().filter(may_agree).count() * 2 > voters.len()
            && voters.len().max(self.current().count()) >= VOTERS_MIN
            && !self.has_unsupported()
    }

    /// Returns whether this list justifies a change that `author` proposes.
    pub(super) fn supports(&self, change: &Change, author: NodeId) -> bool {
        match change {
            Change::Enable => !self.has_unsupported(),
            Change::Reelect { members } => *members == self.hash(),
            Change::Promote(node) => self.can_vote(*node),
            Change::Demote(node) => {
                self.is_failed_for(*node, DEMOTION_DELAY) || self.is_outranked(*node)
            }
            Change::Replace { old, new } => {
                self.can_vote(*new) && (!self.can_vote(*old) || self.prefers(*new, *old))
            }
            Change::Leave(node) => *node == author || self.health(*node) == Some(Health::Gone),
            Change::Remove { targets, evidence } => {
                let is_dead = |node: &NodeId| match evidence {
                    Evidence::Operator | Evidence::Swarm | Evidence::Departed => {
                        self.health(*node) != Some(Health::Live)
                    }
                    Evidence::Expired => self.is_expired(*node),
                };
                targets.iter().all(is_dead)
                    && (*evidence == Evidence::Operator || !self.has_unsupported())
            }
        }
    }

    /// Lists the live and the failed members.
    pub(super) fn current(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.iter().filter(|(_, one)| one.health != Health::Gone).map(|(node, _)| *node)
    }

    /// Lists the live and the failed members that are supported.
    pub fn participants(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.current().filter(|node| self.0[node].is_supported)
    }

    /// Returns the hash for [`Change::Reelect`].
    pub fn hash(&self) -> u64 {
        let ids: Vec<u8> = self.current().flat_map(|node| *node.as_bytes()).collect();
        xxhash_rust::xxh3::xxh3_64(&ids)
    }

    /// Returns whether too few of the voters are left ever to form a majority.
    pub(super) fn has_lost(&self, voters: &BTreeSet<NodeId>) -> bool {
        let gone = voters.iter().filter(|node| self.health(**node) == Some(Health::Gone));
        gone.count() * 2 >= voters.len()
    }

    fn health(&self, node: NodeId) -> Option<Health> {
        self.0.get(&node).map(|member| member.health)
    }

    /// Returns whether a node is live and supported.
    pub fn can_vote(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|one| one.is_supported && one.health == Health::Live)
    }

    fn is_failed_for(&self, node: NodeId, least: Duration) -> bool {
        matches!(self.health(node), Some(Health::Failed(time)) if time >= least)
    }

    fn is_expired(&self, node: NodeId) -> bool {
        let limit = self.0.get(&node).and_then(|member| member.forget_after);
        limit.is_some_and(|limit| self.is_failed_for(node, limit))
    }

    /// An unsupported member would keep using the addresses of a node that is removed without it.
    fn has_unsupported(&self) -> bool {
        self.0.values().any(|one| !one.is_supported && one.health != Health::Gone)
    }
}
