//! Selects the relays.
//!
//! The common relays follow from the membership alone, so they serve a node from its first second.
//! They may all be down or behind a firewall, so a mesh node adds members that it does reach.

use weft_api::NodeId;
use weft_api::mesh::is_mesh_address;
use weft_collections::{SharedSort, SortedSet};

use crate::mesh::MeshPeer;

/// The number of relays that a mesh node may add to the common ones.
const EXTRA_RELAYS_MAX: usize = 2;
/// The number of common relays for each IP family. A relay with both families counts for both.
const COMMON_MAX: usize = 3;
/// A mesh node adds relays until it reaches this many, so that one can take over at once.
const REACHED_MIN: usize = 2;

/// The state of the direct path to a possible relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Works,
    /// The path is new, or has failed only recently.
    Uncertain,
    Lost,
}

/// The members that are willing to relay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Relays {
    /// The relays of all mesh pairs.
    pub(super) common: SortedSet<NodeId>,
    /// The other members, the most suitable first.
    spare: Vec<NodeId>,
}

impl Relays {
    /// `all` is sorted by ID.
    pub(super) fn select(all: &[&MeshPeer]) -> Self {
        let mut willing = all.to_vec();
        willing.retain(|it| it.relay_offer.exists());
        willing.shared_sort_by_key(|it| (!it.is_member, it.relay_offer.rank()));
        let mut common = SortedSet::new();
        for v4 in [true, false] {
            let serving = willing.iter().filter(|it| it.relay_offer.may_serve(v4));
            common.extend(serving.take(COMMON_MAX).map(|it| it.node));
        }
        let spare = willing.iter().map(|it| it.node).filter(|it| !common.contains(it)).collect();
        Self { common, spare }
    }

    /// Lists the valid relays that a node has added.
    pub(super) fn extra<'a>(&'a self, node: &'a MeshPeer) -> impl Iterator<Item = NodeId> + 'a {
        let announced = node.announced.relays.iter().take(EXTRA_RELAYS_MAX).copied();
        announced.filter(|it| is_mesh_address(node.address) && self.spare.contains(it))
    }

    /// Returns the extra relays that this node needs, with at most one change.
    ///
    /// An extra relay stays while it works. The other relays may answer only because it has opened
    /// their firewalls, which lasts until this node's address changes.
    pub(super) fn next_extra(
        &self,
        own: &MeshPeer,
        reach: impl Fn(NodeId) -> Reach,
    ) -> Vec<NodeId> {
        let mut extra: Vec<_> = self.extra(own).collect();
        let reached = self.common.iter().chain(&extra).filter(|it| reach(**it) != Reach::Lost);
        if reached.count() >= REACHED_MIN || !is_mesh_address(own.address) {
            return extra;
        }
        let is_usable = |it: &&NodeId| reach(**it) == Reach::Works && !extra.contains(it);
        if let Some(&new) = self.spare.iter().find(is_usable) {
            let lost = extra.iter().position(|it| reach(*it) == Reach::Lost);
            match lost.filter(|_| extra.len() == EXTRA_RELAYS_MAX) {
                Some(index) => extra[index] = new,
                None => extra.push(new),
            }
        }
        extra
    }
}
