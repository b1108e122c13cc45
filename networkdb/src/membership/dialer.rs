//! Whom to dial, and when: seeds of a join, members known from disk, members lost, members
//! forgotten.
//!
//! A target is tried until it answers, for ever, with a growing pause that stays bounded: two
//! halves of a split find back without an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_api::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Hellos under way at once.
const AT_ONCE: usize = 16;
/// And dials of members forgotten: they take no place of those who are waited for.
const FORGOTTEN_AT_ONCE: usize = 2;
/// Somebody forgotten is most likely gone for good: the pause grows to so many times the longest.
const FORGOTTEN_PAUSE: u32 = 5;

/// Whom to dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// An address given by an operator; who answers there is not known yet.
    Seed(SocketAddr),
    /// A member, at its last known address.
    Node(NodeId),
    /// One that is no member any more, and is told so.
    Forgotten(NodeId),
}

impl Target {
    pub(crate) fn is_forgotten(self) -> bool {
        matches!(self, Self::Forgotten(_))
    }
}

#[derive(Debug)]
struct Attempt {
    /// When to try next; `None` while a try is under way.
    at: Option<Instant>,
    pause: Duration,
    failures: u32,
}

/// The attempts of one kind in the order of their turns, so that no dial looks at all who are away.
#[derive(Debug)]
struct Queue {
    waiting: BTreeSet<(Instant, Option<u64>, Target)>,
    /// How many more may be dialled now.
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
    /// Gives this node an order of its own.
    seed: u64,
    attempts: BTreeMap<Target, Attempt>,
    /// Of those who are waited for, and of the forgotten.
    queues: [Queue; 2],
    first: Duration,
    longest: Duration,
}

impl Dialer {
    pub(crate) fn new(own: NodeId, first: Duration, longest: Duration) -> Self {
        let seed = xxh3_64_with_seed(own.as_bytes(), 0);
        let queues =
            [AT_ONCE, FORGOTTEN_AT_ONCE].map(|room| Queue { waiting: BTreeSet::new(), room });
        Self { seed, attempts: BTreeMap::new(), queues, first, longest }
    }

    /// Wants a target greeted, from now on.
    pub(crate) fn want(&mut self, target: Target, now: Instant) {
        if !self.attempts.contains_key(&target) {
            self.put(target, Attempt { at: Some(now), pause: self.first, failures: 0 });
        }
    }

    /// The target answered, or is not wanted any more.
    pub(crate) fn drop_target(&mut self, target: Target) {
        self.take(target);
    }

    /// The try failed; the next one comes after a pause.
    pub(crate) fn failed(&mut self, target: Target, jitter: Duration, now: Instant) {
        let factor = if target.is_forgotten() { FORGOTTEN_PAUSE } else { 1 };
        let longest = self.longest * factor;
        if let Some(mut attempt) = self.take(target) {
            attempt.failures = attempt.failures.saturating_add(1);
            attempt.at = Some(now + attempt.pause + jitter.min(attempt.pause / 4));
            attempt.pause = (attempt.pause * 2).min(longest);
            self.put(target, attempt);
        }
    }

    /// Tells whether a target was tried in vain.
    pub(crate) fn failed_before(&self, target: Target) -> bool {
        self.attempts.get(&target).is_some_and(|attempt| attempt.failures > 0)
    }

    /// Something that was lost is back, so the others may be, too: they are tried now.
    pub(crate) fn hurry(&mut self, now: Instant) {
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

    /// Takes the targets that are due; each must be answered by `failed` or `drop_target`.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<Target> {
        let mut all = Vec::new();
        for kind in 0..self.queues.len() {
            while let Some((_, target)) = self.queues[kind].next().filter(|(at, _)| *at <= now) {
                let attempt = self.take(target).expect("who waits has an attempt");
                self.put(target, Attempt { at: None, ..attempt });
                all.push(target);
            }
        }
        all
    }

    fn put(&mut self, target: Target, attempt: Attempt) {
        let place = self.turn(target);
        let queue = &mut self.queues[usize::from(target.is_forgotten())];
        match attempt.at {
            Some(at) => drop(queue.waiting.insert((at, place, target))),
            None => queue.room -= 1,
        }
        self.attempts.insert(target, attempt);
    }

    fn take(&mut self, target: Target) -> Option<Attempt> {
        let (attempt, place) = (self.attempts.remove(&target)?, self.turn(target));
        let queue = &mut self.queues[usize::from(target.is_forgotten())];
        match attempt.at {
            Some(at) => drop(queue.waiting.remove(&(at, place, target))),
            None => queue.room += 1,
        }
        Some(attempt)
    }

    /// When a target's turn comes among those due at one instant. Each node has another order:
    /// when all start at once, they would else all dial the same few, who answer each with all
    /// members.
    fn turn(&self, target: Target) -> Option<u64> {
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

    /// The seeds, and how often each failed.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = (SocketAddr, u32)> {
        // They are the first in the order of targets.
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
    fn a_target_is_tried_for_ever_with_a_bounded_pause() {
        let mut now = Instant::now();
        let mut dialer = Dialer::new(OWN, SECOND, SECOND * 8);
        let target = Target::Node(NodeId::from_bytes([1; 16]));
        dialer.want(target, now);
        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert_eq!(dialer.due(now), [target]);
            assert_eq!(dialer.due(now), [], "under way");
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
    fn once_one_is_back_the_others_are_tried_at_once() {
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
        dialer.hurry(now);
        assert_eq!(dialer.due(now), [waits], "the other is being tried");
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn hellos_under_way_are_bounded() {
        let now = Instant::now();
        let mut dialer = Dialer::new(OWN, SECOND, SECOND * 8);
        for byte in 0..100 {
            dialer.want(Target::Node(NodeId::from_bytes([byte; 16])), now);
        }
        assert_eq!(dialer.due(now).len(), AT_ONCE);
        assert_eq!(dialer.due(now).len(), 0);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn members_that_start_together_do_not_all_dial_the_same_few() {
        let now = Instant::now();
        let nodes: Vec<NodeId> = (0..200).map(|byte| NodeId::from_bytes([byte; 16])).collect();
        let mut dialled: BTreeMap<Target, usize> = BTreeMap::new();
        for own in &nodes {
            let mut dialer = Dialer::new(*own, SECOND, SECOND * 8);
            for node in nodes.iter().filter(|node| *node != own) {
                dialer.want(Target::Node(*node), now);
            }
            dialer.due(now).into_iter().for_each(|target| *dialled.entry(target).or_default() += 1);
        }
        let most = dialled.values().max().copied().unwrap_or_default();
        assert!(most <= AT_ONCE * 3, "{most} of 200 dial one");
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn the_forgotten_take_no_place_of_the_others() {
        let now = Instant::now();
        let mut dialer = Dialer::new(OWN, SECOND, SECOND * 8);
        for byte in 0..100 {
            dialer.want(Target::Forgotten(NodeId::from_bytes([byte; 16])), now);
        }
        let lost = Target::Node(NodeId::from_bytes([200; 16]));
        dialer.want(lost, now);
        let due = dialer.due(now);
        assert_eq!((due[0], due.len()), (lost, 1 + FORGOTTEN_AT_ONCE));
        assert_eq!(dialer.poll_timeout(), None);
        for target in due {
            dialer.failed(target, Duration::ZERO, now);
        }
        dialer.hurry(now);
        assert_eq!(dialer.due(now)[0], lost);
    }
}
