//! A rate-limited queue of address announcements, which update containers' neighbour caches. Each
//! is sent immediately and repeated once.
//!
//! RFC 5227 sends an announcement twice, because the first may hit a full queue. More than
//! [`BATCH_MAX`] announcements per [`BATCH_INTERVAL`] are delayed, and those beyond [`WAITING_MAX`]
//! are dropped. After a drop, containers learn the change on their own within a minute.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_planner::op::KernelOp;

/// Maximum number of queued announcements, including repeats.
const WAITING_MAX: usize = 1024;
/// Maximum number of announcements per batch.
const BATCH_MAX: usize = 64;
/// Interval between batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Time from the first announcement to the second.
const REPEAT_DELAY: Duration = Duration::from_secs(1);

/// The queued address announcements (ARP or neighbour advertisements), ordered by due time. Only
/// the newest announcement for each address is kept.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    waiting: VecDeque<Waiting>,
    not_before: Option<Instant>,
    dropped: u64,
}

#[derive(Debug)]
struct Waiting {
    due: Instant,
    round: Round,
    op: KernelOp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Round {
    First,
    Last,
}

impl Announcements {
    /// Queues `op` if it is an announcement, and otherwise returns `op` to the caller.
    ///
    /// If `op` removes a namespace, that namespace's queued announcements are dropped. A new
    /// namespace of the same name has no stale neighbour entries to update.
    pub(super) fn divert(&mut self, op: KernelOp, now: Instant) -> Option<KernelOp> {
        if let KernelOp::RemoveNamespace { name } = &op {
            let elsewhere = |of: &Waiting| subject(&of.op).is_some_and(|(place, _)| place != name);
            self.waiting.retain(elsewhere);
        }
        let Some(subject) = subject(&op) else { return Some(op) };
        self.waiting.retain(|other| self::subject(&other.op) != Some(subject));
        self.put(Waiting { due: now, round: Round::First, op });
        None
    }

    /// Returns when the next batch is due.
    pub(super) fn due(&self) -> Option<Instant> {
        let due = self.waiting.front()?.due;
        Some(self.not_before.map_or(due, |not_before| due.max(not_before)))
    }

    /// Removes and returns the announcements that are due.
    pub(super) fn take(&mut self, now: Instant) -> Vec<KernelOp> {
        let mut ops = Vec::new();
        if self.due().is_none_or(|due| due > now) {
            return ops;
        }
        while ops.len() < BATCH_MAX
            && self.waiting.front().is_some_and(|waiting| waiting.due <= now)
            && let Some(waiting) = self.waiting.pop_front()
        {
            match waiting.round {
                Round::First => {
                    ops.push(waiting.op.clone());
                    self.put(Waiting { due: now + REPEAT_DELAY, round: Round::Last, ..waiting });
                }
                Round::Last => ops.push(waiting.op),
            }
        }
        self.not_before = Some(now + BATCH_INTERVAL);
        ops
    }

    /// Returns the number of dropped announcements and repeats.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Inserts by due time. If the queue is full, drops the announcement that is due last.
    fn put(&mut self, waiting: Waiting) {
        let at = self.waiting.partition_point(|other| other.due <= waiting.due);
        self.waiting.insert(at, waiting);
        if self.waiting.len() > WAITING_MAX {
            self.waiting.pop_back();
            self.dropped += 1;
        }
    }
}

/// Returns the namespace and IP address of an address announcement, or `None` if `op` is another
/// kind of kernel operation.
fn subject(op: &KernelOp) -> Option<(&str, IpAddr)> {
    let KernelOp::Announce { namespace, entry, .. } = op else { return None };
    Some((namespace, entry.ip))
}

#[cfg(test)]
mod tests {
    use weft_api::Mac;
    use weft_planner::op::Neighbour;

    use super::*;

    fn announce(address: u16, mac: u8) -> KernelOp {
        let [high, low] = address.to_be_bytes();
        KernelOp::Announce {
            namespace: "weft-0123456789".to_owned(),
            bridge: "wb1".to_owned(),
            ports: vec!["wp1".to_owned()],
            entry: Neighbour {
                ip: [10, 1, high, low].into(),
                mac: Mac::from_bytes([2, 0, 0, 0, 0, mac]),
            },
        }
    }

    #[test]
    fn an_address_is_announced_at_once_and_once_again() {
        let (mut all, now) = (Announcements::default(), Instant::now());
        assert_eq!(all.due(), None);
        assert_eq!(all.divert(announce(1, 1), now), None);
        assert_eq!(all.due(), Some(now));
        assert_eq!(all.take(now), [announce(1, 1)]);
        let again = now + REPEAT_DELAY;
        assert_eq!(all.due(), Some(again));
        assert_eq!(all.take(again - Duration::from_millis(1)), []);
        assert_eq!(all.take(again), [announce(1, 1)]);
        assert_eq!(all.due(), None);
    }

    #[test]
    fn other_operations_pass_through() {
        let (mut all, now) = (Announcements::default(), Instant::now());
        let other = KernelOp::RemoveNamespace { name: "weft-0123456789".to_owned() };
        assert_eq!(all.divert(other.clone(), now), Some(other));
        assert_eq!(all.due(), None);
    }

    #[test]
    fn removing_a_namespace_drops_only_its_announcements() {
        let (mut all, now) = (Announcements::default(), Instant::now());
        let remove = |name: &str| KernelOp::RemoveNamespace { name: name.to_owned() };
        for address in 1..=2 {
            all.divert(announce(address, 1), now);
            all.take(now);
        }
        all.divert(remove("weft-9876543210"), now);
        assert_eq!(all.waiting.len(), 2);
        all.divert(remove("weft-0123456789"), now);
        assert_eq!(all.due(), None);
    }

    #[test]
    fn newer_announcement_replaces_the_older() {
        let (mut all, now) = (Announcements::default(), Instant::now());
        all.divert(announce(1, 1), now);
        all.take(now);
        let later = now + REPEAT_DELAY / 2;
        all.divert(announce(1, 2), later);
        assert_eq!(all.take(later), [announce(1, 2)]);
        assert_eq!(all.take(now + REPEAT_DELAY), []);
        assert_eq!(all.take(later + REPEAT_DELAY), [announce(1, 2)]);
    }

    #[test]
    fn many_changes_are_spread_and_too_many_are_dropped_and_counted() {
        let (mut all, start) = (Announcements::default(), Instant::now());
        let many = u16::try_from(WAITING_MAX).unwrap() + 10;
        for address in 0..many {
            all.divert(announce(address, 1), start);
        }
        assert_eq!((all.waiting.len(), all.dropped()), (WAITING_MAX, 10));
        let (mut now, mut sent, mut batches) = (start, 0, 0);
        while let Some(due) = all.due() {
            assert!(batches == 0 || due >= now + BATCH_INTERVAL, "batch {batches} comes too soon");
            now = due;
            let ops = all.take(now);
            assert!((1..=BATCH_MAX).contains(&ops.len()));
            (sent, batches) = (sent + ops.len(), batches + 1);
            assert!(all.waiting.len() <= WAITING_MAX);
        }
        assert_eq!((sent, all.dropped()), (2 * WAITING_MAX, 10));
    }

    #[test]
    fn new_announcement_has_priority_over_repeats() {
        let (mut all, start) = (Announcements::default(), Instant::now());
        let many = u16::try_from(WAITING_MAX).unwrap();
        for address in 0..many {
            all.divert(announce(address, 1), start);
        }
        all.take(start);
        all.divert(announce(many, 1), start);
        assert_eq!(all.dropped(), 1, "one repeat is dropped");
        let mut now = start;
        let found = std::iter::from_fn(|| {
            now += BATCH_INTERVAL;
            let ops = all.take(now);
            (!ops.is_empty()).then_some(ops)
        });
        assert!(found.flatten().any(|op| op == announce(many, 1)));
    }
}
