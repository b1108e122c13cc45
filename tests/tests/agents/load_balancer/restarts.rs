//! Connections to a backend continue while the agents change.

use std::net::TcpStream;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use weft_tests::testbed::{PATIENCE, reporter};

use super::fixture::{Fixture, sh};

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
