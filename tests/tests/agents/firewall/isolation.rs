//! Checks that forbidden datagrams never arrive, by counting datagrams at the receiver.

use std::net::IpAddr;

use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::router::{forwarded, has_fast_path};
use weft_tests::testbed::{Sandbox, Testbed, eventually};

use super::fixture::{Fixture, PORT, arrives, exchange, never_arrives, route_by_default, sh, udp};

const VXLAN_PORT: u16 = 4789;

#[tokio::test(flavor = "multi_thread")]
async fn networks_stay_closed_with_the_ruleset_flushed_and_the_agent_dead() {
    let mut fixture = Fixture::new().await;
    route_by_default(fixture.lan(), fixture.host());
    // A blackhole route that covers the IPv4 subnet of `green` makes the agent add a route for that
    // subnet to the main routing table.
    sh(&fixture.host().namespace, "ip route add blackhole 10.62.0.0/16");
    let copied = async || sh(&fixture.host().namespace, "ip route").find("10.62.0.0/24");
    eventually("the main table has the subnet", copied).await;
    fixture.testbed.hosts[0].kill();
    sh(&fixture.host().namespace, "nft flush ruleset");
    for (target, other) in [(&fixture.blue, &fixture.green), (&fixture.green, &fixture.blue)] {
        let receiver = udp(target.sandbox.namespace(), "::", PORT);
        let before = forwarded(&fixture.testbed.hosts);
        for outsider in [&fixture.lan().namespace, other.sandbox.namespace()] {
            never_arrives(&udp(outsider, "::", 0), &target.addresses, &receiver).await;
        }
        arrives(&udp(&fixture.host().namespace, "::", 0), &target.addresses, &receiver).await;
        assert_eq!(forwarded(&fixture.testbed.hosts) == before, has_fast_path(), "the path taken");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_source_does_not_leave_its_network() {
    let mut fixture = Fixture::new().await;
    fixture.testbed.hosts[0].kill();
    let inside = fixture.blue.sandbox.namespace();
    let forged = ["198.18.7.77", "10.62.0.77", "fd00:198:18:7::77", "fd00:62::77"].map(|ip| {
        sh(inside, &format!("ip address add {ip} dev lo nodad"));
        udp(inside, ip, 0)
    });
    let targets = [fixture.host(), fixture.lan()];
    let targets = targets.map(|host| (host.addresses(), udp(&host.namespace, "::", PORT)));
    for change in ["true", "nft flush ruleset"] {
        sh(&fixture.host().namespace, change);
        for (to, receiver) in &targets {
            for sender in &forged {
                never_arrives(sender, to, receiver).await;
            }
        }
    }
}

/// Creates a container on a host bridge, connected the way Docker connects it.
fn on_bridge(fixture: &Fixture, bridge: &str, number: u8) -> Sandbox {
    let sandbox = fixture.testbed.sandbox(bridge);
    let (path, net) = (sandbox.text(), format!("172.30.{number}"));
    let outside = format!(
        "ip link add {bridge} up type bridge; ip address add {net}.1/24 dev {bridge}
         ip link add veth{number} up master {bridge} type veth peer eth0 netns {path}
         echo 1 >/proc/sys/net/ipv4/ip_forward
         iptables-nft -t nat -A POSTROUTING -s {net}.0/24 -j MASQUERADE"
    );
    sh(&fixture.host().namespace, &outside);
    let inside = format!(
        "ip link set eth0 up; ip address add {net}.2/24 dev eth0; ip route add default via {net}.1"
    );
    sh(sandbox.namespace(), &inside);
    sandbox
}

/// Creates a VXLAN device in `from` that injects packets into the network `green`, by sending them
/// to the host with that network's VNI. Routes the address of `green`'s container through it.
async fn tunnel_to_green(fixture: &Fixture, from: &Namespace) {
    let kernel = fixture.host().kernel().await;
    let mut devices = kernel.observed.namespaces[&fixture.green.network].vxlans.values();
    let vni = devices.next().expect("a tunnel").shape.vni;
    let mac = fixture.green.sandbox.link("eth0").await.mac.expect("a MAC");
    let (host, target) = (fixture.host().address(), fixture.green.addresses[0]);
    let script = format!(
        "ip link add vx up type vxlan id {vni} remote {host} dstport {VXLAN_PORT}
         ip address add 10.62.0.222/24 dev vx; ip neigh add {target} lladdr {mac} dev vx"
    );
    sh(from, &script);
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_cannot_send_into_another_network_by_vxlan() {
    let mut fixture = Fixture::new().await;
    // The bridges must be blocked whichever address their packets have.
    fixture.testbed.hosts[0].stop();
    std::fs::write(fixture.testbed.path("open.toml"), "vxlan_members_only = false")
        .expect("a file");
    let config = fixture.testbed.path("open.toml").display().to_string();
    fixture.testbed.hosts[0].start(&["--config", &config]);
    fixture.testbed.hosts[0].is_one_of(1).await;
    let (green, lan) = ([fixture.green.addresses[0]], fixture.lan().addresses());
    let in_green = udp(fixture.green.sandbox.namespace(), "::", PORT);
    let other_host = udp(&fixture.lan().namespace, "::", VXLAN_PORT);
    let other_port = udp(&fixture.lan().namespace, "::", PORT);
    for (number, bridge) in (1..).zip(["docker0", "docker_gwbridge", "br-0123456789ab"]) {
        let sandbox = on_bridge(&fixture, bridge, number);
        tunnel_to_green(&fixture, sandbox.namespace()).await;
        let sender = udp(sandbox.namespace(), "::", 0);
        arrives(&sender, &lan[..1], &other_port).await;
        never_arrives(&sender, &green, &in_green).await;
        never_arrives(&sender, &lan, &other_host).await;
    }
    // VXLAN packets from a bridge that the operator created (here `br-lan`) are accepted, because a
    // machine behind that bridge may be a cluster node.
    let machine = on_bridge(&fixture, "br-lan", 9);
    tunnel_to_green(&fixture, machine.namespace()).await;
    let control = udp(fixture.green.sandbox.namespace(), "::", PORT + 1);
    arrives(&udp(machine.namespace(), "::", 0), &green, &control).await;

    tunnel_to_green(&fixture, fixture.blue.sandbox.namespace()).await;
    fixture.testbed.hosts[0].kill();
    let sender = udp(fixture.blue.sandbox.namespace(), "::", 0);
    for change in ["true", "nft flush ruleset"] {
        sh(&fixture.host().namespace, change);
        never_arrives(&sender, &green, &in_green).await;
        never_arrives(&sender, &lan, &other_host).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_endpoints_closes_the_vxlan_port_to_its_bridges() {
    let fixture = Fixture::new().await;
    let (host, lan) = (fixture.host(), [fixture.lan().address()]);
    let sandbox = on_bridge(&fixture, "docker0", 1);
    let sender = udp(sandbox.namespace(), "::", 0);
    let other_host = udp(&fixture.lan().namespace, "::", VXLAN_PORT);
    for endpoint in ["blue", "green"] {
        host.detach(endpoint).await;
    }
    let is_idle = async || host.kernel().await.pins.is_empty().then_some(());
    eventually("the host has no tunnel", is_idle).await;
    never_arrives(&sender, &lan, &other_host).await;
    sh(&host.namespace, "nft delete table inet weft-guard");
    let is_back = async || sh(&host.namespace, "nft list tables").find("weft-guard");
    eventually("the guard is repaired", is_back).await;
    never_arrives(&sender, &lan, &other_host).await;
    host.weft(&["network", "rm", "blue"]).done();
    host.weft(&["network", "rm", "green"]).done();
    arrives(&sender, &lan, &other_host).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_reaches_the_operators_bridges_but_not_dockers() {
    check_bridges(&Fixture::new().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_networks_do_not_reach_dockers_bridges() {
    let testbed = Testbed::cluster(1).await;
    testbed.hosts[0].weft(&["network", "encrypt", "--all"]).done();
    let fixture = Fixture::on(testbed).await;
    sh(&fixture.host().namespace, "nft flush ruleset");
    let is_back = async || sh(&fixture.host().namespace, "nft list tables").find("weft-guard");
    eventually("the table is repaired", is_back).await;
    check_bridges(&fixture).await;
}

async fn check_bridges(fixture: &Fixture) {
    let container = on_bridge(fixture, "br-0123456789ab", 1);
    let machine = on_bridge(fixture, "br-lan", 2);
    let [in_container, on_machine] =
        [&container, &machine].map(|to| udp(to.namespace(), "::", PORT));
    let sender = udp(fixture.blue.sandbox.namespace(), "::", 0);
    arrives(&sender, &[[172, 30, 2, 2].into()], &on_machine).await;
    never_arrives(&sender, &[[172, 30, 1, 2].into()], &in_container).await;
    let host = udp(&fixture.host().namespace, "::", 0);
    arrives(&host, &[[172, 30, 1, 2].into()], &in_container).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_on_two_networks_may_use_both_addresses_until_it_is_detached() {
    let mut fixture = Fixture::new().await;
    let netns = fixture.blue.sandbox.text();
    let attach = ["attach", "green", "--netns", netns, "--name", "second", "--ifname", "eth1"];
    fixture.host().weft(&[&attach[..], &["--ip", "10.62.0.77"]].concat()).done();
    let sender = udp(fixture.blue.sandbox.namespace(), "10.62.0.77", 0);
    let receiver = udp(&fixture.host().namespace, "::", PORT);
    let host = [fixture.host().address()];
    arrives(&sender, &host, &receiver).await;

    fixture.testbed.hosts[0].kill();
    fixture.testbed.hosts[0].start(&[]);
    fixture.testbed.hosts[0].answers().await;
    arrives(&sender, &host, &receiver).await;

    fixture.host().detach("second").await;
    sh(fixture.blue.sandbox.namespace(), "ip address add 10.62.0.77 dev lo");
    never_arrives(&sender, &host, &receiver).await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn packets_for_an_encrypted_subnet_do_not_follow_the_default_route() {
        let mut fixture = Fixture::new().await;
        route_by_default(fixture.host(), fixture.lan());
        let secret: [IpAddr; 2] = ["10.63.0.9", "fd00:63::9"].map(|ip| {
            sh(&fixture.lan().namespace, &format!("ip address add {ip} dev lo nodad"));
            ip.parse().expect("an address")
        });
        let router = udp(&fixture.lan().namespace, "::", PORT);
        let on_host = udp(&fixture.host().namespace, "::", 0);
        let in_blue = udp(fixture.blue.sandbox.namespace(), "::", 0);
        arrives(&in_blue, &secret, &router).await;
        let create =
            "network create secret --encrypted --ipv6 --subnet 10.63.0.0/24 --subnet fd00:63::/64";
        fixture.host().weft(&create.split(' ').collect::<Vec<_>>()).done();
        let is_closed =
            async || exchange(&on_host, &secret, &router).await.is_empty().then_some(());
        eventually("the subnet is unreachable", is_closed).await;
        for change in ["ip route flush table 7952", "ip rule del priority 7953"] {
            sh(&fixture.host().namespace, change);
            eventually(&format!("`{change}` is repaired"), is_closed).await;
        }
        fixture.testbed.hosts[0].stop();
        for sender in [&on_host, &in_blue] {
            never_arrives(sender, &secret, &router).await;
        }
        let route = format!("ip route add 10.63.0.0/16 via {}", fixture.lan().address());
        sh(&fixture.host().namespace, &route);
        arrives(&on_host, &secret[..1], &router).await;

        fixture.testbed.hosts[0].start(&[]);
        fixture.testbed.settled().await;
        fixture.host().weft(&["network", "rm", "secret"]).done();
        arrives(&in_blue, &secret, &router).await;
    }
}
