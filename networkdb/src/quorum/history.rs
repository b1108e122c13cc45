//! The decisions that a node keeps.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::NodeId;

use super::{Decision, Epoch};

/// The latest decision, and every earlier one that removed nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct History {
    /// Sorted by epoch.
    decisions: Vec<Decision>,
    removed_by: BTreeMap<NodeId, NodeId>,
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
        let chain = std::iter::successors(self.removed_by.get(&node), |by| self.removed_by.get(by));
        // Forced removals can form a cycle.
        chain.take(self.removed_by.len()).copied().find(|by| !self.is_removed(*by))
    }

    /// Lists the kept decisions that follow an epoch, in order.
    pub fn after(&self, epoch: Epoch) -> impl Iterator<Item = &Decision> {
        self.decisions.iter().skip(self.decisions.partition_point(|one| one.epoch <= epoch))
    }

    /// Appends a later decision, and returns the epoch of the one that it makes obsolete.
    pub(super) fn push(&mut self, decision: Decision) -> Option<Epoch> {
        let obsolete = self.decisions.pop_if(|last| last.removed().next().is_none());
        self.removed_by.extend(decision.removed().map(|node| (node, decision.author)));
        self.decisions.push(decision);
        obsolete.map(|decision| decision.epoch)
    }
}
