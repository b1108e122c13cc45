//! Clusters of permanent and disposable nodes (ADR 76).

use weft_tests::testbed::{Clock, Cut, Testbed};

use super::fixture::{node_id, start, succeeds, weft};

/// Adds a disposable node.
async fn launch(testbed: &mut Testbed, forget_after_seconds: u32, clock: Option<&Clock>) -> usize {
    let host = testbed.add_host().await;
    let config = testbed.config();
    std::fs::write(&config, format!("forget_after_seconds = {forget_after_seconds}\n"))
        .expect("a file");
    if let Some(clock) = clock {
        testbed.hosts[host].set_clock(clock);
    }
    start(&mut testbed.hosts[host], &["--config", &config]).await;
    testbed.join(host).await;
    host
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn three_permanent_nodes_remove_four_disposable_nodes_that_fail_together() {
        let mut testbed = Testbed::cluster(3).await;
        weft(&testbed.hosts[0], "network create blue").done();
        let mut dead = Vec::new();
        for _ in 0..4 {
            let host = launch(&mut testbed, 10, None).await;
            succeeds(&testbed.hosts[host], "endpoint create blue").await;
            dead.push(node_id(&testbed.hosts[host]).await);
        }
        testbed.settled().await;
        for host in &mut testbed.hosts[3..] {
            host.kill();
        }
        let new = launch(&mut testbed, 10, None).await;
        for node in dead {
            testbed.hosts[0].reports_removal(node, "forget_after_seconds").await;
        }
        testbed.has_voters(3).await;
        testbed.has_all_capacity().await;
        weft(&testbed.hosts[new], "endpoint create blue").done();
        weft(&testbed.hosts[new], "network create red").done();
        succeeds(&testbed.hosts[0], "doctor").await;
    }
}

mod tier_long {
    use super::*;

    /// To an agent, a suspension is an advance of the wall clock without the monotonic clock.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_suspension_pauses_allocations_until_the_voters_reply() {
        let mut testbed = Testbed::cluster(3).await;
        weft(&testbed.hosts[0], "network create blue").done();
        let clock = Clock::make(&testbed.path("clock"));
        let host = launch(&mut testbed, 3600, Some(&clock)).await;
        testbed.has_voters(3).await;
        succeeds(&testbed.hosts[host], "endpoint create blue").await;
        testbed.cut(&[Cut::Both(host)]);
        weft(&testbed.hosts[host], "endpoint create blue").done();
        clock.set(7200);
        weft(&testbed.hosts[host], "endpoint create blue").refuses(&["allocations are paused"]);
        testbed.cut(&[]);
        succeeds(&testbed.hosts[host], "endpoint create blue").await;
    }
}
