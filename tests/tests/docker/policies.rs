//! Generated policies on generated topologies; see [`weft_tests::policy_suite`].
//! `WEFT_SEEDS=A..B` selects the seeds.

mod coverage;
mod topology;

use weft_tests::policy_suite::{Report, Suite};

use topology::{NODES, Topology};

/// Consecutive seeds share a topology, because Docker containers are expensive to start.
const SEEDS_PER_TOPOLOGY: u64 = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn clients_answers_and_the_model_agree_on_every_path() {
    let start = std::time::Instant::now();
    let (docker, report) = (topology::cluster().await, Report::default());
    let mut seeds: Vec<u64> = crate::seeds::selected(5..6).collect();
    // The engines form a Swarm once, after the topologies that need none.
    seeds.sort_by_key(|seed| topology::has_swarm(seed / SEEDS_PER_TOPOLOGY));
    let mut previous: Option<Topology<'_>> = None;
    for seeds in seeds.chunk_by(|a, b| a / SEEDS_PER_TOPOLOGY == b / SEEDS_PER_TOPOLOGY) {
        if let Some(topology) = previous.take() {
            topology.remove().await;
        }
        let topology = previous.insert(Topology::draw(&docker, seeds[0] / SEEDS_PER_TOPOLOGY));
        let (nodes, scene) = (&docker.testbed.hosts[..NODES], topology.create().await);
        let suite = Suite::start(nodes, scene, coverage::must_work).await;
        for &seed in seeds {
            eprintln!("seed {seed} starts after {:.0?}", start.elapsed());
            suite.run(seed, &report).await;
        }
        coverage::check(&suite.kinds(), &topology.kinds());
        suite.stop().await;
    }
    report.finish();
}
