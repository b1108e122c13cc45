//! Every kind of packet reaches a backend and returns, on every path.

use std::io::ErrorKind;
use std::net::SocketAddr;

use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{PATIENCE, Testbed, Underlay, eventually};

use super::fixture::{Container, DUAL_STACK, Fixture, PORT, sh, weft};

/// Larger than the MTU, so that request and reply are fragmented.
const FRAGMENTED: usize = 5000;

/// Checks TCP, UDP, fragments, pings and ICMP errors. Servers must see the address `seen`.
async fn carries_everything(client: &Container, to: SocketAddr, seen: std::net::IpAddr) {
    let namespace = client.sandbox.namespace();
    for _ in 0..12 {
        let stream = reporter::open(namespace, 0, to, PATIENCE).expect("a connection");
        assert_eq!(reporter::report_of(&stream).expect("a report").client, seen);
        reporter::assert_echoes(&stream, 30_000);
        let socket = reporter::udp_socket(namespace, to);
        for bytes in [64, FRAGMENTED] {
            assert_eq!(reporter::udp(&socket, bytes, PATIENCE).expect("a reply").client, seen);
        }
        let closed = SocketAddr::new(to.ip(), PORT + 1);
        let refused = reporter::udp(&reporter::udp_socket(namespace, closed), 64, PATIENCE);
        assert_eq!(refused.map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));
        let refused = reporter::tcp(namespace, closed, PATIENCE);
        assert_eq!(refused.map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));
    }
    client.sandbox.reaches(&[to.ip()]).await;
}

/// Turns off the rate limit of ICMP errors, of which the tests cause many.
fn without_icmp_limit(container: Container) -> Container {
    sh(&container.sandbox, "sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratelimit=0");
    container
}

async fn balances_local_and_remote_backends(testbed: Testbed, options: &str) {
    let fixture = Fixture::on(testbed, options).await;
    let _backends =
        [(0, "near"), (1, "far")].map(|(host, id)| without_icmp_limit(fixture.backend(host, id)));
    for service in fixture.service() {
        fixture.client.reaches(service, &["near", "far"]).await;
        carries_everything(&fixture.client, service, fixture.client.address_like(service)).await;
    }
    let rules = sh(&fixture.client.sandbox, "nft list ruleset");
    assert!(!rules.contains("weft-services"), "the client has rules for services: {rules}");
}

#[tokio::test(flavor = "multi_thread")]
async fn services_work_on_the_fast_path() {
    balances_local_and_remote_backends(Testbed::cluster(2).await, DUAL_STACK).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn services_work_on_the_bridge_path_of_a_multicast_network() {
    let testbed = Testbed::configured(2, "shortcut = false").await;
    balances_local_and_remote_backends(testbed, &format!("{DUAL_STACK} --multicast")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_reaches_itself_through_its_service() {
    let fixture = Fixture::new().await;
    let backend = without_icmp_limit(fixture.backend(0, "own"));
    for service in fixture.service() {
        backend.reaches(service, &["own"]).await;
        carries_everything(&backend, service, service.ip()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_without_backends_is_unreachable_until_one_returns() {
    let fixture = Fixture::new().await;
    let mut backend = fixture.backend(1, "far");
    let (services, namespace) = (fixture.service(), fixture.client.sandbox.namespace());
    for service in &services {
        fixture.client.reaches(*service, &["far"]).await;
    }
    backend.server = None;
    for service in &services {
        eventually("the service is unreachable", async || {
            let error = reporter::tcp(namespace, *service, ATTEMPT * 2).err()?;
            (error.kind() == ErrorKind::HostUnreachable).then_some(())
        })
        .await;
    }
    backend.server = Some(Reporter::start(backend.sandbox.namespace(), "far", PORT));
    for service in services {
        fixture.client.reaches(service, &["far"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_that_gets_a_removed_services_address_is_reached() {
    let fixture = Fixture::new().await;
    let _backend = fixture.backend(1, "far");
    let service = fixture.service()[0];
    fixture.client.reaches(service, &["far"]).await;
    weft(&fixture.testbed, "service rm web --network blue");
    let (sandbox, address) = (fixture.testbed.sandbox("next"), service.ip().to_string());
    eventually("the address is free", async || {
        let attach = ["attach", "blue", "--netns", sandbox.text(), "--ip", &address];
        (fixture.testbed.hosts[0].weft(&attach).code == 0).then_some(())
    })
    .await;
    let _server = Reporter::start(sandbox.namespace(), "next", PORT);
    // First with the service's MAC in the client's neighbour cache, which cannot expire here.
    let pin = format!("ip neigh replace {address} dev eth0 lladdr 02:77:65:66:74:04 nud permanent");
    for script in [pin, format!("ip neigh del {address} dev eth0")] {
        sh(&fixture.client.sandbox, &script);
        fixture.client.reaches(service, &["next"]).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn services_work_in_an_internal_network_over_ipv6() {
        let testbed = Testbed::cluster_on(Underlay::V6, 2).await;
        balances_local_and_remote_backends(testbed, &format!("{DUAL_STACK} --internal")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn clients_and_backends_can_be_in_different_subnets() {
        let subnets = "--subnet 10.83.0.0/24 --subnet 10.83.1.0/24";
        let fixture = Fixture::on(Testbed::cluster(2).await, subnets).await;
        let attach = |host: usize, name: &str, address: &str| {
            let sandbox = fixture.testbed.sandbox(name);
            let attach =
                ["attach", "blue", "--netns", sandbox.text(), "--name", name, "--ip", address];
            fixture.testbed.hosts[host].weft(&attach).done();
            let server = Some(Reporter::start(sandbox.namespace(), name, PORT));
            without_icmp_limit(Container {
                server,
                addresses: vec![address.parse().unwrap()],
                sandbox,
            })
        };
        let all = [attach(0, "a", "10.83.0.50"), attach(0, "b", "10.83.1.50")];
        let _remote = [attach(1, "c", "10.83.0.60"), attach(1, "d", "10.83.1.60")];
        for (number, name) in ["a", "b", "c", "d"].into_iter().enumerate() {
            let service = SocketAddr::from(([10, 83, 0, 100 + number as u8], PORT));
            weft(
                &fixture.testbed,
                &format!("service create {name} --network blue --ip {}", service.ip()),
            );
            for (client, own) in all.iter().zip(["a", "b"]) {
                client.reaches(service, &[name]).await;
                let seen = if own == name { service.ip() } else { client.addresses[0] };
                carries_everything(client, service, seen).await;
            }
        }
    }
}
