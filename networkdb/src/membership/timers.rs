//! The timer queue of the membership protocol.

use std::time::Instant;

use foca::Timer;
use weft_collections::{SharedSort, SortedMap};

use crate::membership::identity::Identity;

/// Pending timers, sorted by deadline.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    queue: SortedMap<(Instant, u64), Timer<Identity>>,
    serial: u64,
}

impl Timers {
    /// Schedules a timer.
    pub(crate) fn schedule(&mut self, at: Instant, timer: Timer<Identity>) {
        self.serial += 1;
        self.queue.insert((at, self.serial), timer);
    }

    /// Returns the next deadline.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.queue.keys().next().map(|(at, _)| *at)
    }

    /// Removes and returns the expired timers with their deadlines. They are sorted by deadline and
    /// then by timer type, which is the order in which foca must handle them.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<(Instant, Timer<Identity>)> {
        let mut due = Vec::new();
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((at, _), timer) = entry.remove_entry();
            due.push((at, timer));
        }
        due.shared_sort_by(|(a, x), (b, y)| a.cmp(b).then_with(|| x.cmp(y)));
        due
    }

    /// Returns the nodes for which this node has a running suspicion timer.
    pub(crate) fn suspects(&self) -> impl Iterator<Item = &Identity> {
        self.queue.values().filter_map(|timer| {
            let Timer::ChangeSuspectToDown { member_id, .. } = timer else { return None };
            Some(member_id)
        })
    }
}
