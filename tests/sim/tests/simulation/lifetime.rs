//! Clusters that outlive many stacks (ADR 74). `.ci/long deep` runs 100,000 of them.

use weft_sim::nodes::schedule::{Knobs, run};

#[test]
fn records_stay_flat_and_absent_nodes_bring_nothing_back() {
    let report = run(0, &Knobs { networks: 600, ..Knobs::default() });
    let tally = report.unwrap_or_else(|failure| panic!("{failure}")).tally;
    assert!(tally.replacements >= 2 && tally.records_max > 0, "{tally:?}");
}
