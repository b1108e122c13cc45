//! The first segment for a connection whose backend is gone gets a reset, on every route and with
//! any number of remaining replicas.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream};

use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{Cut, PATIENCE, eventually, eventually_within};

use crate::access::fixture::sh;
use crate::service_routes::{Balancer, Client, Fixture};

const HOSTS: [usize; 5] = [1, 2, 1, 2, 1];
const STICKY: Balancer = Balancer::Ebpf("--sticky");

struct Connection {
    route: usize,
    backend: usize,
    stream: TcpStream,
}

/// Opens two connections to each backend on each route. A sticky port leads to only one backend.
async fn connect(fixture: &Fixture, balancer: Balancer) -> Vec<Connection> {
    let mut all = Vec::new();
    for (index, route) in fixture.routes.iter().enumerate() {
        let is_sticky = balancer == STICKY && route.client == Client::Outside;
        let count = 2 * if is_sticky { 1 } else { fixture.backends.len() };
        let mut own: Vec<Connection> = Vec::new();
        eventually(&format!("{} leads to all backends", route.to), async || {
            for _ in 0..20 {
                let stream = reporter::open(&route.from, 0, route.to, ATTEMPT).ok()?;
                let backend = reporter::report_of(&stream).ok()?.server.parse().ok()?;
                if own.iter().filter(|it| it.backend == backend).count() < 2 {
                    own.push(Connection { route: index, backend, stream });
                }
            }
            (own.len() >= count).then_some(())
        })
        .await;
        all.append(&mut own);
    }
    all
}

#[track_caller]
fn assert_reset(fixture: &Fixture, Connection { route, backend, stream }: &Connection) {
    let mut stream = stream;
    let outcome = stream.write(b"request").and_then(|_| stream.read(&mut [0]));
    let route = &fixture.routes[*route];
    let what = format!("{:?} to {}, backend {backend}", route.client, route.to);
    assert_eq!(outcome.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset), "{what}");
}

/// Whether the first host's conntrack or NAT rules still have one of these addresses.
fn is_forwarding_to(fixture: &Fixture, addresses: &[IpAddr]) -> bool {
    let script = "cat /proc/net/nf_conntrack; nft list ruleset | grep 'dnat.*map' || true";
    let text = sh(&fixture.testbed.hosts[0].namespace, script);
    let mut listed = text.split([' ', '=', ',']).filter_map(|word| word.parse().ok());
    listed.any(|ip| addresses.contains(&ip))
}

/// Checks that these backends' connections are reset, and that all others are open.
async fn assert_gone(fixture: &Fixture, connections: &mut Vec<Connection>, gone: &[usize]) {
    let mut broken: Vec<_> = connections.extract_if(.., |it| gone.contains(&it.backend)).collect();
    // One connection of each pair retransmits until the container's load balancer is up to date.
    let mut seen = Vec::new();
    let is_probe = |it: &mut Connection| {
        let is_first = !seen.contains(&(it.route, it.backend));
        seen.push((it.route, it.backend));
        is_first && fixture.routes[it.route].client == Client::Container
    };
    broken.extract_if(.., is_probe).for_each(|probe| assert_reset(fixture, &probe));
    let addresses = gone.iter().flat_map(|it| &fixture.backends[*it].addresses);
    let addresses: Vec<IpAddr> = addresses.copied().collect();
    let is_done = async || (!is_forwarding_to(fixture, &addresses)).then_some(());
    eventually("the host has ended the connections", is_done).await;
    for connection in &broken {
        // The client's firewall drops the retransmissions, so the first segment must get the reset.
        let port = connection.stream.local_addr().expect("an address").port();
        let rule = format!("tcp sport {port} numgen inc mod 1000000 != 0 drop");
        let chain = format!("chain once {{ type filter hook output priority -400; {rule}; }}");
        sh(&fixture.routes[connection.route].from, &format!("nft 'table inet t {{ {chain}; }}'"));
        assert_reset(fixture, connection);
    }
    for open in connections {
        reporter::assert_echoes(&open.stream, 100);
    }
}

async fn remove_each_backend(balancer: Balancer) {
    let fixture = Fixture::new(balancer, &HOSTS).await;
    let mut connections = connect(&fixture, balancer).await;
    for index in 0..HOSTS.len() {
        fixture.remove(index);
        assert_gone(&fixture, &mut connections, &[index]).await;
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_of_five_exited_backends_has_its_connections_reset() {
        remove_each_backend(Balancer::Ebpf("")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_of_five_exited_backends_has_its_connections_reset_without_ebpf() {
        remove_each_backend(Balancer::Nftables).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_sticky_port_resets_the_connections_of_an_exited_backend() {
        remove_each_backend(STICKY).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_draining_backend_keeps_its_connections_across_a_restart_without_ebpf() {
        let mut fixture = Fixture::new(Balancer::Nftables, &[1, 2]).await;
        let mut connections = connect(&fixture, Balancer::Nftables).await;
        fixture.backends[0].server = None;
        let draining = format!(" {}", fixture.backends[0].addresses[0]);
        let rules = || sh(&fixture.routes[0].from, "nft list table ip weft-services");
        eventually("the backend drains", async || (!rules().contains(&draining)).then_some(()))
            .await;
        fixture.testbed.hosts[0].kill();
        fixture.testbed.hosts[0].start(&[]);
        fixture.testbed.settled().await;
        // An attach returns only once the new resolver process has started.
        let _attached = fixture.testbed.attach(0, "blue", "late").await;
        assert_gone(&fixture, &mut connections, &[]).await;
        fixture.remove(0);
        assert_gone(&fixture, &mut connections, &[0]).await;
    }

    /// A label's port closes at about the time when its last container exits.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_is_reset_if_its_backend_exits_after_the_last_port_has_closed() {
        let fixture = Fixture::new(Balancer::Ebpf(""), &[1]).await;
        let mut connections = connect(&fixture, Balancer::Ebpf("")).await;
        connections.retain(|it| fixture.routes[it.route].client != Client::ExposingHost);
        let host = &fixture.testbed.hosts[0];
        host.weft(&["unexpose", "blue"]).done();
        host.weft(&["service", "rm", "web", "--network", "blue"]).done();
        let is_closed =
            async || (!host.nft("list tables").stdout.contains("weft-access")).then_some(());
        eventually("the host forwards nothing", is_closed).await;
        fixture.remove(0);
        assert_gone(&fixture, &mut connections, &[0]).await;
    }

    async fn lose_each_host(balancer: Balancer) {
        let fixture = Fixture::new(balancer, &HOSTS).await;
        let mut connections = connect(&fixture, balancer).await;
        let (hosts, mut cuts) = (&fixture.testbed.hosts, Vec::new());
        for (host, backends) in [(2, &[1, 3][..]), (1, &[0, 2, 4])] {
            cuts.push(Cut::Both(host));
            fixture.testbed.cut(&cuts);
            let event = format!("host of {} ", hosts[host].name);
            eventually_within(PATIENCE * 2, "the host is lost", async || {
                tokio::time::sleep(ATTEMPT).await;
                hosts[0].weft(&["events"]).stdout.contains(&event).then_some(())
            })
            .await;
            assert_gone(&fixture, &mut connections, backends).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lost_hosts_connections_are_reset() {
        lose_each_host(Balancer::Ebpf("")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lost_hosts_connections_are_reset_without_ebpf() {
        lose_each_host(Balancer::Nftables).await;
    }
}
