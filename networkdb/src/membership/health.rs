//! Local health (Lifeguard): a slow or badly connected node extends its own timeouts.

use std::time::Duration;

/// A score that is 0 for a healthy node. Each sign of a local problem adds one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Health {
    score: u32,
    /// Bitmap of recent probes, the newest in the lowest bit. A set bit is a timeout.
    missed: u64,
    /// Number of recent probes whose results the bitmap `missed` holds.
    probes: u32,
}

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Probe {
    /// The target replied, directly or indirectly.
    Answered,
    /// The probe timed out.
    Missed,
}

impl Health {
    /// The worst score, which is the same as in the Go library `memberlist`.
    pub(crate) const WORST: u32 = 7;

    /// Records the result of a probe.
    pub(crate) fn note_probe(&mut self, outcome: Probe) {
        self.missed = self.missed << 1 | u64::from(outcome == Probe::Missed);
        self.probes = (self.probes + 1).min(u64::BITS);
    }

    /// Returns the number of recent probes, and how many of them timed out.
    pub(crate) fn probes(self) -> (u32, u32) {
        (self.probes, self.missed.count_ones())
    }

    /// Raises the score after a failed probe, a suspicion of this node, or a late timer.
    pub(crate) fn worsen(&mut self) {
        self.score = (self.score + 1).min(Self::WORST);
    }

    /// Lowers the score after a successful probe.
    pub(crate) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Clears the score, after evidence that this node is not the cause of the failed probes.
    pub(crate) fn reset(&mut self) {
        self.score = 0;
    }

    /// Multiplies a delay by the local health score plus one, so an unhealthy node waits longer.
    pub(crate) fn stretch(self, delay: Duration) -> Duration {
        delay * (self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_64_probes_are_counted() {
        let mut health = Health::default();
        assert_eq!(health.probes(), (0, 0));
        for outcome in [Probe::Missed, Probe::Answered, Probe::Missed] {
            health.note_probe(outcome);
        }
        assert_eq!(health.probes(), (3, 2));
        for _ in 0..63 {
            health.note_probe(Probe::Answered);
        }
        assert_eq!(health.probes(), (64, 1));
    }

    #[test]
    fn delays_grow_with_trouble_up_to_eight_times_and_shrink_again() {
        let second = Duration::from_secs(1);
        let mut health = Health::default();
        assert_eq!(health.stretch(second), second);
        for _ in 0..20 {
            health.worsen();
        }
        assert_eq!(health.stretch(second), second * 8);
        for _ in 0..20 {
            health.improve();
        }
        assert_eq!(health.stretch(second), second);
    }
}
