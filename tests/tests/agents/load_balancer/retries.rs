//! A connection that one backend refuses reaches another.

use std::io::ErrorKind;
use std::net::SocketAddr;

use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{PATIENCE, eventually};

use super::fixture::{Fixture, weft};

/// The health check uses another port, so a backend that closes this port stays in its service.
const UNCHECKED: u16 = 81;

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_refused_only_if_all_backends_refuse_it() {
    let fixture = Fixture::new().await;
    let backends = [(0, "near"), (1, "far"), (1, "open")].map(|(at, id)| fixture.backend(at, id));
    let client = fixture.client.sandbox.namespace();
    for service in fixture.service() {
        fixture.client.reaches(service, &["near", "far", "open"]).await;
        let to = SocketAddr::new(service.ip(), UNCHECKED);
        let server = Reporter::start(backends[2].sandbox.namespace(), "open", UNCHECKED);
        reporter::reaches(client, to).await;
        std::thread::scope(|scope| {
            for _ in 0..20 {
                scope.spawn(|| reporter::tcp(client, to, PATIENCE).expect("a response"));
            }
        });
        drop(server);
        let error = reporter::tcp(client, to, PATIENCE).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn forwarded_connections_avoid_a_backend_that_has_just_closed_its_listener() {
        let mut fixture = Fixture::new().await;
        fixture.testbed.add_host().await;
        let (mut closing, _open) = (fixture.backend(1, "closing"), fixture.backend(1, "open"));
        let (node, outside) = (&fixture.testbed.hosts[0], &fixture.testbed.hosts[2].namespace);
        let mut paths: Vec<_> =
            fixture.service().into_iter().map(|to| (&node.namespace, to)).collect();
        paths.extend(node.addresses().into_iter().map(|ip| (outside, SocketAddr::new(ip, 8080))));
        weft(&fixture.testbed, "service create web --network blue --port 80 -p 8080:80 -p 8081:81");
        weft(&fixture.testbed, "expose blue");
        for &(from, to) in &paths {
            for name in ["closing", "open"] {
                let responds =
                    async || (reporter::reaches(from, to).await.server == name).then_some(());
                eventually(&format!("{name} responds at {to}"), responds).await;
            }
        }
        let closed = reporter::tcp(outside, (node.address(), 8081).into(), PATIENCE);
        assert_eq!(closed.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        node.run("sh", &["-c", r#"echo "flush ruleset; $(nft list ruleset)" | nft --check -f -"#]);
        closing.server = None;
        std::thread::scope(|scope| {
            for &(from, to) in paths.iter().cycle().take(40) {
                scope.spawn(move || reporter::tcp(from, to, PATIENCE).expect("a response"));
            }
        });
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_published_port_waits_for_the_replacement_of_its_last_backend() {
        let mut fixture = Fixture::new().await;
        fixture.testbed.add_host().await;
        let (mut old, mut new) = (fixture.backend(0, "old"), fixture.backend(0, "new"));
        new.server = None;
        fixture.client.reaches(fixture.service()[0], &["old"]).await;
        weft(&fixture.testbed, "service create web --network blue --port 80 -p 8080:80");
        let (node, outside) = (&fixture.testbed.hosts[0], &fixture.testbed.hosts[2].namespace);
        let to = SocketAddr::new(node.address(), 8080);
        reporter::reaches(outside, to).await;
        old.server = None;
        let has_left = async || {
            let rules = node.nft("list table ip weft-access").stdout;
            (!rules.contains("chain to-8080-tcp")).then_some(())
        };
        eventually("the port has no backend", has_left).await;
        std::thread::scope(|scope| {
            let request = scope.spawn(|| reporter::tcp(outside, to, PATIENCE));
            let _server = Reporter::start(new.sandbox.namespace(), "new", 80);
            assert_eq!(request.join().expect("a client").expect("a response").server, "new");
        });
        let is_refused = async || {
            let error = reporter::tcp(outside, to, PATIENCE).err();
            error.filter(|error| error.kind() == ErrorKind::ConnectionRefused)
        };
        eventually("the port refuses connections without a replacement", is_refused).await;
    }
}
