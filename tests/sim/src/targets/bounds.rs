//! The limits of cluster size. Thousands of running nodes do not fit in one process, so only a few
//! run. Each running node stores all members, and sends them to a joining node.

use super::tally::{Finding, Tally};
use super::world::seconds;
use crate::cluster::Cluster;

const RUNNING: usize = 3;
/// Each trial's label, its number of members, and the member limit that replaces the default.
const TRIALS: [(&str, usize, Option<usize>); 5] = [
    ("one joins 4,095 members", 4_095, None),
    ("one joins 4,096 members", 4_096, None),
    ("one joins 5,000 members, their bound raised", 5_000, Some(60_000)),
    ("one joins 20,000 members, their bound raised", 20_000, Some(60_000)),
    ("one joins 30,000 members, their bound raised", 30_000, Some(60_000)),
];

/// Returns the number of peers that a joining node knows after two seconds.
fn join(seed: u64, members: usize, bound: Option<usize>) -> usize {
    let mut cluster = Cluster::new(seed);
    if let Some(bound) = bound {
        (cluster.limits.members, cluster.limits.sync.owners) = (bound, bound);
    }
    let mut cluster = Cluster::restored_in_part(cluster, members, RUNNING);
    let joiner = cluster.add();
    cluster.join(joiner, &[0]);
    cluster.run(seconds(2));
    cluster.db(joiner).members().count() - 1
}

pub(super) fn run(seed: u64) -> Tally {
    let mut tally = Tally::default();
    for (what, members, bound) in TRIALS {
        tally.count(what, join(seed, members, bound) as u64);
    }
    tally.count("seeds", 1);
    tally
}

pub(super) fn judge(tally: &Tally) -> Vec<Finding> {
    let known = |what| tally.total(what) / tally.total("seeds").max(1);
    TRIALS.map(|(what, ..)| Finding::told(what, "", format!("it knows {}", known(what)))).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_succeeds_up_to_the_member_limit() {
        assert_eq!([4_095, 4_096].map(|members| join(1, members, None)), [4_095, 0]);
    }
}
