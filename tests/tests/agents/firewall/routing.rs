//! Other programs' routing rules, such as a VPN's.

use std::net::IpAddr;

use weft_tests::testbed::{Sandbox, eventually};

use super::fixture::{Fixture, PORT, arrives, never_arrives, route_by_default, sh, udp};

const INTERNET: [&str; 2] = ["192.0.2.50", "2001:db8:50::1"];
/// The rules of a full tunnel, with the arguments of `ip rule add`.
const WG_QUICK: &[&str] = &["not fwmark 51820 table 52", "table main suppress_prefixlength 0"];
const TAILSCALE: &[&str] = &[
    "priority 5210 fwmark 0x80000/0xff0000 table main",
    "priority 5250 fwmark 0x80000/0xff0000 unreachable",
    "priority 5270 table 52",
];

fn internet() -> [IpAddr; 2] {
    INTERNET.map(|ip| ip.parse().expect("an address"))
}

/// Creates a VPN server, to which table 52 routes everything. The server and the LAN's router both
/// have the addresses in `INTERNET`.
fn vpn(fixture: &Fixture) -> Sandbox {
    route_by_default(fixture.host(), fixture.lan());
    let server = fixture.testbed.sandbox("vpn");
    let addresses =
        |n| format!("ip a add 100.64.0.{n}/24 dev tun; ip a add fd7a::{n}/64 dev tun nodad");
    let host = &fixture.host().namespace;
    sh(host, &format!("ip link add tun up type veth peer tun netns {}", server.text()));
    sh(server.namespace(), &format!("ip link set tun up; ip link set lo up; {}", addresses(1)));
    sh(host, &addresses(2));
    sh(host, "for via in 100.64.0.1 fd7a::1; do ip route add default via $via table 52; done");
    for namespace in [server.namespace(), &fixture.lan().namespace] {
        sh(namespace, &INTERNET.map(|ip| format!("ip address add {ip} dev lo nodad")).join(";"));
    }
    server
}

fn change_rules(fixture: &Fixture, verb: &str, rules: &[&str]) {
    let script =
        rules.iter().map(|rule| format!("ip rule {verb} {rule}; ip -6 rule {verb} {rule}\n"));
    sh(&fixture.host().namespace, &script.collect::<String>());
}

async fn host_reaches_blue(fixture: &Fixture) {
    let receiver = udp(fixture.blue.sandbox.namespace(), "::", 0);
    arrives(&udp(&fixture.host().namespace, "::", 0), &fixture.blue.addresses, &receiver).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overlapping_vpn_route_wins_for_the_host_and_leaves_egress_working() {
    let fixture = Fixture::new().await;
    let (server, host) = (vpn(&fixture), &fixture.host().namespace);
    sh(server.namespace(), "ip address add 10.61.0.200 dev lo");
    sh(host, "ip route flush table 52; ip route add 10.61.0.0/16 via 100.64.0.1 table 52");
    change_rules(&fixture, "add", TAILSCALE);
    fixture.blue.sandbox.reaches(&internet()).await;
    let behind_vpn = udp(server.namespace(), "::", PORT);
    arrives(&udp(host, "::", 0), &[[10, 61, 0, 200].into()], &behind_vpn).await;
    fixture.host().finds("routing rule 5270", "packets from this host to `blue`").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ipv6_dnat_and_reverse_path_filters_work_with_a_default_route() {
    let fixture = Fixture::new().await;
    route_by_default(fixture.host(), fixture.lan());
    let rules = format!(
        "nft 'table ip6 wall {{ \
         chain ports {{ type nat hook prerouting priority -100; udp dport {PORT} dnat to {}; }}; \
         chain in {{ type filter hook prerouting priority 10; \
         iifname \"weft-*\" fib saddr . mark . iif oif missing drop; }}; }}'",
        fixture.blue.addresses[1]
    );
    sh(&fixture.host().namespace, &rules);
    let receiver = udp(fixture.blue.sandbox.namespace(), "::", PORT);
    let client = udp(&fixture.lan().namespace, "::", 0);
    arrives(&client, &fixture.host().addresses()[1..], &receiver).await;
    fixture.blue.sandbox.reaches(&fixture.lan().addresses()).await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_full_tunnel_carries_egress_and_its_kill_switch_holds() {
        let mut fixture = Fixture::new().await;
        let _server = vpn(&fixture);
        route_by_default(fixture.lan(), fixture.host());
        let (host, inside) = (&fixture.host().namespace, fixture.blue.sandbox.namespace());
        let (sender, direct) = (udp(inside, "::", 0), udp(&fixture.lan().namespace, "::", PORT));
        let rules = || sh(host, "ip rule; ip -6 rule");
        // No rule looks up this table.
        sh(host, "ip route add 10.0.0.0/8 dev eth0 table 77");
        let original = rules();
        for vpn in [WG_QUICK, TAILSCALE] {
            change_rules(&fixture, "add", vpn);
            fixture.blue.sandbox.reaches(&internet()).await;
            host_reaches_blue(&fixture).await;
            never_arrives(&sender, &internet(), &direct).await;
            assert_eq!(fixture.problems(), [""; 0]);
            change_rules(&fixture, "del", vpn);
            eventually("the rules are as before", async || (rules() == original).then_some(()))
                .await;
        }

        change_rules(&fixture, "add", &[&["prohibit"], WG_QUICK].concat());
        sh(host, "ip link del tun");
        host_reaches_blue(&fixture).await;
        fixture.blue.sandbox.reaches(&fixture.lan().addresses()).await;
        never_arrives(&sender, &internet(), &direct).await;

        fixture.testbed.hosts[0].kill();
        sh(&fixture.host().namespace, "nft flush ruleset");
        let green = udp(fixture.green.sandbox.namespace(), "::", PORT);
        for outsider in [&sender, &direct] {
            never_arrives(outsider, &fixture.green.addresses, &green).await;
        }
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_blocking_rule_is_obeyed_and_named() {
        let fixture = Fixture::new().await;
        let host = &fixture.host().namespace;
        sh(host, "ip rule add priority 200 to 10.61.0.0/24 prohibit");
        sh(host, "ip rule add priority 100 from 192.0.2.7 table main");
        sh(host, "ip rule add priority 9000 from 10.62.0.0/24 blackhole");
        fixture.host().finds("routing rule 200", "from outside to `blue`").await;
        fixture.host().finds("routing rule 9000", "from `green` to the outside").await;
        let receiver = udp(fixture.blue.sandbox.namespace(), "::", PORT);
        never_arrives(&udp(host, "::", 0), &fixture.blue.addresses[..1], &receiver).await;

        sh(host, "ip route add blackhole default table 100");
        sh(host, "ip rule add priority 300 to 10.61.0.0/24 table 100; ip rule del priority 200");
        never_arrives(&udp(host, "::", 0), &fixture.blue.addresses[..1], &receiver).await;
        fixture.host().finds("routing rule 300", "from outside to `blue`").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_program_that_insists_on_the_first_place_keeps_it_and_is_named() {
        let fixture = Fixture::new().await;
        let (_server, host) = (vpn(&fixture), fixture.host());
        let first = || sh(&host.namespace, "ip rule | sed -n 2p");
        eventually("the agent stops moving its rules", async || {
            if !first().contains("lookup 52") {
                sh(&host.namespace, "ip rule del table 52 || true; ip rule add table 52");
            }
            host.log().find("keeps adding routing rules")
        })
        .await;
        let priority = first().split(':').next().expect("a rule").to_owned();
        host.finds(&format!("routing rule {priority}"), "(`lookup 52`)").await;
    }
}
