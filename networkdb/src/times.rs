//! A fixed-size histogram of durations.

use std::time::Duration;

/// A histogram of durations since startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DurationHistogram {
    bounds: &'static [Duration],
    /// The non-cumulative count for each bucket.
    within: Vec<u64>,
    count: u64,
    sum: Duration,
}

impl DurationHistogram {
    /// Creates an empty histogram. `bounds` must be ascending.
    pub(crate) fn new(bounds: &'static [Duration]) -> Self {
        Self { bounds, within: vec![0; bounds.len()], count: 0, sum: Duration::ZERO }
    }

    pub(crate) fn note(&mut self, took: Duration) {
        self.count += 1;
        self.sum = self.sum.saturating_add(took);
        if let Some(at) = self.bounds.iter().position(|bound| took <= *bound) {
            self.within[at] += 1;
        }
    }

    /// Returns each bucket's upper bound with its cumulative count.
    pub fn up_to(&self) -> impl Iterator<Item = (Duration, u64)> {
        let mut sum = 0;
        self.bounds.iter().zip(&self.within).map(move |(bound, count)| {
            sum += count;
            (*bound, sum)
        })
    }

    /// Returns the number of samples.
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the sum of all samples.
    pub const fn sum(&self) -> Duration {
        self.sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_above_the_last_bucket_are_counted() {
        const MS: Duration = Duration::from_millis(1);
        const BOUNDS: &[Duration] = &[MS, Duration::from_millis(10)];
        let mut times = DurationHistogram::new(BOUNDS);
        [MS, MS * 2, MS * 10, MS * 100].into_iter().for_each(|took| times.note(took));
        assert_eq!(times.up_to().collect::<Vec<_>>(), [(MS, 1), (MS * 10, 3)]);
        assert_eq!((times.count(), times.sum()), (4, MS * 113));
    }
}
