//! Host changes under traffic: a seeded sequence of changes to three hosts that have Docker, CNI
//! and `weft attach` endpoints. After each step, every allowed flow has recovered, flows that the
//! step does not concern have lost nothing, no forbidden datagram has arrived, and `weft trace`
//! agrees with a real client. A published port and an exposed network have recovered too.
//! Every network has a policy.
//!
//! `WEFT_SEEDS=A..B` selects the seeds. Each seed has its own cluster, so it can be repeated alone.
//! `WEFT_STEPS` replaces the steps, in the JSON form that a failure prints, to narrow it down.

mod access;
mod cluster;
mod endpoints;
mod plan;
mod steps;
mod trace;
mod traffic;

use std::time::Instant;

use cluster::{Cluster, HOSTS};
use endpoints::{BLUE, Frontend};

fn steps_of(seed: u64) -> Vec<plan::Step> {
    let Ok(text) = std::env::var("WEFT_STEPS") else { return plan::generate(seed) };
    serde_json::from_str(&text).expect("WEFT_STEPS is a JSON list of steps")
}

#[tokio::main(flavor = "current_thread")]
async fn run(seed: u64, steps: &[plan::Step]) {
    let start = Instant::now();
    let mut cluster = Cluster::create().await;
    let backend = cluster.publish();
    cluster.expose().await;
    cluster.access_recovers(&backend).await;
    let mut since = cluster.traffic.recovers().await;
    for &step in steps {
        eprintln!("seed {seed}, {} s: {step:?}", start.elapsed().as_secs());
        cluster.apply(step).await;
        cluster.converges().await;
        let recovered = cluster.traffic.recovers().await;
        cluster.traffic.lost_nothing(since..recovered, |flow| !step.may_interrupt(flow)).await;
        since = recovered;
        cluster.access_recovers(&backend).await;
        cluster.traces_agree().await;
    }
    // Existing flows work without an agent, so they do not test the control plane. Add new
    // endpoints to test it.
    for host in 0..HOSTS {
        cluster.add_endpoint(host, BLUE, Frontend::Attach).await;
    }
    cluster.traffic.recovers().await;
    eprintln!("seed {seed}, {} s: passed", start.elapsed().as_secs());
}

#[test]
fn allowed_flows_recover_from_host_changes_and_no_forbidden_datagram_arrives() {
    crate::seeds::run_all(0..1, steps_of, run);
}
