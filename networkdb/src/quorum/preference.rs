//! Gives the votes to the nodes that are likely to last (ADR 76).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use weft_api::NodeId;
use weft_collections::SharedSort;

use super::{Change, History, Members, VOTERS_MAX, VOTERS_MIN};

/// How long a node is likely to last. Nodes of a higher rank vote first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// A mesh node, whose connection is unreliable (ADR 101).
    Mesh,
    /// The node has `forget_after_seconds`, or its declaration has not arrived.
    Disposable,
    /// A Swarm manager with `forget_after_seconds`.
    DisposableManager,
    /// The node has no `forget_after_seconds`.
    Permanent,
    /// A Swarm manager without `forget_after_seconds`.
    PermanentManager,
}

impl Members {
    /// Lists the live nodes that may receive a vote, best first. Failed voters count towards the
    /// lowest rank, so that their votes do not pass to nodes that can disappear together.
    pub(super) fn spares(&self, history: &History, voters: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let lowest = self.lowest_rank(|node| self.can_vote(node) || voters.contains(&node));
        let mut spares: Vec<NodeId> = self.current().filter(|node| self.can_vote(*node)).collect();
        spares.retain(|node| {
            self.rank(*node) >= lowest && !voters.contains(node) && !history.is_removed(*node)
        });
        spares.shared_sort_by_key(|node| self.order(*node));
        // Mesh nodes only fill the minimum, so that two direct nodes are a majority.
        let direct = spares.iter().filter(|node| self.rank(**node) > Rank::Mesh).count();
        let live = voters.iter().filter(|node| self.can_vote(**node)).count();
        spares.truncate(direct.max(VOTERS_MIN.saturating_sub(live)));
        spares
    }

    /// Lists the changes that would improve the voters, if [`Self::supports`] allows them.
    pub(super) fn improvements(
        &self,
        voters: &BTreeSet<NodeId>,
        spare: Option<NodeId>,
    ) -> impl Iterator<Item = Change> {
        let last = voters.iter().copied().max_by_key(|node| self.order(*node));
        // Within a rank, a vote moves only in a cluster that has more nodes than votes.
        let is_due = |(old, new): &(NodeId, NodeId)| {
            voters.len() == VOTERS_MAX || self.rank(*new) > self.rank(*old)
        };
        let exchange =
            last.zip(spare).filter(is_due).map(|(old, new)| Change::Replace { old, new });
        // While a voter is absent, the live ones may all be needed for a majority.
        let demoted = last.filter(|_| voters.iter().all(|node| self.can_vote(*node)));
        exchange.into_iter().chain(demoted.map(Change::Demote))
    }

    /// Returns whether a voter should pass its vote to `new`, even if the voter is live.
    pub(super) fn prefers(&self, new: NodeId, voter: NodeId) -> bool {
        self.are_all_upgraded() && self.order(new) < self.order(voter)
    }

    /// Returns whether enough live nodes have a higher rank, so that a node should have no vote.
    pub(super) fn is_outranked(&self, node: NodeId) -> bool {
        let is_before = |one: &NodeId| self.can_vote(*one) && self.order(*one) < self.order(node);
        let is_surplus =
            self.rank(node) == Rank::Mesh && self.current().filter(is_before).count() >= VOTERS_MIN;
        self.are_all_upgraded()
            && (is_surplus || self.rank(node) < self.lowest_rank(|one| self.can_vote(one)))
    }

    /// Returns the highest rank that [`VOTERS_MIN`] of the counted members reach. Permanent
    /// workers always qualify, so that the loss of all managers leaves a majority.
    fn lowest_rank(&self, counts: impl Fn(NodeId) -> bool) -> Rank {
        let has_enough = |rank: &Rank| {
            let nodes = self.current().filter(|node| self.rank(*node) >= *rank && counts(*node));
            nodes.take(VOTERS_MIN).count() == VOTERS_MIN
        };
        let ranks = [Rank::Permanent, Rank::DisposableManager, Rank::Disposable];
        ranks.into_iter().find(has_enough).unwrap_or(Rank::Mesh)
    }

    /// Ids are random, so the voters of one rank do not depend on the order of the joins.
    fn order(&self, node: NodeId) -> (Reverse<Rank>, NodeId) {
        (Reverse(self.rank(node)), node)
    }

    fn rank(&self, node: NodeId) -> Rank {
        self.0.get(&node).map_or(Rank::Disposable, |member| member.rank)
    }

    /// An older voter would object to taking a live node's vote, or would give it back.
    fn are_all_upgraded(&self) -> bool {
        self.current().all(|node| self.0[&node].has_ranks)
    }
}
