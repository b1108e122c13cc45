//! Reports the state of the data path.

use super::{DataPathStatus, OverlayTask};

impl OverlayTask {
    pub(in super::super) fn describe(&self) -> DataPathStatus {
        let mut status = self.status.clone();
        status.dropped_announcements = self.announcements.dropped();
        let counters = self.planner.counters();
        status.refused = [
            ("misdirected", counters.misdirected),
            ("malformed", counters.malformed),
            ("out_of_place", counters.out_of_place),
            ("overflow", counters.overflow),
        ]
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| (name.to_owned(), count))
        .collect();
        status.conflicts = self.planner.conflicts();
        status.shortcut = self.executor.filters().fast_path_status();
        status.shortcut_failure =
            self.executor.filters().fast_path_failure().map(ToOwned::to_owned);
        status
    }
}
