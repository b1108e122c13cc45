//! The rules that a packet traverses do not grow with ports and networks.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use weft_tests::testbed::policy::{Labelled, Sender, Sink};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Release, eventually, rule_count, weft_binary};

use super::fixture::{Fixture, PORT, arrives, route_by_default, sh, udp};

const DROP_POLICY: &str = "for family in ip ip6; do nft table $family filter \
    '{ chain FORWARD { type filter hook forward priority 0; policy drop; }; }'; done";

fn weft(fixture: &Fixture, line: &str) {
    fixture.host().weft(&line.split(' ').collect::<Vec<_>>()).done();
}

/// Adds an exposed network with a published service. Returns its backend and its last port.
async fn add_network(fixture: &Fixture, number: u16) -> (Labelled, u16) {
    let subnets = format!("--subnet 10.7{number}.0.0/24 --subnet fd00:7{number}::/64");
    weft(fixture, &format!("network create n{number} --ipv6 {subnets}"));
    let backend = fixture.testbed.container(0, &format!("web{number}"), &format!("n{number}"));
    let last = 8009 + 10 * number;
    let ports = (last - 9..=last).map(|port| format!("-p {port}:80 -p {port}:80/udp"));
    let ports = ports.collect::<Vec<_>>().join(" ");
    weft(fixture, &format!("expose n{number}"));
    weft(fixture, &format!("service create web{number} --network n{number} {ports}"));
    assert_connected(fixture, &backend, last).await;
    (backend, last)
}

async fn assert_connected(fixture: &Fixture, backend: &Labelled, port: u16) {
    let _server = Reporter::start(backend.namespace(), "web", 80);
    for ip in fixture.host().addresses() {
        reporter::reaches(&fixture.lan().namespace, (ip, port).into()).await;
    }
    backend.sandbox.reaches(&fixture.lan().addresses()).await;
}

/// The nftables rules on each path of a network, and the number of routing rules.
async fn cost(fixture: &mut Fixture, (backend, port): &(Labelled, u16)) -> (Vec<u64>, usize) {
    fixture.testbed.hosts[0].freeze_between_probes().await;
    let (host, lan) = (&fixture.host().namespace, &fixture.lan().namespace);
    let paths = [0, 1].map(|family| {
        let (own, outside) =
            (fixture.host().addresses()[family], fixture.lan().addresses()[family]);
        [
            (lan, (own, 80).into(), host),
            (host, (outside, 80).into(), lan),
            (lan, (own, *port).into(), backend.namespace()),
            (fixture.blue.sandbox.namespace(), (own, *port).into(), backend.namespace()),
            (host, (backend.addresses[family], 80).into(), backend.namespace()),
            (backend.namespace(), (outside, 80).into(), lan),
        ]
    });
    let traversed = rule_count::traversed(host, paths.as_flattened());
    let routing = sh(host, "ip rule; ip -6 rule").lines().count();
    fixture.testbed.hosts[0].thaw();
    (traversed, routing)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_routing_rule_applies_to_addresses_between_two_pools() {
    let mut fixture = Fixture::new().await;
    let between: IpAddr = [10, 61, 9, 1].into();
    route_by_default(fixture.host(), fixture.lan());
    sh(&fixture.lan().namespace, &format!("ip address add {between} dev lo"));
    let (host, lan) = (&fixture.host().namespace.try_clone().unwrap(), fixture.lan().address());
    sh(host, &format!("ip route add default via {lan} table 52; ip rule add pref 9000 table 52"));
    let is_gone = async || (!sh(host, "ip rule").contains("10.60.0.0/14")).then_some(());
    eventually("the merged rule is gone", is_gone).await;
    fixture.testbed.hosts[0].kill();
    sh(host, &format!("ip route add blackhole {between}"));
    arrives(&udp(host, "::", 0), &[between], &udp(&fixture.lan().namespace, "::", PORT)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_programs_link_with_wefts_prefix_is_not_accepted() {
    let fixture = Fixture::new().await;
    let host = &fixture.host().namespace;
    let has_wildcard = || sh(host, "iptables-nft -S FORWARD").contains("-i weft-+");
    sh(host, "iptables-nft -P FORWARD DROP");
    eventually("one rule accepts all networks", async || has_wildcard().then_some(())).await;
    sh(host, "ip link add weft-vpn up type bridge");
    eventually("each network has its own rule", async || (!has_wildcard()).then_some(())).await;
    fixture.green.sandbox.reaches(&fixture.lan().addresses()).await;
}

/// Returns the cost of a network on a host that has run no other release.
async fn fresh_cost() -> (Vec<u64>, usize) {
    let mut fixture = Fixture::new().await;
    sh(&fixture.host().namespace, DROP_POLICY);
    let network = add_network(&fixture, 0).await;
    cost(&mut fixture, &network).await
}

/// Replaces the agent with each program, and adds a network after each replacement.
async fn replace_under_traffic(mut fixture: Fixture, programs: &[PathBuf]) {
    sh(&fixture.host().namespace, DROP_POLICY);
    let mut networks = vec![add_network(&fixture, 0).await];
    let pings = fixture.lan().addresses().map(|ip| fixture.blue.sandbox.stream_to(ip));
    // The host's LAN and another network send to a container throughout.
    route_by_default(fixture.lan(), fixture.host());
    let mut sink = Sink::on(fixture.blue.sandbox.namespace(), PORT);
    let intruders = [&fixture.lan().namespace, fixture.green.sandbox.namespace()].map(|from| {
        let to = (fixture.blue.addresses[0], PORT).into();
        Sender::start(from, to, ("intruder", Duration::from_millis(1)))
    });
    for (number, program) in (1..).zip(programs) {
        let host = &mut fixture.testbed.hosts[0];
        host.stop();
        host.install(program);
        host.start(&[]);
        host.is_one_of(1).await;
        networks.push(add_network(&fixture, number).await);
        for (backend, port) in &networks {
            assert_connected(&fixture, backend, *port).await;
        }
    }
    for stream in pings {
        stream.lost_nothing().await;
    }
    assert!(intruders.map(Sender::end).iter().all(|sent| *sent > 0));
    assert_eq!(sink.count("intruder"), 0);
    assert_eq!(fixture.problems(), [""; 0]);
    // The other release has created this network.
    let inherited = cost(&mut fixture, &networks[programs.len() - 1]).await;
    assert_eq!(inherited, fresh_cost().await, "rules of the other release remain");
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn networks_change_under_traffic_between_a_rollback_and_an_upgrade() {
        let programs = [Release::Last.binary(), weft_binary()];
        replace_under_traffic(Fixture::new().await, &programs).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn packets_traverse_no_more_rules_with_more_ports_networks_and_policies() {
        let mut fixture = Fixture::new().await;
        sh(&fixture.host().namespace, DROP_POLICY);
        // In one family, Weft also needs rules ahead of a VPN's.
        sh(
            &fixture.host().namespace,
            "ip rule add priority 5000 table main suppress_prefixlength 0",
        );
        let mut networks = vec![add_network(&fixture, 0).await];
        let small = cost(&mut fixture, &networks[0]).await;
        for number in 1..5 {
            let isolated = number - 1;
            let policy =
                format!("name: p{isolated}\nnetwork: n{isolated}\nisolate: {{ingress: all}}");
            fixture.host().enforce(&policy);
            networks.push(add_network(&fixture, number).await);
        }
        assert_eq!(cost(&mut fixture, &networks[4]).await, small);
    }
}
