//! Statistics for the comparison benchmark: per-round ratios, their medians and quartiles.

use crate::table::short;

/// The median and the lower and upper quartiles of a sample.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Quartiles {
    pub(crate) low: f64,
    pub(crate) median: f64,
    pub(crate) high: f64,
}

impl Quartiles {
    /// Computes the quartiles with linear interpolation. Returns `None` for an empty sample.
    pub(crate) fn of(mut figures: Vec<f64>) -> Option<Self> {
        figures.sort_by(f64::total_cmp);
        let last = figures.len().checked_sub(1)?;
        let at = |quarters: usize| {
            let (place, rest) = (quarters * last / 4, (quarters * last % 4) as f64 / 4.0);
            let next = figures[(place + 1).min(last)];
            figures[place] + (next - figures[place]) * rest
        };
        Some(Self { low: at(1), median: at(2), high: at(3) })
    }

    /// Computes the quartiles of the per-round ratios of `figures` to `to`.
    pub(crate) fn of_ratios(figures: &[f64], to: &[f64]) -> Option<Self> {
        Self::of(figures.iter().zip(to).map(|(figure, to)| figure / to).collect())
    }

    /// Formats the median and the quartiles.
    pub(crate) fn text(self) -> String {
        format!("{} [{} .. {}]", two(self.median), two(self.low), two(self.high))
    }
}

fn two(value: f64) -> String {
    if value < 10.0 { format!("{value:.2}") } else { short(value) }
}

/// Returns the order in which the compared setups (runners) run in a round. Over all rounds, each
/// runner takes every position equally often, and does not always follow the same runner.
pub(crate) fn order(runners: usize, round: usize) -> impl Iterator<Item = usize> {
    // Reverse the order in every second cycle.
    let back = round / runners % 2 == 1;
    (0..runners).map(move |turn| {
        let turn = if back { runners - 1 - turn } else { turn };
        (turn + round) % runners
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn quartiles_are_interpolated_from_unsorted_input() {
        let of = |figures: &[f64]| Quartiles::of(figures.to_vec());
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[3.0]), Some(Quartiles { low: 3.0, median: 3.0, high: 3.0 }));
        assert_eq!(of(&[2.0, 1.0]), Some(Quartiles { low: 1.25, median: 1.5, high: 1.75 }));
        let five = Some(Quartiles { low: 2.0, median: 3.0, high: 4.0 });
        assert_eq!(of(&[5.0, 1.0, 4.0, 2.0, 3.0]), five);
        let four = Some(Quartiles { low: 1.75, median: 2.5, high: 3.25 });
        assert_eq!(of(&[4.0, 3.0, 2.0, 1.0]), four);
    }

    #[test]
    fn slow_round_does_not_change_the_ratio() {
        let bare = [1.0, 1.0, 10.0, 1.0];
        let overlay = [2.0, 2.0, 20.0, 2.0];
        let ratio = Quartiles::of_ratios(&overlay, &bare);
        assert_eq!(ratio, Some(Quartiles { low: 2.0, median: 2.0, high: 2.0 }));
    }

    #[test]
    fn ratio_is_formatted_with_its_quartiles() {
        let ratio = Quartiles { low: 1.944, median: 1.98, high: 2.0 };
        assert_eq!(ratio.text(), "1.98 [1.94 .. 2.00]");
    }

    #[test]
    fn each_runner_takes_each_position_equally_often() {
        for runners in 1..7 {
            let mut places = vec![vec![0; runners]; runners];
            for round in 0..2 * runners {
                let order: Vec<_> = order(runners, round).collect();
                assert_eq!(order.iter().collect::<BTreeSet<_>>().len(), runners, "{order:?}");
                order.iter().enumerate().for_each(|(place, runner)| places[*runner][place] += 1);
            }
            assert!(places.iter().flatten().all(|times| *times == 2), "{places:?}");
        }
    }

    #[test]
    fn predecessor_varies_between_rounds() {
        let behind = |round| {
            let order: Vec<_> = order(4, round).collect();
            order.windows(2).find(|pair| pair[1] == 2).map(|pair| pair[0])
        };
        let seen: BTreeSet<_> = (0..8).filter_map(behind).collect();
        assert_eq!(seen, BTreeSet::from([1, 3]));
    }
}
