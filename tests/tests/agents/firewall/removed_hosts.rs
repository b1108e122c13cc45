//! Containers that keep running on the host of a forgotten node.

use std::net::IpAddr;

use weft_tests::testbed::{Testbed, Underlay, addresses, eventually, knows};

use super::fixture::{PORT, arrives, sh, stops, udp};

async fn is_blocked_until_it_joins_again(underlay: Underlay) {
    let mut testbed = Testbed::cluster_on(underlay, 2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).done();
    knows(&testbed.hosts[1].client, "blue").await;
    let (server, endpoint) = testbed.attach(0, "blue", "server").await;
    let (client, _) = testbed.attach(1, "blue", "client").await;
    let (sender, receiver) =
        (udp(client.namespace(), "::", 0), udp(server.namespace(), "::", PORT));
    let to = addresses(&endpoint);
    arrives(&sender, &to, &receiver).await;

    testbed.hosts[1].kill();
    let (host, removed) = (&testbed.hosts[0], &testbed.hosts[1]);
    let forget = async || (host.weft(&["forget", "--force", "h2"]).code == 0).then_some(());
    eventually("the node is forgotten", forget).await;
    stops(&sender, &to, &receiver).await;
    let reload = "saved=$(nft list ruleset); echo \"flush ruleset; $saved\" | nft --file -";
    for change in [reload, "nft flush ruleset"] {
        sh(&host.namespace, change);
        stops(&sender, &to, &receiver).await;
    }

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

    testbed.hosts[1].start(&[]);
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
