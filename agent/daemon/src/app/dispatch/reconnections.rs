//! Recognises the table writes that a peer made while it was unreachable.
//!
//! Entries have no causal history, so only the time of arrival separates them from later updates.

use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_networkdb::{Cause, MemberEvent, TableEvent};
use weft_node::NAMES_TABLE;

/// How long the tables may take to merge after a peer has returned.
const MERGE_TIME: Duration = Duration::from_secs(15);
/// Limits the conflicts reported per outage of a peer, so that they cannot fill the journal.
const CONFLICTS_MAX: usize = 100;

#[derive(Debug, Default)]
struct Outage {
    ended: Option<Instant>,
    conflicts: usize,
}

/// The last outage of each peer.
#[derive(Debug, Default)]
pub(super) struct Reconnections(SortedMap<NodeId, Outage>);

impl Reconnections {
    pub(super) fn on_member(&mut self, event: &MemberEvent, now: Instant) {
        match event {
            MemberEvent::Failed(id) => {
                self.0.insert(*id, Outage::default());
            }
            MemberEvent::Up(member) => {
                if let Some(outage) = self.0.get_mut(&member.id) {
                    outage.ended.get_or_insert(now);
                }
            }
            MemberEvent::Left(id) | MemberEvent::Forgotten(id) => {
                self.0.remove(id);
            }
            MemberEvent::Renamed(_) => {}
        }
    }

    /// Returns whether to report a change as a conflict. Endpoint names have their own event.
    pub(super) fn count_conflict(&mut self, event: &TableEvent, now: Instant) -> bool {
        let Some(outage) = self.0.get_mut(&event.owner) else { return false };
        let is_conflict = event.cause == Cause::Superseded
            && &*event.table != NAMES_TABLE
            && event.prev.as_ref() != Some(&event.value)
            && outage.ended.is_none_or(|ended| now < ended + MERGE_TIME)
            && outage.conflicts < CONFLICTS_MAX;
        outage.conflicts += usize::from(is_conflict);
        is_conflict
    }
}
