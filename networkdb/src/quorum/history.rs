//! The decisions that a node keeps.

use std::collections::BTreeSet;

use weft_api::NodeId;
use weft_collections::SortedMap;

use super::{Decision, Epoch};

/// The latest decision, and every earlier one that removed nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct History {
    /// Sorted by epoch.
    decisions: Vec<Decision>,
    /// The author and the number of each node's removal.
    removed_by: SortedMap<NodeId, (NodeId, u64)>,
}

impl History {
    /// Returns the epoch of the latest decision.
    pub fn epoch(&self) -> Epoch {
        self.decisions.last().map(|decision| decision.epoch).unwrap_or_default()
    }

    /// Returns the voters, or `None` until the quorum is enabled.
    pub fn voters(&self) -> Option<&BTreeSet<NodeId>> {
        self.decisions.last().map(|decision| &decision.voters)
    }

    /// Returns whether a decision has removed the node.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed_by.contains_key(&node)
    }

    /// Returns the node that takes over a removed node's ranges: the author of the removal or, if
    /// that node was removed too, its successor.
    pub fn successor(&self, node: NodeId) -> Option<NodeId> {
        self.succession(node).map(|(successor, _)| successor)
    }

    /// Returns a removed node's successor, and the number of the decision that appointed it.
    pub fn succession(&self, node: NodeId) -> Option<(NodeId, u64)> {
        let removal = |node| self.removed_by.get(&node).copied();
        let chain = std::iter::successors(removal(node), |(by, _)| removal(*by));
        // Forced removals can form a cycle.
        chain.take(self.removed_by.len()).find(|(by, _)| !self.is_removed(*by))
    }

    /// Lists the kept decisions that follow an epoch, in order.
    pub fn after(&self, epoch: Epoch) -> impl Iterator<Item = &Decision> {
        self.decisions.iter().skip(self.decisions.partition_point(|one| one.epoch <= epoch))
    }

    /// Appends a later decision, and returns the epoch of the one that it makes obsolete.
    pub(super) fn push(&mut self, decision: Decision) -> Option<Epoch> {
        let obsolete = self.decisions.pop_if(|last| last.removed().next().is_none());
        let by = (decision.author, decision.epoch.number);
        self.removed_by.extend(decision.removed().map(|node| (node, by)));
        self.decisions.push(decision);
        obsolete.map(|decision| decision.epoch)
    }
}
