//! Connections to a backend on another host continue while the agents change.

use std::net::TcpStream;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use weft_tests::testbed::{PATIENCE, Release, Testbed, reporter, weft_binary};

use super::fixture::{DUAL_STACK, Fixture, sh};

/// Uses one connection and opens new ones, until the sender is dropped.
fn keep_busy(fixture: &Fixture, stream: TcpStream) -> (mpsc::Sender<()>, JoinHandle<()>) {
    let (sender, stop) = mpsc::channel();
    let namespace = fixture.client.sandbox.namespace().try_clone().expect("a namespace");
    let service = stream.peer_addr().expect("a connection");
    let work = thread::spawn(move || {
        while stop.recv_timeout(Duration::from_millis(2)) == Err(mpsc::RecvTimeoutError::Timeout) {
            reporter::assert_echoes(&stream, 100);
            reporter::tcp(&namespace, service, PATIENCE).expect("a new connection");
        }
    });
    (sender, work)
}

fn translates_with_nftables(fixture: &Fixture) -> bool {
    let rules = sh(&fixture.client.sandbox, "nft list ruleset");
    rules.contains("dnat ip to") || rules.contains("dnat to")
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_continue_while_agents_are_killed_and_stopped() {
        let mut fixture = Fixture::new().await;
        let _backend = fixture.backend(1, "far");
        let service = fixture.service()[0];
        fixture.client.reaches(service, &["far"]).await;
        let idle = fixture.client.connect(0, service);
        let (stop, work) = keep_busy(&fixture, fixture.client.connect(0, service));
        for is_killed in [true, false, true] {
            let host = &mut fixture.testbed.hosts[0];
            if is_killed {
                host.kill();
            } else {
                host.stop();
            }
            // ARP for the virtual IP needs no agent either.
            sh(&fixture.client.sandbox, "ip neigh flush all");
            fixture.client.reaches(service, &["far"]).await;
            host.start(&[]);
            host.answers().await;
            fixture.testbed.settled().await;
        }
        drop(stop);
        work.join().expect("no connection failed");
        reporter::assert_echoes(&idle, 100);
        let _second = fixture.backend(0, "near");
        fixture.client.reaches(service, &["near", "far"]).await;
        assert!(!sh(&fixture.client.sandbox, "nft list ruleset").contains("weft-services"));
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_through_nftables_continue_after_an_upgrade_from_0_2_0() {
        let mut testbed = Testbed::cluster(2).await;
        testbed.upgrade_to(&Release::V0_2_0.binary()).await;
        let mut fixture = Fixture::on(testbed, DUAL_STACK).await;
        let _backend = fixture.backend(1, "far");
        let service = fixture.service()[0];
        fixture.client.reaches(service, &["far"]).await;
        assert!(translates_with_nftables(&fixture));
        let idle = fixture.client.connect(0, service);
        let (stop, work) = keep_busy(&fixture, fixture.client.connect(0, service));
        fixture.testbed.upgrade_to(&weft_binary()).await;
        let _second = fixture.backend(0, "near");
        fixture.client.reaches(service, &["near", "far"]).await;
        assert!(!translates_with_nftables(&fixture));
        drop(stop);
        work.join().expect("no connection failed");
        reporter::assert_echoes(&idle, 100);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn services_work_after_the_documented_rollback_to_0_2_0_and_an_upgrade() {
        let mut fixture = Fixture::new().await;
        let _backend = fixture.backend(1, "far");
        let service = fixture.service()[0];
        fixture.client.reaches(service, &["far"]).await;
        fixture.testbed.upgrade_to(&Release::V0_2_0.binary()).await;
        let changelog = include_str!("../../../../CHANGELOG.md");
        let step = changelog.lines().find(|line| line.contains("prio 7920")).expect("the step");
        for host in &fixture.testbed.hosts {
            let run_dir = host.run_dir();
            host.run(
                "bash",
                &["-c", &step.replace("/run/weft", run_dir.to_str().expect("a path"))],
            );
        }
        let _second = fixture.backend(0, "near");
        fixture.client.reaches(service, &["near", "far"]).await;
        fixture.testbed.upgrade_to(&weft_binary()).await;
        fixture.client.reaches(service, &["near", "far"]).await;
    }
}
