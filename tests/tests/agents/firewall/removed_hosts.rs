//! Containers that keep running on the host of a forgotten node, while other hosts may send VXLAN.

use std::net::IpAddr;
use std::time::Duration;

use weft_tests::testbed::policy::{Sender, Sink};
use weft_tests::testbed::{Testbed, Underlay, addresses, eventually, knows};

use super::fixture::{PORT, arrives, never_arrives, sh, stops, udp};

async fn is_blocked_until_it_joins_again(underlay: Underlay) {
    let mut testbed = Testbed::configured_on(underlay, 2, "vxlan_members_only = false").await;
    let config = testbed.config();
    testbed.hosts[0].weft(&["network", "create", "blue"]).done();
    knows(&testbed.hosts[1].client, "blue").await;
    let (server, endpoint) = testbed.attach(0, "blue", "server").await;
    let (client, _) = testbed.attach(1, "blue", "client").await;
    let (sender, receiver) =
        (udp(client.namespace(), "::", 0), udp(server.namespace(), "::", PORT));
    let to = addresses(&endpoint);
    arrives(&sender, &to, &receiver).await;

    testbed.hosts[1].kill();
    let host = &testbed.hosts[0];
    let forget = async || (host.weft(&["forget", "--force", "h2"]).code == 0).then_some(());
    eventually("the node is forgotten", forget).await;
    stops(&sender, &to, &receiver).await;
    host.reload_ruleset().await;
    stops(&sender, &to, &receiver).await;
    let flush_set =
        "nft flush set inet weft-guard forgotten4 \\; flush set inet weft-guard forgotten6";
    let dormant = "nft add table inet weft-guard '{ flags dormant; }'";
    for change in ["nft flush ruleset", flush_set, dormant] {
        sh(&host.namespace, change);
        stops(&sender, &to, &receiver).await;
    }

    // The block has no gap while the agent restarts.
    let mut sink = Sink::on(server.namespace(), PORT + 1);
    let pause = ("removed", Duration::from_millis(1));
    let flood = Sender::start(client.namespace(), (to[0], PORT + 1).into(), pause);
    testbed.hosts[0].kill();
    testbed.hosts[0].start(&["--config", &config]);
    testbed.hosts[0].is_one_of(1).await;
    never_arrives(&sender, &to, &receiver).await;
    assert!(flood.end() > 0 && sink.count("removed") == 0);
    let (host, removed) = (&testbed.hosts[0], &testbed.hosts[1]);

    // Another program's tunnel on the same port, such as Docker's overlay, keeps working.
    for (number, local, remote) in [(1, host, removed.address()), (2, removed, host.address())] {
        let script = format!(
            "ip link add other up type vxlan id 4097 remote {remote} dstport 4789
             ip address add 10.99.0.{number}/24 dev other"
        );
        sh(&local.namespace, &script);
    }
    let other = [IpAddr::from([10, 99, 0, 1])];
    arrives(&udp(&removed.namespace, "::", 0), &other, &udp(&host.namespace, "::", PORT)).await;

    testbed.hosts[1].start(&["--config", &config]);
    testbed.hosts[0].is_one_of(2).await;
    testbed.settled().await;
    knows(&testbed.hosts[1].client, "blue").await;
    let (new, _) = testbed.attach(1, "blue", "new").await;
    new.reaches(&to).await;
    // A stopped agent's packets take the bridge path, and so pass the firewall.
    testbed.hosts[0].stop();
    new.reaches(&to).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_host_is_blocked_until_it_joins_again() {
    is_blocked_until_it_joins_again(Underlay::V4).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forgotten_host_is_blocked_on_an_ipv6_underlay() {
        is_blocked_until_it_joins_again(Underlay::V6).await;
    }
}
