//! Schedules connections to seeds, peers known from disk, failed peers and nodes removed with
//! `weft forget`.
//!
//! A target is retried indefinitely with a bounded exponential backoff, so a partition heals
//! without an operator.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::{SortedMap, SortedSet};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of concurrent attempts.
const MAX_CONCURRENT: usize = 16;
/// Maximum number of concurrent attempts to forgotten (removed) nodes. The limit is separate, so
/// that these attempts do not delay other targets.
const MAX_FORGOTTEN: usize = 2;
/// Multiplies the maximum backoff for removed nodes, which are unlikely to return. With more such
/// nodes, their number is the factor, so that years of replaced hosts do not add attempts.
const FORGOTTEN_BACKOFF: usize = 5;

/// A target to dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// An address from an operator. The node behind it is not known yet.
    Seed(SocketAddr),
    /// A peer, at its last known address.
    Node(NodeId),
    /// A node that was removed with `weft forget`. It is dialled to notify it of its removal.
    Forgotten(NodeId),
}

impl Target {
    pub(crate) fn is_forgotten(self) -> bool {
        matches!(self, Self::Forgotten(_))
    }
}

#[derive(Debug)]
struct Attempt {
    /// When to try next; `None` while an attempt is in progress.
    at: Option<Instant>,
    pause: Duration,
    failures: u32,
}

/// The connection attempts that wait to start, sorted by deadline to avoid scanning all targets.
#[derive(Debug)]
struct Queue {
    waiting: SortedSet<(Instant, Option<u64>, Target)>,
    /// Number of additional attempts that may start now.
    room: usize,
}

impl Queue {
    fn next(&self) -> Option<(Instant, Target)> {
        self.waiting.first().filter(|_| self.room > 0).map(|(at, _, target)| (*at, *target))
    }
}

/// The targets not reached yet.
#[derive(Debug)]
pub(crate) struct Dialer {
    /// The random seed that gives each node a different dialling order.
    seed: u64,
    attempts: SortedMap<Target, Attempt>,
    /// The queue for seeds and peers, and the queue for nodes removed with `weft forget`.
    queues: [Queue; 2],
    first: Duration,
    longest: Duration,
}

impl Dialer {
    pub(crate) fn new(own: NodeId, first: Duration, longest: Duration) -> Self {
        let seed = xxh3_64_with_seed(own.as_bytes(), 0);
        let queues =
            [MAX_CONCURRENT, MAX_FORGOTTEN].map(|room| Queue { waiting: SortedSet::new(), room });
        Self { seed, attempts: SortedMap::new(), queues, first, longest }
    }

    /// Starts dialling a target.
    pub(crate) fn want(&mut self, target: Target, now: Instant) {
        if !self.attempts.contains_key(&target) {
            self.put(target, Attempt { at: Some(now), pause: self.first, failures: 0 });
        }
    }

    /// Stops dialling a target that replied or is no longer needed.
    pub(crate) fn drop_target(&mut self, target: Target) {
        self.take(target);
    }

    /// Records a failed attempt, and schedules the next one after a backoff.
    pub(crate) fn failed(&mut self, target: Target, jitter: Duration, now: Instant) {
        let forgotten = self.queues[1].waiting.len().max(FORGOTTEN_BACKOFF);
        let factor = if target.is_forgotten() { forgotten } else { 1 };
        let longest = self.longest.saturating_mul(factor.try_into().unwrap_or(u32::MAX));
        if let Some(mut attempt) = self.take(target) {
            attempt.failures = attempt.failures.saturating_add(1);
            attempt.at = Some(now + attempt.pause + jitter.min(attempt.pause / 4));
            attempt.pause = (attempt.pause * 2).min(longest);
            self.put(target, attempt);
        }
    }

    /// Returns whether an attempt to reach the target has failed.
    pub(crate) fn failed_before(&self, target: Target) -> bool {
        self.attempts.get(&target).is_some_and(|attempt| attempt.failures > 0)
    }

    /// Retries all unreachable peers immediately. Called when one peer returns, because the others
    /// may then be reachable too.
    pub(crate) fn retry_now(&mut self, now: Instant) {
        let first = self.first;
        let lost = self.attempts.iter_mut().filter(|(target, _)| !target.is_forgotten());
        for (_, attempt) in lost {
            if let Some(at) = &mut attempt.at {
                *at = now.min(*at);
            }
            attempt.pause = first;
        }
        let waiting = &mut self.queues[0].waiting;
        while let Some((at, place, target)) = waiting.last().copied()
            && at > now
        {
            waiting.pop_last();
            waiting.insert((now, place, target));
        }
    }

    /// Starts the attempts that are due. The caller must end each with `failed` or `drop_target`.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<Target> {
        let mut all = Vec::new();
        for kind in 0..self.queues.len() {
            while let Some((_, target)) = self.queues[kind].next().filter(|(at, _)| *at <= now) {
                let attempt = self.take(target).expect("a queued target has an attempt");
                self.put(target, Attempt { at: None, ..attempt });
                all.push(target);
            }
        }
        all
    }

    fn put(&mut self, target: Target, attempt: Attempt) {
        let place = self.rank(target);
        let queue = &mut self.queues[usize::from(target.is_forgotten())];
        match attempt.at {
            Some(at) => {
                queue.waiting.insert((at, place, target));
            }
            None => queue.room -= 1,
        }
        self.attempts.insert(target, attempt);
    }

    fn take(&mut self, target: Target) -> Option<Attempt> {
        let (attempt, place) = (self.attempts.remove(&target)?, self.rank(target));
        let queue = &mut self.queues[usize::from(target.is_forgotten())];
        match attempt.at {
            Some(at) => {
                queue.waiting.remove(&(at, place, target));
            }
            None => queue.room += 1,
        }
        Some(attempt)
    }

    /// Orders targets that are due at the same time.
    ///
    /// The order differs per node. Otherwise, nodes that start together would all dial the same few
    /// peers first, and those peers would have to send a whole member list to every node at once.
    fn rank(&self, target: Target) -> Option<u64> {
        match target {
            Target::Seed(_) => None,
            Target::Node(node) | Target::Forgotten(node) => {
                Some(xxh3_64_with_seed(node.as_bytes(), self.seed))
            }
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.queues.iter().filter_map(Queue::next).map(|(at, _)| at).min()
    }

    /// Returns the seeds and their failure counts.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = (SocketAddr, u32)> {
        // Seeds sort before all other targets.
        self.attempts.iter().map_while(|(target, attempt)| match target {
            Target::Seed(addr) => Some((*addr, attempt.failures)),
            Target::Node(_) | Target::Forgotten(_) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const OWN: NodeId = NodeId::from_bytes([250; 16]);

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn a_target_is_retried_indefinitely_with_a_bounded_backoff() {
        let mut now = Instant::now();
        let mut dialer = Dialer::new(OWN, SECOND, SECOND * 8);
        let target = Target::Node(NodeId::from_bytes([1; 16]));
        dialer.want(target, now);
        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert_eq!(dialer.due(now), [target]);
            assert_eq!(dialer.due(now), [], "in progress");
            dialer.failed(target, Duration::ZERO, now);
            let next = dialer.poll_timeout().unwrap();
            pauses.push((next - now).as_secs());
            now = next;
        }
        assert_eq!(pauses, [1, 2, 4, 8, 8, 8, 8, 8]);
        dialer.drop_target(target);
        assert_eq!(dialer.poll_timeout(), None);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn attempts_do_not_grow_with_the_number_of_removed_nodes() {
        let start = Instant::now();
        let mut dialer = Dialer::new(OWN, SECOND, SECOND * 4);
        for byte in 0..200 {
            dialer.want(Target::Forgotten(NodeId::from_bytes([byte; 16])), start);
        }
        let mut attempts = [0; 2];
        for second in 0..8000 {
            let now = start + SECOND * second;
            for target in dialer.due(now) {
                attempts[second as usize / 4000] += 1;
                dialer.failed(target, Duration::ZERO, now);
            }
        }
        assert!((900..1100).contains(&attempts[1]), "one in four seconds: {attempts:?}");
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn a_returning_peer_triggers_immediate_retries_of_the_others() {
        let now = Instant::now();
        let mut dialer = Dialer::new(OWN, SECOND, SECOND * 8);
        let [back, waits, tried] =
            [1, 2, 3].map(|byte| Target::Node(NodeId::from_bytes([byte; 16])));
        for target in [back, waits, tried] {
            dialer.want(target, now);
        }
        assert_eq!(dialer.due(now).len(), 3);
        dialer.failed(back, Duration::ZERO, now);
        dialer.failed(waits, Duration::ZERO, now);
        assert!(dialer.failed_before(back) && !dialer.failed_before(tried));
        dialer.drop_target(back);
        dialer.retry_now(now);
        assert_eq!(dialer.due(now), [waits], "the other is being tried");
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn concurrent_attempts_are_bounded() {
        let now = Instant::now();
        let mut dialer = Dialer::new(OWN, SECOND, SECOND * 8);
        for byte in 0..100 {
            dialer.want(Target::Node(NodeId::from_bytes([byte; 16])), now);
        }
        assert_eq!(dialer.due(now).len(), MAX_CONCURRENT);
        assert_eq!(dialer.due(now).len(), 0);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn members_that_start_together_do_not_all_dial_the_same_few() {
        let now = Instant::now();
        let nodes: Vec<NodeId> = (0..200).map(|byte| NodeId::from_bytes([byte; 16])).collect();
        let mut dialled: SortedMap<Target, usize> = SortedMap::new();
        for own in &nodes {
            let mut dialer = Dialer::new(*own, SECOND, SECOND * 8);
            for node in nodes.iter().filter(|node| *node != own) {
                dialer.want(Target::Node(*node), now);
            }
            dialer.due(now).into_iter().for_each(|target| *dialled.entry(target).or_default() += 1);
        }
        let most = dialled.values().max().copied().unwrap_or_default();
        assert!(most <= MAX_CONCURRENT * 3, "{most} of 200 dial one");
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn forgotten_nodes_do_not_delay_other_targets() {
        let now = Instant::now();
        let mut dialer = Dialer::new(OWN, SECOND, SECOND * 8);
        for byte in 0..100 {
            dialer.want(Target::Forgotten(NodeId::from_bytes([byte; 16])), now);
        }
        let lost = Target::Node(NodeId::from_bytes([200; 16]));
        dialer.want(lost, now);
        let due = dialer.due(now);
        assert_eq!((due[0], due.len()), (lost, 1 + MAX_FORGOTTEN));
        assert_eq!(dialer.poll_timeout(), None);
        for target in due {
            dialer.failed(target, Duration::ZERO, now);
        }
        dialer.retry_now(now);
        assert_eq!(dialer.due(now)[0], lost);
    }
}
