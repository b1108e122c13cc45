//! Finds the peers that keep alternating between failed and alive.
//!
//! A peer that can send to this node, but receives nothing from it, is declared failed again and
//! again, and refutes that each time. At any one moment it looks healthy, or merely suspect.

use std::time::{Duration, Instant};

use weft_api::{Boot, NodeId};
use weft_collections::SortedMap;

/// A longer time between two returns restarts the count. A node whose probes all fail extends its
/// timeouts eightfold, so one cycle can take a minute.
const INTERVAL_MAX: Duration = Duration::from_secs(120);
/// A peer that stays failed for longer is simply down.
const FAILURE_MAX: Duration = Duration::from_secs(5);
/// How long after its third or later return a peer that looks healthy still counts as flapping.
const REPORTED_FOR: Duration = Duration::from_secs(30);

/// What the caller observes of a peer now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Symptoms {
    /// The peer is alive, and answers directly.
    Absent,
    /// The peer is suspect or failed, or does not answer directly.
    Present,
}

#[derive(Debug)]
struct History {
    /// The peer's process. A restart explains a failure, and so restarts the count.
    boot: Boot,
    failed_at: Option<Instant>,
    returns: u32,
    last_return: Instant,
}

/// How often each member has returned after being declared failed.
#[derive(Debug, Default)]
pub(crate) struct Flapping(SortedMap<NodeId, History>);

impl Flapping {
    pub(crate) fn on_up(&mut self, node: NodeId, boot: Boot, now: Instant) {
        let Some(history) = self.0.get_mut(&node).filter(|it| it.boot == boot) else {
            self.0.insert(node, History { boot, failed_at: None, returns: 0, last_return: now });
            return;
        };
        if history.failed_at.take().is_some() {
            let continues = now <= history.last_return + INTERVAL_MAX;
            history.returns = if continues { history.returns.saturating_add(1) } else { 1 };
            history.last_return = now;
        }
    }

    pub(crate) fn on_failed(&mut self, node: NodeId, now: Instant) {
        if let Some(history) = self.0.get_mut(&node) {
            history.failed_at.get_or_insert(now);
        }
    }

    pub(crate) fn remove(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// Returns the number of a flapping peer's returns, or `None` for any other peer.
    pub(crate) fn returns(&self, node: NodeId, symptoms: Symptoms, now: Instant) -> Option<u32> {
        let history = self.0.get(&node)?;
        let (returns_min, window) = match symptoms {
            Symptoms::Absent => (3, REPORTED_FOR),
            Symptoms::Present => (2, INTERVAL_MAX),
        };
        let is_down = history.failed_at.is_some_and(|at| now > at + FAILURE_MAX);
        let is_recent = now <= history.last_return + window;
        (is_recent && !is_down && history.returns >= returns_min).then_some(history.returns)
    }
}

#[cfg(test)]
mod tests {
    use super::Symptoms::{Absent, Present};
    use super::*;

    /// Fails a peer at each second, and revives it at once as the given process, if any. Returns
    /// the verdict at the second `at`.
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn verdict(failures: &[(u64, Option<u64>)], symptoms: Symptoms, at: u64) -> Option<u32> {
        let (node, start, mut flapping) = (NodeId::default(), Instant::now(), Flapping::default());
        flapping.on_up(node, Boot { counter: 1, nonce: 0 }, start);
        for &(second, process) in failures {
            let now = start + Duration::from_secs(second);
            flapping.on_failed(node, now);
            if let Some(counter) = process {
                flapping.on_up(node, Boot { counter, nonce: 0 }, now);
            }
        }
        flapping.returns(node, symptoms, start + Duration::from_secs(at))
    }

    #[test]
    fn only_recent_and_repeated_returns_of_one_process_are_flapping() {
        let thrice = [6, 12, 18].map(|second| (second, Some(1)));
        assert_eq!(verdict(&thrice, Absent, 48), Some(3));
        assert_eq!(verdict(&thrice, Absent, 49), None);
        assert_eq!(verdict(&thrice[..2], Absent, 12), None);
        assert_eq!(verdict(&thrice[..2], Present, 100), Some(2));
        assert_eq!(verdict(&[(6, Some(1)), (127, Some(1))], Present, 127), None);
        assert_eq!(verdict(&[(6, Some(2)), (12, Some(3)), (18, Some(4))], Present, 18), None);
        let down = [thrice[0], thrice[1], (18, None)];
        assert_eq!([23, 24].map(|at| verdict(&down, Present, at)), [Some(2), None]);
    }
}
