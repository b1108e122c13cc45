//! Handles changes that peers make to the cluster-wide records.

use std::time::Instant;

use super::{Ipam, Phase, inherit};
use crate::allocation::Allocation;
use crate::error::Error;
use crate::interval::IntervalMap;
use crate::output::{Alarm, Output, RecordKind};
use crate::pool::Cause;
use crate::ranges::{Change, Mark, Ranges};
use crate::record::parse_at;
use crate::space::Space;

impl Ipam {
    /// Handles a change to a cluster-wide record. `bytes` is the record's complete state,
    /// which the caller has already stored on disk. Malformed records are counted and ignored.
    pub fn handle_record(&mut self, kind: RecordKind, subject: &[u8], bytes: &[u8], now: Instant) {
        let known = match kind {
            RecordKind::Ranges => self.on_ranges(subject, bytes, now),
            RecordKind::Allocation => self.on_allocation(subject, bytes, now),
        };
        if known.is_none() {
            self.counters.malformed += 1;
        }
    }

    fn on_ranges(&mut self, subject: &[u8], bytes: &[u8], now: Instant) -> Option<()> {
        let space = Space::from_subject(subject)?;
        match Ranges::decode(bytes).ok()? {
            Ranges::Dropped => self.drop_space(space, now),
            Ranges::Marked(_) if self.is_deleted(space) => {
                self.drop_record(RecordKind::Ranges, subject.to_vec());
            }
            Ranges::Marked(marks) => {
                self.merge_remote_marks(space, &marks, now);
                self.retry_space(space, now);
                self.drive_releases_of(space, now);
                self.top_up(now);
            }
        }
        Some(())
    }

    fn on_allocation(&mut self, subject: &[u8], bytes: &[u8], now: Instant) -> Option<()> {
        let (space, at) = parse_at(subject)?;
        let allocation = Allocation::decode(bytes).ok()?;
        match allocation {
            Allocation::Dropped => {}
            Allocation::Live { .. } if self.is_deleted(space) => {
                self.drop_record(RecordKind::Allocation, subject.to_vec());
            }
            Allocation::Live { .. } => self.take_allocation(space, at, allocation, now),
        }
        Some(())
    }

    /// Merges a peer's information about which node owns which address ranges. Ranges that this
    /// node gains start a reuse delay. Losing a range that this node never transferred shows that
    /// its disk was rolled back, unless another node took the range over after `weft forget`.
    pub(super) fn merge_remote_marks(
        &mut self,
        space: Space,
        marks: &IntervalMap<Mark>,
        now: Instant,
    ) -> Vec<Change> {
        let node = self.node;
        let (first, last) = space.bounds();
        let mut inside = IntervalMap::default();
        for (low, high, mark) in marks.within(first, last) {
            inside.set(low, high, *mark);
        }
        let Some((pool, out)) = self.pool_mut(space) else { return Vec::new() };
        let changes = pool.join(&inside, out);
        let mut gained = false;
        for change in &changes {
            self.warn(space, change);
            if change.after.owner == node && change.before.is_none_or(|b| b.owner != node) {
                self.start_reuse_delay(space, change.low, change.high, Cause::Gained, now);
                gained = true;
            }
        }
        // The merge revealed more ranges of a member that was removed with `weft forget` and whose
        // ranges this node inherits, so take them over too. These ranges were known only to a peer
        // that was unreachable during the removal.
        if changes.iter().any(|change| self.inherited.contains(&change.after.owner)) {
            self.take_over(space, now);
            gained = true;
        }
        // This node is leaving the cluster, but gained a range that was already in transit when it
        // began to leave. Hand that range over too.
        if gained && matches!(self.phase, Phase::Leaving { .. }) {
            self.hand_over(space, now);
        }
        changes
    }

    fn warn(&mut self, space: Space, change: &Change) {
        let Some(before) = change.before else { return };
        if before.version == change.after.version {
            self.out.push_back(Output::Alarm(Alarm::TwoOwners {
                space,
                first: change.low,
                version: before.version,
                one: before.owner,
                other: change.after.owner,
            }));
        }
        if before.owner != self.node || self.phase == Phase::Stopped {
            return;
        }
        if inherit::is_taken_over(change) {
            let (first, heir) = (change.low, change.after.owner);
            self.out.push_back(Output::Alarm(Alarm::TakenOver { space, first, heir }));
        } else {
            self.phase = Phase::Stopped;
            self.asks.clear();
            self.fail_waiting(|_| true, &Error::RolledBack);
            self.out.push_back(Output::Alarm(Alarm::RolledBack { space, first: change.low }));
        }
    }

    pub(super) fn is_deleted(&self, space: Space) -> bool {
        space.network().is_some_and(|network| self.deleted.contains(&network))
    }
}
