//! How per-node traffic grows with the size of the cluster.

use std::time::Duration;

use weft_networkdb::Output;

use super::tally::{Finding, Tally, short};
use super::world::{Observations, all_alive, attach, every, millis, seconds};
use crate::cluster::Cluster;

/// Number of measured writes.
const WRITES: usize = 5;

/// Bytes that each host has sent so far.
fn sent(cluster: &Cluster) -> Vec<u64> {
    let bytes = |host| {
        let counters = cluster.db(host).counters();
        counters.datagram_bytes_out + counters.frame_bytes_out
    };
    cluster.running().map(bytes).collect()
}

/// Records the mean and the maximum of the bytes that hosts sent since `before`.
fn note(tally: &mut Tally, of: [&'static str; 2], cluster: &Cluster, before: &[u64]) {
    let since: Vec<u64> = sent(cluster).iter().zip(before).map(|(now, then)| now - then).collect();
    tally.count(of[0], since.iter().sum::<u64>() / since.len() as u64);
    tally.count(of[1], since.iter().max().copied().unwrap_or_default());
}

/// Starts all hosts at once from disks that list all members. Then one more host joins, all hosts
/// attach to one network, and some hosts write entries to that network.
pub(super) fn run<const NODES: usize>(seed: u64) -> Tally {
    let mut tally = Tally::default();
    let mut cluster = Cluster::restored(seed, NODES);
    let took = every(&mut cluster, millis(10), seconds(300), "all know all", all_alive);
    tally.time("start", took);
    cluster.run(seconds(1));
    note(&mut tally, ["start mean", "start most"], &cluster, &vec![0; NODES]);

    let before = sent(&cluster);
    cluster.run(seconds(5));
    note(&mut tally, ["rest mean", "rest most"], &cluster, &before);

    let before = sent(&cluster);
    let joiner = cluster.add();
    cluster.join(joiner, &[NODES / 2]);
    let took = every(&mut cluster, millis(1), seconds(60), "it is ready", |c| {
        c.outputs(joiner).iter().any(|(_, output)| *output == Output::Ready) && all_alive(c)
    });
    tally.time("join", took);
    note(&mut tally, ["join mean", "join most"], &cluster, &before);
    tally.count("join datagrams", cluster.db(joiner).counters().datagrams_in);

    let before = sent(&cluster);
    let begin = cluster.elapsed();
    attach(&mut cluster, 0..NODES);
    tally.time("attach", cluster.elapsed() - begin);
    cluster.run(seconds(1));
    note(&mut tally, ["attach mean", "attach most"], &cluster, &before);

    let mut observations = Observations::default();
    for number in 0..WRITES {
        observations.write(&mut cluster, number * NODES / WRITES, &format!("key-{number}"));
        cluster.run(millis(500));
        observations.look(&mut cluster, 0..NODES);
    }
    observations.note(&mut tally, "write", NODES);
    tally.count("nodes", NODES as u64);
    tally
}

pub(super) fn judge(tally: &Tally) -> Vec<Finding> {
    let nodes = tally.total("nodes");
    let kilobytes = |of: &str| short(tally.total(of) as f64 / 1_000.0);
    let sent =
        |mean: &str, most: &str| format!("{} KB, at most {}", kilobytes(mean), kilobytes(most));
    let took = |of: &str| short(tally.spread(of).max.as_secs_f64() * 1_000.0);
    let told = |what: &str, measured: String| {
        Finding::told(&format!("{nodes} nodes: {what}"), "", measured)
    };
    let lost = tally.total("entries that did not reach all");
    vec![
        told("all start at once, until all hold all alive", format!("{} ms", took("start"))),
        told("  sent by each until a second later", sent("start mean", "start most")),
        told("  sent by each in the 5 s after that", sent("rest mean", "rest most")),
        told("one joins, until it is ready and all know it", format!("{} ms", took("join"))),
        told("  sent by each meanwhile", sent("join mean", "join most")),
        told("  datagrams to the joiner", tally.total("join datagrams").to_string()),
        told("all attach at once, until all know it", format!("{} ms", took("attach"))),
        told("  sent by each until a second later", sent("attach mean", "attach most")),
        Finding::judged(
            &format!("{nodes} nodes: a write, on the last node"),
            "<= 100 ms",
            "",
            tally.spread("write").to_string(),
            lost == 0 && tally.spread("write").max <= Duration::from_millis(100),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_start_spreads_traffic_evenly() {
        let tally = run::<60>(1);
        let (mean, most) = (tally.total("start mean"), tally.total("start most"));
        assert!(most < mean * 3, "{most} bytes by one, {mean} by each in the mean");
        assert_eq!(tally.total("entries that did not reach all"), 0);
    }
}
