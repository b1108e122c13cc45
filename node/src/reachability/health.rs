//! Judges one path by its probes and their replies.

use std::time::{Duration, Instant};

use crate::peers::Verdict;

/// The interval between probes after a miss.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A verdict needs this many unanswered probes, so that a stalled agent accuses no peer.
const MISSES: u32 = 6;
/// Longer round trips do not raise the timeout, and may be caused by a stall of this agent.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(750);
/// The silence after which a path is [`Verdict::Down`].
pub(super) const DOWN_AFTER: Duration = Duration::from_secs(3);
/// For how long a path must answer before it is used again. Each flap doubles this.
const HOLD_MIN: Duration = Duration::from_secs(1);
const HOLD_MAX: Duration = Duration::from_secs(30);
/// A path flaps if it fails this soon after it was used again.
pub(super) const FLAP_WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Health {
    round_trip: Duration,
    /// The number of probes since the last reply, and the time of the first one.
    misses: Option<(u32, Instant)>,
    state: State,
    hold: Duration,
    /// A reply has arrived, possibly at the previous agent.
    has_replied: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// With the end of the last avoidance.
    Used(Option<Instant>),
    Silent,
    /// With the time of the first reply.
    Recovering(Instant),
}

impl Health {
    /// `stored` is the previous agent's verdict.
    pub(crate) fn new(stored: Option<Verdict>) -> Self {
        let has_replied = stored == Some(Verdict::Up);
        let is_failing = stored.is_some() && !has_replied;
        let state = if is_failing { State::Silent } else { State::Used(None) };
        Self { round_trip: Duration::ZERO, misses: None, state, hold: HOLD_MIN, has_replied }
    }

    /// Starts the average of the round trips.
    pub(crate) fn assume_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
    }

    pub(crate) fn on_probe(&mut self, now: Instant) {
        let (count, since) = self.misses.unwrap_or((0, now));
        self.misses = Some((count.saturating_add(1), since));
    }

    pub(crate) fn on_reply(&mut self, age: Duration, now: Instant) {
        self.round_trip = ((self.round_trip * 7 + age.min(ROUND_TRIP_MAX)) / 8).min(ROUND_TRIP_MAX);
        (self.misses, self.has_replied) = (None, true);
        if self.state == State::Silent {
            self.state = State::Recovering(now);
        }
    }

    /// Forgets the unanswered probes of a path that has not failed yet.
    pub(crate) fn excuse_misses(&mut self) {
        self.misses.take_if(|_| matches!(self.state, State::Used(_)));
    }

    /// `timeout` is the least silence after which the path fails.
    pub(crate) fn update(&mut self, timeout: Duration, now: Instant) {
        let is_silent = self.misses.is_some_and(|(count, since)| {
            count >= MISSES && now >= since + timeout.max(self.round_trip * 4)
        });
        self.state = match self.state {
            State::Used(since) if is_silent => {
                let flaps = since.is_some_and(|since| now < since + FLAP_WINDOW);
                self.hold = if flaps { HOLD_MAX.min(self.hold * 2) } else { HOLD_MIN };
                State::Silent
            }
            State::Recovering(_) if is_silent => State::Silent,
            State::Recovering(since) if now >= since + self.hold => State::Used(Some(now)),
            state @ (State::Used(_) | State::Silent | State::Recovering(_)) => state,
        };
    }

    /// The time from the last probe to the next one, while a miss has to be confirmed.
    pub(crate) fn retry_interval(&self) -> Option<Duration> {
        let (count, _) = self.misses.filter(|_| self.state != State::Silent)?;
        Some(if count == 1 { RETRY_INTERVAL + self.round_trip * 2 } else { RETRY_INTERVAL })
    }

    /// `None` until the path has answered or timed out.
    pub(crate) fn verdict(&self, now: Instant) -> Option<Verdict> {
        let is_down = self.misses.is_some_and(|(_, since)| now >= since + DOWN_AFTER);
        Some(match self.state {
            State::Used(_) if !self.has_replied => return None,
            State::Used(_) => Verdict::Up,
            State::Silent if is_down => Verdict::Down,
            State::Recovering(_) if self.hold > HOLD_MIN * 2 => Verdict::Flapping,
            State::Silent | State::Recovering(_) => Verdict::Silent,
        })
    }

    /// Whether replies arrive, even if the path is still avoided after a failure.
    pub(crate) fn answers(&self) -> bool {
        self.has_replied && self.state != State::Silent
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.state == State::Silent
    }

    /// Whether a probe has had to be repeated since the last reply.
    pub(crate) fn has_missed(&self) -> bool {
        self.misses.is_some_and(|(count, _)| count > 1)
    }

    pub(crate) const fn round_trip(&self) -> Duration {
        self.round_trip
    }
}
