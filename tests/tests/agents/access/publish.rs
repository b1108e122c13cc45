//! `weft service create --publish`.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::router::has_kernel;
use weft_tests::testbed::{Host, PATIENCE, Testbed, Underlay, eventually};

use super::fixture::{Fixture, NODES, PORT, PUBLISHED, address_like, sh, stops_reaching, weft};
use crate::conntrack_fault::ConntrackFault;

/// Checks large TCP transfers and fragmented UDP through every node.
fn assert_keeps_client_address(fixture: &Fixture) {
    let outside = fixture.outside();
    for entrance in fixture.entrances() {
        let client = address_like(outside, entrance.ip());
        let stream = reporter::open(&outside.namespace, 0, entrance, PATIENCE).expect("TCP");
        assert_eq!(reporter::report_of(&stream).expect("a report").client, client, "{entrance}");
        reporter::assert_echoes(&stream, 30_000);
        for bytes in [10, 5000] {
            let socket = reporter::udp_socket(&outside.namespace, entrance);
            // Retry, because the first large IPv6 datagram may be lost to path MTU discovery.
            let mut attempts = (0..30).map(|_| reporter::udp(&socket, bytes, ATTEMPT));
            let report = attempts.find_map(Result::ok);
            assert_eq!(report.map(|report| report.client), Some(client), "{entrance} {bytes}");
        }
    }
}

/// The names of the backends that answer a series of connections.
fn backends(from: &Namespace, to: SocketAddr) -> BTreeSet<String> {
    (0..40).map(|_| reporter::tcp(from, to, PATIENCE).expect("a connection").server).collect()
}

async fn has_backends(from: &Namespace, to: SocketAddr, names: &[&str]) {
    let has = async || backends(from, to).iter().eq(names).then_some(());
    eventually(&format!("{to} has the backends {names:?}"), has).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_forwards_with_the_clients_address_also_without_agents() {
    let mut fixture = Fixture::new().await;
    for host in fixture.nodes() {
        sh(&host.namespace, "iptables-nft -P FORWARD DROP; ip6tables-nft -P FORWARD DROP");
    }
    fixture.publish("").await;
    assert_keeps_client_address(&fixture);
    let listed: Value = weft(&fixture.nodes()[0], "service inspect web --json").json();
    assert_eq!(listed["published"]["ports"], json!(["8080:80/tcp", "8080:80/udp"]));
    fixture.testbed.hosts[..NODES].iter_mut().for_each(Host::kill);
    assert_keeps_client_address(&fixture);
}

#[tokio::test(flavor = "multi_thread")]
async fn icmp_errors_pass_in_both_directions() {
    let fixture = Fixture::new().await;
    fixture.publish("-p 8081:81/udp").await;
    let (first, outside) = (&fixture.nodes()[0], fixture.outside());
    for address in first.addresses() {
        let closed = reporter::udp_socket(&outside.namespace, (address, 8081).into());
        let error = reporter::udp(&closed, 10, PATIENCE).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{address}");
        // Lower the MTU of the route from the first node, which forwards the connection, to the
        // client. The backend must learn this path MTU from the first node.
        let client = address_like(outside, address);
        sh(&first.namespace, &format!("ip route add {client} dev eth0 mtu lock 1280"));
        let stream = reporter::open(&outside.namespace, 0, (address, PUBLISHED).into(), PATIENCE);
        let stream = stream.unwrap();
        reporter::report_of(&stream).unwrap();
        reporter::assert_echoes(&stream, 30_000);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn options_select_the_backends() {
    let mut fixture = Fixture::new().await;
    let mut third = fixture.add_backend(2, "third");
    fixture.publish("").await;
    let outside = &fixture.testbed.hosts[NODES].namespace;
    let entrances: Vec<_> = fixture.entrances().into_iter().filter(SocketAddr::is_ipv4).collect();
    for entrance in fixture.entrances() {
        has_backends(outside, entrance, &["third", "web"]).await;
    }

    fixture.publish("--prefer-local").await;
    for (entrance, names) in entrances.iter().zip([&["third", "web"][..], &["web"], &["third"]]) {
        has_backends(outside, *entrance, names).await;
    }

    fixture.publish("--sticky").await;
    let selected = eventually("all nodes select one backend", async || {
        let all: BTreeSet<_> = entrances.iter().flat_map(|to| backends(outside, *to)).collect();
        all.first().filter(|_| all.len() == 1).cloned()
    });
    // A UDP client that keeps its source port switches to another backend when its backend fails.
    let (selected, socket) = (selected.await, reporter::udp_socket(outside, entrances[0]));
    assert_eq!(reporter::udp(&socket, 10, PATIENCE).unwrap().server, selected);
    if selected == "web" { &mut fixture.web } else { &mut third }.server = None;
    let moved = eventually("a reply", async || reporter::udp(&socket, 10, ATTEMPT).ok()).await;
    assert_ne!(moved.server, selected);
}

#[tokio::test(flavor = "multi_thread")]
async fn sources_and_addresses_restrict_a_port_until_the_service_is_removed() {
    let fixture = Fixture::new().await;
    let (first, second, outside) = (&fixture.nodes()[0], &fixture.nodes()[1], fixture.outside());
    let (address, client) = (first.address(), outside.address());
    fixture.create_service(&format!("-p {address}:8080:80 --from {client}/32"));
    let entrance = (address, PUBLISHED).into();
    reporter::reaches(&outside.namespace, entrance).await;
    for (from, to) in
        [(second, address), (outside, second.address()), (outside, first.addresses()[1])]
    {
        let error = reporter::tcp(&from.namespace, (to, PUBLISHED).into(), PATIENCE).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
    }
    weft(first, "network rm blue").refuses(&["published service `web`"]);
    weft(second, "service rm web --network blue").done();
    stops_reaching(&outside.namespace, entrance).await;
    second.detach("web").await;
    let removed = async || (weft(first, "network rm blue").code == 0).then_some(());
    eventually("no node holds the network", removed).await;
    assert!(!sh(&first.namespace, "nft list tables").contains("weft-access"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_on_the_loopback_address_is_closed_to_neighbours() {
    let fixture = Fixture::new().await;
    fixture.create_service("-p 127.0.0.1:8080:80");
    let (first, outside) = (&fixture.nodes()[0], &fixture.outside().namespace);
    let loopback = (Ipv4Addr::LOCALHOST, PUBLISHED).into();
    reporter::reaches(&first.namespace, loopback).await;
    let route = format!("ip route add 127.0.0.1 via {}", first.address());
    let setup = "sysctl -qw net.ipv4.conf.all.route_localnet=1; ip addr flush dev lo";
    sh(outside, &format!("{setup}; {route}"));
    assert!(reporter::tcp(outside, loopback, ATTEMPT).is_err());
}

/// While the returned process owns the first node's IPv6 table, the agent can write only the IPv4
/// table. Before Linux 5.12, tables have no owners, so updates are complete.
async fn lock_ipv6_table(fixture: &Fixture) -> Child {
    let node = &fixture.nodes()[0];
    let mut nft = Command::new("nft");
    nft.env("HOME", fixture.testbed.path(""));
    nft.arg("--interactive").stdin(Stdio::piped()).stdout(Stdio::null());
    let owner = run_in(&node.namespace, || nft.spawn()).expect("the namespace").expect("nft");
    let table = "table ip6 weft-access";
    let lock = format!("add {table}; delete {table}; add {table} {{ flags owner; }}");
    let mut input = owner.stdin.as_ref().expect("a pipe");
    writeln!(input, "{lock}\nadd table ip ready").expect("nft reads commands");
    eventually("nft is ready", async || (node.nft("list table ip ready").code == 0).then_some(()))
        .await;
    owner
}

/// Waits until a new UDP flow from outside to the first node gets a reply.
async fn answered_flow(fixture: &Fixture, port: u16) -> UdpSocket {
    let to = (fixture.nodes()[0].address(), port).into();
    eventually("a reply", async || {
        let socket = reporter::udp_socket(&fixture.outside().namespace, to);
        reporter::udp(&socket, 10, ATTEMPT).is_ok().then_some(socket)
    })
    .await
}

async fn becomes_silent(socket: &UdpSocket) {
    let is_silent = || (0..3).all(|_| reporter::udp(socket, 10, ATTEMPT).is_err());
    eventually("no reply", async || is_silent().then_some(())).await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn publishing_works_without_the_fast_path_on_an_ipv6_underlay() {
        let testbed = Testbed::configured_on(Underlay::V6, NODES, "fast_path = false").await;
        let fixture = Fixture::on(testbed).await;
        fixture.publish("").await;
        assert_keeps_client_address(&fixture);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn hosts_and_containers_use_published_ports_and_gain_nothing_else() {
        let fixture = Fixture::new().await;
        let (client, _) = fixture.testbed.attach(2, "blue", "client").await;
        let _server = reporter::Reporter::start(client.namespace(), "client", PORT);
        fixture.publish("").await;
        for from in
            [client.namespace(), fixture.web.sandbox.namespace(), &fixture.nodes()[0].namespace]
        {
            for entrance in fixture.entrances() {
                reporter::tcp(from, entrance, PATIENCE).expect("a connection");
            }
        }
        for host in fixture.nodes() {
            let loopback = (Ipv4Addr::LOCALHOST, PUBLISHED).into();
            let report = reporter::tcp(&host.namespace, loopback, PATIENCE).unwrap();
            assert_eq!(report.client, host.address());
        }
        let listed: Value = weft(&fixture.nodes()[0], "ps blue --json").json();
        let address = listed[0]["addresses"][0].as_str().unwrap().parse().unwrap();
        assert_eq!(listed[0]["name"], "client");
        let direct = SocketAddr::new(address, PORT);
        assert!(reporter::tcp(&fixture.nodes()[0].namespace, direct, ATTEMPT).is_err());
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_datagram_to_a_published_port_keeps_the_tunnels_path_mtu() {
        let fixture = Fixture::new().await;
        fixture.publish("").await;
        let client = &fixture.nodes()[0].namespace;
        for node in &fixture.nodes()[1..] {
            let socket = reporter::udp_socket(client, (node.address(), PUBLISHED).into());
            for bytes in [1460, 5000] {
                let reply = reporter::udp(&socket, bytes, PATIENCE);
                let route = sh(client, &format!("ip route get {}", node.address()));
                assert!(reply.is_ok() && !route.contains("mtu"), "{bytes}: {reply:?}, {route}");
            }
        }
        sh(client, "nft list table netdev weft-access | nft --check --file -");
        weft(&fixture.nodes()[0], "service rm web --network blue").done();
        let is_removed = async || (!sh(client, "nft list tables").contains("netdev")).then_some(());
        eventually("the table is removed", is_removed).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_joins_later_opens_the_port_and_repairs_its_rules() {
        let mut fixture = Fixture::new().await;
        fixture.publish("").await;
        let late = fixture.testbed.add_host().await;
        fixture.testbed.hosts[late].start(&[]);
        fixture.testbed.hosts[late].answers().await;
        fixture.testbed.join(late).await;
        let (late, outside) = (&fixture.testbed.hosts[late], &fixture.outside().namespace);
        let entrance = (late.address(), PUBLISHED).into();
        reporter::reaches(outside, entrance).await;
        for damage in [
            "nft flush ruleset",
            "nft flush chain ip weft-access published",
            "nft add table ip weft-access '{ flags dormant; }'",
        ] {
            sh(&late.namespace, damage);
            reporter::reaches(outside, entrance).await;
        }
        let strip = "for link in $(ip -br link | grep -o '^w[px][0-9a-f]*'); do \
                     tc filter del dev $link ingress prio 7910; done";
        let pinned = fixture.nodes()[1].network_namespace();
        sh(&Namespace::open(pinned).unwrap(), strip);
        // Also flush one of Weft's nftables chains. The kernel notifies the agent of that change,
        // so the agent starts its next check and repair early.
        sh(&fixture.nodes()[1].namespace, "nft flush chain ip weft-access published");
        reporter::reaches(outside, entrance).await;
    }

    /// New connections can miss a base chain that is being replaced (ADR 63).
    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_backend_replaces_no_nat_base_chain() {
        let fixture = Fixture::new().await;
        fixture.publish("").await;
        let list = "for family in ip ip6; do nft --handle list table $family weft-access; done | \
                    grep -B1 -e ^table -e 'type nat'";
        let before = sh(&fixture.nodes()[0].namespace, list);
        let _second = fixture.add_backend(2, "second");
        for entrance in &fixture.entrances()[..2] {
            has_backends(&fixture.outside().namespace, *entrance, &["second", "web"]).await;
        }
        assert_eq!(sh(&fixture.nodes()[0].namespace, list), before);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_restarted_agent_keeps_backends_whose_own_agent_is_down() {
        let mut fixture = Fixture::new().await;
        fixture.publish("").await;
        fixture.testbed.hosts[..NODES].iter_mut().for_each(Host::kill);
        fixture.testbed.hosts[0].start(&[]);
        fixture.testbed.hosts[0].answers().await;
        let (first, outside) = (&fixture.nodes()[0], &fixture.outside().namespace);
        // Delete the rules, so that the next connection works only if the restarted agent restores
        // them.
        sh(&first.namespace, "nft delete table ip weft-access");
        reporter::reaches(outside, (first.address(), PUBLISHED).into()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_source_restriction_ends_the_udp_flows_of_other_clients() {
        let fixture = Fixture::new().await;
        fixture.publish("").await;
        let socket = reporter::udp_socket(&fixture.outside().namespace, fixture.entrances()[0]);
        reporter::udp(&socket, 10, PATIENCE).unwrap();
        fixture.create_service("-p 8080:80 -p 8080:80/udp --from 192.0.2.0/24");
        eventually("no reply", async || reporter::udp(&socket, 10, ATTEMPT).err()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_source_restriction_survives_a_refused_conntrack_request() {
        let mut fixture = Fixture::new().await;
        let fault = ConntrackFault::install(&mut fixture.testbed).await;
        fixture.publish("").await;
        let socket = answered_flow(&fixture, PUBLISHED).await;
        let restricted = "-p 8080:80 -p 8080:80/udp --from 192.0.2.0/24";
        fault.refuse_one_deletion(async || drop(fixture.create_service(restricted))).await;
        becomes_silent(&socket).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_port_that_closes_during_a_restart_loses_its_udp_flows() {
        let mut fixture = Fixture::new().await;
        fixture.publish("").await;
        let socket = answered_flow(&fixture, PUBLISHED).await;
        let node = &mut fixture.testbed.hosts[0];
        node.stop();
        let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PUBLISHED));
        let _other_program = run_in(&node.namespace, bind).unwrap().unwrap();
        reporter::udp(&socket, 10, PATIENCE).unwrap();
        node.start(&[]);
        becomes_silent(&socket).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn udp_flows_follow_the_rules_after_a_partial_update() {
        let fixture = Fixture::new().await;
        let node = &fixture.nodes()[0];
        fixture.create_service("-p 8080:80/udp");
        let first = answered_flow(&fixture, 8080).await;
        let mut owner = lock_ipv6_table(&fixture).await;
        fixture.create_service("-p 8081:80/udp");
        becomes_silent(&first).await;
        let second = answered_flow(&fixture, 8081).await;
        fixture.create_service("-p 8082:80/udp");
        becomes_silent(&second).await;
        assert!(node.log().contains("cannot set up exposed networks") || !has_kernel([5, 12]));

        // The first flow now has an untranslated conntrack entry, which must not outlast the
        // update.
        becomes_silent(&first).await;
        owner.wait().unwrap();
        fixture.create_service("-p 8080:80/udp -p 8082:80/udp");
        eventually("the first flow resumes", async || reporter::udp(&first, 10, ATTEMPT).ok())
            .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ipv6_flows_outlast_ipv4_ports_and_partial_updates() {
        let fixture = Fixture::new().await;
        let node = &fixture.nodes()[0];
        // Only the first packet of a flow traverses a NAT chain.
        let chain = "type nat hook output priority 0; udp dport 8080 ct state new counter;";
        sh(&node.namespace, &format!("nft 'table ip6 flows {{ chain out {{ {chain} }}; }}'"));
        sh(&node.namespace, "sysctl -qw net.netfilter.nf_conntrack_udp_timeout=3600");
        let socket = run_in(&node.namespace, || UdpSocket::bind("[::1]:0")).unwrap().unwrap();
        let is_first_flow = || {
            socket.send_to(&[0], (Ipv6Addr::LOCALHOST, 8080)).unwrap();
            sh(&node.namespace, "nft list table ip6 flows").contains("packets 1 ")
        };
        assert!(is_first_flow());
        // When the second update takes effect, the first is complete.
        let publish = async |mapping: &str, other_ports: [u16; 2]| {
            for port in other_ports {
                fixture.create_service(&format!("-p {mapping} -p {port}:80/udp"));
                answered_flow(&fixture, port).await;
            }
        };
        publish("0.0.0.0:8080:80/udp", [8081, 8082]).await;
        assert!(is_first_flow());
        let mut owner = lock_ipv6_table(&fixture).await;
        publish("8080:80/udp", [8083, 8084]).await;
        assert_eq!(is_first_flow(), has_kernel([5, 12]));

        // The agent's next attempt completes the update.
        owner.wait().unwrap();
        eventually("the untranslated flow ends", async || (!is_first_flow()).then_some(())).await;
        assert!(node.nft("list table ip6 weft-access").stdout.contains("hook prerouting"));
    }
}
