//! The gateway's fast path behaves like the bridge path, which stopped agents leave in use.

use std::net::{SocketAddr, TcpStream, UdpSocket};

use socket2::SockRef;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::policy::{Sink, send};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::router::forwarded;
use weft_tests::testbed::{Host, PATIENCE, Release, Testbed, Underlay, eventually, weft_binary};

use super::fixture::{Fixture, NODES, PORT, sh, weft};

const POLICY: &str = "\
network: blue
isolate: {ingress: name:web, egress: name:web}
allow:
  - {from: all, to: name:web, ports: [80, 80/udp]}
  - {from: name:web, to: outside, ports: [80, 80/udp]}
";

type Path<'a> = (&'a Namespace, SocketAddr);

/// Also returns a server outside the cluster.
async fn start(underlay: Underlay) -> (Fixture, Reporter) {
    let fixture = Fixture::on(Testbed::cluster_on(underlay, NODES).await).await;
    fixture.publish("").await;
    weft(&fixture.nodes()[0], "expose blue").done();
    let server = Reporter::start(&fixture.outside().namespace, "outside", PORT);
    (fixture, server)
}

/// Host to remote container, container to outside, and the published port of each node.
fn paths(fixture: &Fixture) -> Vec<Path<'_>> {
    let (host, web, outside) = (&fixture.nodes()[0], &fixture.web, fixture.outside());
    let mut paths: Vec<Path<'_>> = Vec::new();
    paths.extend(web.addresses.iter().map(|ip| (&host.namespace, (*ip, PORT).into())));
    paths.extend(outside.addresses().map(|ip| (web.sandbox.namespace(), (ip, PORT).into())));
    paths.extend(fixture.entrances().into_iter().map(|to| (&outside.namespace, to)));
    paths
}

fn connect((from, to): Path<'_>) -> TcpStream {
    let stream = reporter::open(from, 0, to, PATIENCE).unwrap();
    reporter::report_of(&stream).unwrap();
    stream
}

/// Runs a script in the network's namespace.
fn in_network(host: &Host, script: &str) -> String {
    let entered = format!("nsenter --net={} sh -ec '{script}'", host.network_namespace().display());
    sh(&host.namespace, &entered)
}

/// Waits until TCP and UDP pass neither a namespace's router nor the backend's VXLAN device.
async fn is_accelerated(fixture: &Fixture) {
    let counters =
        || (forwarded(fixture.nodes()), in_network(&fixture.nodes()[1], "grep wx /proc/net/dev"));
    for (from, to) in paths(fixture) {
        reporter::reaches(from, to).await;
        let direct = [fixture.outside(), &fixture.nodes()[1]].map(Host::addresses).concat();
        if !weft_tests::testbed::router::can_encapsulate() && !direct.contains(&to.ip()) {
            continue;
        }
        let (stream, socket) = (connect((from, to)), reporter::udp_socket(from, to));
        eventually(&format!("packets for {to} take the fast path"), async || {
            let before = counters();
            reporter::assert_echoes(&stream, 100);
            reporter::udp(&socket, 100, PATIENCE).unwrap();
            (counters() == before).then_some(())
        })
        .await;
    }
}

fn set_ttl(socket: &UdpSocket, ttl: u32) {
    if socket.local_addr().unwrap().is_ipv6() {
        SockRef::from(socket).set_unicast_hops_v6(ttl).unwrap();
    } else {
        socket.set_ttl(ttl).unwrap();
    }
}

/// What the servers see, and how many datagrams of each TTL the firewalls of all parties see.
fn observe(fixture: &Fixture) -> Vec<String> {
    let hosts = fixture.testbed.hosts.iter().map(|host| &host.namespace);
    let parties: Vec<_> = hosts.chain([fixture.web.sandbox.namespace()]).collect();
    let rule = |ttl| {
        ["ip ttl", "ip6 hoplimit"].map(|field| {
            // The agent's firewall probes have this source port.
            let flows = "udp sport != 65432 ct original proto-dst { 80, 8080 }";
            format!("meta l4proto udp {flows} {field} {ttl} counter;")
        })
    };
    let rules: String = (0..=2).chain(61..=64).flat_map(rule).collect();
    let chain = format!("chain c {{ type filter hook prerouting priority 0; {rules} }}");
    for party in &parties {
        sh(party, &format!("nft 'table inet seen {{ {chain}; }}'"));
    }
    let mut seen = Vec::new();
    for (from, to) in paths(fixture) {
        let (expiring, socket) = (reporter::udp_socket(from, to), reporter::udp_socket(from, to));
        // This datagram expires in the network's namespace.
        set_ttl(&expiring, if to.port() == PORT { 1 } else { 2 });
        expiring.send(b"expires").unwrap();
        for size in [100, 1200] {
            seen.push(format!("{to}: {:?}", reporter::udp(&socket, size, PATIENCE).unwrap()));
        }
    }
    let listing = "nft list table inet seen | grep 'packets [1-9]'; nft delete table inet seen";
    seen.extend(parties.iter().map(|party| sh(party, listing)));
    for (from, to) in paths(fixture) {
        reporter::assert_echoes(&connect((from, to)), 60_000);
        // The first attempts may only discover the path's MTU.
        let socket = reporter::udp_socket(from, to);
        assert!((0..20).any(|_| reporter::udp(&socket, 5000, ATTEMPT).is_ok()), "{to}");
    }
    seen
}

async fn compare(underlay: Underlay) {
    let (mut fixture, _server) = start(underlay).await;
    is_accelerated(&fixture).await;
    let fast = observe(&fixture);
    for host in &fixture.testbed.hosts {
        sh(&host.namespace, "ethtool -K eth0 tx off rx off gro on");
    }
    assert_eq!(observe(&fixture), fast, "with software checksums, segmentation and GRO");
    fixture.testbed.hosts[..NODES].iter_mut().for_each(Host::stop);
    for (from, to) in paths(&fixture) {
        let before = forwarded(fixture.nodes());
        reporter::udp(&reporter::udp_socket(from, to), 100, PATIENCE).unwrap();
        assert!(forwarded(fixture.nodes()) >= before + 2, "{to} takes the bridge path");
    }
    assert_eq!(observe(&fixture), fast);
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_and_firewalls_see_the_same_packets_on_both_paths() {
    compare(Underlay::V4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_apply_on_the_fast_path() {
    let (fixture, _server) = start(Underlay::V4).await;
    fixture.nodes()[1].enforce(POLICY);
    is_accelerated(&fixture).await;
    let (web, outside) = (fixture.web.sandbox.namespace(), fixture.outside());
    let sinks = [web, &outside.namespace].map(|at| Sink::on(at, PORT + 1));
    for host in &fixture.nodes()[..2] {
        for ip in &fixture.web.addresses {
            send(&host.namespace, (*ip, PORT + 1).into(), "denied");
        }
    }
    for ip in outside.addresses() {
        send(web, (ip, PORT + 1).into(), "denied");
    }
    is_accelerated(&fixture).await;
    assert_eq!(sinks.map(|mut sink| sink.count("denied")), [0, 0]);
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_survive_a_rollback_and_an_upgrade() {
        let (mut fixture, _server) = start(Underlay::V4).await;
        is_accelerated(&fixture).await;
        let open: Vec<_> = paths(&fixture).into_iter().map(connect).collect();
        for binary in [Release::Last.binary(), weft_binary()] {
            for index in 0..2 {
                let host = &mut fixture.testbed.hosts[index];
                host.kill();
                host.install(&binary);
                host.start(&[]);
                host.answers().await;
                open.iter().for_each(|stream| reporter::assert_echoes(stream, 60_000));
                for path in paths(&fixture) {
                    connect(path);
                }
            }
        }
        is_accelerated(&fixture).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn both_paths_agree_on_an_ipv6_underlay() {
        compare(Underlay::V6).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn replies_return_while_the_transit_veth_lacks_the_return_path() {
        let (mut fixture, _server) = start(Underlay::V4).await;
        is_accelerated(&fixture).await;
        for host in &mut fixture.testbed.hosts[..NODES] {
            host.kill();
            in_network(
                host,
                "tc filter del dev $(grep -o wt[0-9]* /proc/net/dev) ingress prio 7910",
            );
        }
        for path in paths(&fixture) {
            reporter::assert_echoes(&connect(path), 60_000);
        }
    }
}
