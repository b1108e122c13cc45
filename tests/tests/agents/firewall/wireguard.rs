//! WireGuard's packets skip conntrack, unless the host's firewall or NAT needs it (ADR 100).

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_planner::wireguard::NAMESPACE;
use weft_tests::testbed::{
    Sandbox, Testbed, Underlay, addresses, eventually, kernel_has_wireguard, knows,
};

use super::fixture::sh;

const PORT: u16 = 7951;
/// Accepts gossip, and otherwise only replies.
const REPLIES_ONLY: &str = "table inet wall { chain input {
    type filter hook input priority 0; policy drop
    ct state established,related accept
    meta l4proto { tcp, udp } th dport 7950 accept
    meta l4proto ipv6-icmp accept
}; }";

/// Two hosts with one container each in an encrypted network.
struct Pair {
    near: Sandbox,
    far: Vec<IpAddr>,
    testbed: Testbed,
}

impl Pair {
    async fn on(testbed: Testbed) -> Self {
        testbed.hosts[0].weft(&["network", "create", "secret", "--encrypted"]).done();
        knows(&testbed.hosts[1].client, "secret").await;
        let (near, _) = testbed.attach(0, "secret", "near").await;
        let (_, far) = testbed.attach(1, "secret", "far").await;
        Self { near, far: addresses(&far), testbed }
    }

    /// Waits until the containers talk, and both directions of the first host's WireGuard flow have
    /// this conntrack state.
    async fn talks_in_state(&self, state: &str) {
        let host = &self.testbed.hosts[0];
        let chains = ["input", "output"].map(|hook| {
            let rule = format!("udp dport {PORT} ct state {state} counter");
            format!("chain {hook} {{ type filter hook {hook} priority -1; {rule}; }}")
        });
        // The agent takes a table with this prefix for its own, and not for a stateful firewall.
        host.nft(&format!("table inet weft-test {{ {}; }}", chains.join("; "))).done();
        eventually(&format!("WireGuard's packets are {state}"), async || {
            self.near.reaches(&self.far).await;
            (!host.nft("list table inet weft-test").stdout.contains("packets 0 ")).then_some(())
        })
        .await;
        host.nft("delete table inet weft-test").done();
    }
}

/// Whether `ethtool` shows this feature as on.
fn has_feature(namespace: &Namespace, device: &str, feature: &str) -> bool {
    sh(namespace, &format!("ethtool -k {device}")).contains(&format!("{feature}: on"))
}

#[tokio::test(flavor = "multi_thread")]
async fn wireguard_skips_conntrack_until_a_firewall_accepts_only_replies() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let pair = Pair::on(Testbed::cluster_on(underlay, 2).await).await;
        pair.talks_in_state("untracked").await;
        pair.testbed.hosts[0].nft("flush ruleset").done();
        pair.talks_in_state("untracked").await;
        pair.testbed.hosts[0].nft(REPLIES_ONLY).done();
        pair.talks_in_state("established").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_ruleset_does_not_bring_the_exemption_back_beside_a_stateful_firewall() {
    let pair = Pair::on(Testbed::cluster(2).await).await;
    let host = &pair.testbed.hosts[0];
    pair.talks_in_state("untracked").await;
    let saved = host.nft("list table inet weft-tunnels").stdout;
    host.nft(REPLIES_ONLY).done();
    pair.talks_in_state("established").await;
    host.nft(&saved).done();
    pair.talks_in_state("established").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_network_starts_behind_a_firewall_that_accepts_only_replies() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].nft(REPLIES_ONLY).done();
    Pair::on(testbed).await.talks_in_state("established").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn source_nat_applies_to_wireguard() {
    const TRANSLATED: &str = "198.18.7.101";
    let pair = Pair::on(Testbed::cluster(2).await).await;
    let [one, two] = &pair.testbed.hosts[..] else { panic!("two hosts") };
    pair.talks_in_state("untracked").await;
    let (own, peer) = (one.address(), two.address());
    one.run("ip", &["address", "add", &format!("{TRANSLATED}/24"), "dev", "eth0"]);
    let snat = format!("ip daddr {peer} udp dport != 7950 snat to {TRANSLATED}");
    one.nft(&format!(
        "table ip n {{ chain c {{ type nat hook postrouting priority 100; {snat}; }}; }}"
    ))
    .done();
    // The peer accepts WireGuard only from the translated address, and must not send first.
    let chains = format!(
        "chain i {{ type filter hook input priority 0; ip saddr {own} udp dport {PORT} drop; }}
        chain o {{ type filter hook output priority 0; ip daddr {own} udp dport {PORT} drop; }}"
    );
    two.nft(&format!("table ip wall {{ {chains}; }}")).done();
    pair.talks_in_state("established").await;
}

/// A container's own WireGuard client often has the same port as Weft, which masquerading keeps.
#[tokio::test(flavor = "multi_thread")]
async fn a_masqueraded_container_gets_replies_at_the_wireguard_port() {
    let mut testbed = Testbed::cluster(2).await;
    let outside = testbed.add_host().await;
    let masquerade = "chain c { type nat hook postrouting priority 100; oif eth0 masquerade; }";
    testbed.hosts[0].nft(&format!("table ip n {{ {masquerade}; }}")).done();
    let pair = Pair::on(testbed).await;
    pair.talks_in_state("untracked").await;
    let bind = |namespace: &Namespace| {
        let socket = run_in(namespace, || UdpSocket::bind(("0.0.0.0", PORT))).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        socket
    };
    let outside = &pair.testbed.hosts[outside];
    let (client, server) = (bind(pair.near.namespace()), bind(&outside.namespace));
    client.send_to(b"request", (outside.address(), PORT)).unwrap();
    let (_, from) = server.recv_from(&mut [0; 16]).expect("the request");
    assert_eq!(from, SocketAddr::new(pair.testbed.hosts[0].address(), PORT));
    server.send_to(b"reply", from).unwrap();
    client.recv(&mut [0; 16]).expect("the reply");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_agent_leaves_wireguard_tracked_and_the_next_one_tunes_the_devices() {
    let mut pair = Pair::on(Testbed::cluster(2).await).await;
    pair.talks_in_state("untracked").await;
    pair.testbed.hosts[0].stop();
    pair.talks_in_state("established").await;
    let host = &mut pair.testbed.hosts[0];
    let observed = host.kernel().await.observed.namespaces;
    let mut devices =
        observed.iter().flat_map(|(name, it)| it.vxlans.keys().map(move |k| (name, k)));
    let (network, vxlan) = devices.next().expect("a VXLAN device");
    let [network, wireguard] = [network.as_str(), NAMESPACE]
        .map(|name| Namespace::open(host.run_dir().join("netns").join(name)).unwrap());
    let device = host.wireguard_device().await;
    // Release 0.5.0 leaves the kernel's defaults.
    sh(&network, &format!("ethtool -K {vxlan} gro on"));
    sh(&wireguard, &format!("ethtool -K {device} sg on"));
    host.start(&[]);
    eventually("the offloads are off", async || {
        let merges = has_feature(&network, vxlan, "generic-receive-offload");
        let gathers = has_feature(&wireguard, &device, "tx-scatter-gather");
        (!merges && gathers != kernel_has_wireguard()).then_some(())
    })
    .await;
    pair.talks_in_state("untracked").await;
}
