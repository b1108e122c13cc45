//! Finds the failed nodes whose host now runs another node, as after a restore (ADR 77).
//!
//! Packets for their containers would arrive at that other node, so the catalog omits them.

use weft_api::NodeId;
use weft_collections::SortedSet;
use weft_networkdb::NetworkDb;

/// The failed nodes whose address a live node has used since. A node stays in the set if its
/// successor fails too.
#[derive(Debug, Clone, Default)]
pub(super) struct ReplacedNodes(SortedSet<NodeId>);

impl ReplacedNodes {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains(&node)
    }

    /// Handles a change of a member's state or address. Returns whether the set has changed.
    pub(super) fn update(&mut self, db: &NetworkDb, node: NodeId) -> bool {
        let address = db.member(node).map(|member| member.addr);
        let at_address = || db.members().filter(|member| Some(member.addr) == address);
        let is_in_use = at_address().any(|member| member.state.is_live());
        let mut has_changed = false;
        for member in at_address() {
            has_changed |= if member.state.is_live() || member.state.is_gone() {
                self.0.remove(&member.id)
            } else {
                is_in_use && self.0.insert(member.id)
            };
        }
        has_changed
    }
}
