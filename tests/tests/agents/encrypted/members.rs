//! Encrypted traffic while hosts change their addresses and keys.

use weft_api::control::{ForgetRequest, LeaveRequest, RotateRequest};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::{address, link};
use weft_tests::encrypted::{Pair, SECRET, cluster, encrypted};
use weft_tests::testbed::{Testbed, Underlay, addresses, eventually};

async fn hosts_move(testbed: &mut Testbed, secret: &Pair) {
    // Restart the agent with another address.
    let (host, moved) = (&mut testbed.hosts[1], "198.18.7.102");
    let mut connection = Connection::open(&host.namespace).await.expect("netlink");
    let uplink = link::get(&mut connection, "eth0").await.expect("an uplink").index;
    let address = format!("{moved}/24").parse().expect("an address");
    address::add(&mut connection, uplink, address).await.expect("an address");
    host.stop();
    host.start(&["--advertise", moved]);
    host.answers().await;
    secret.talk().await;
    // Rejoin as a new node on the same host, with new keys.
    testbed.hosts[2].client.leave(&LeaveRequest::default()).await.expect("a leave");
    testbed.join(2).await;
    let (third, _) = testbed.attach(2, SECRET, "third").await;
    third.reaches(&secret.far()).await;
    testbed.hosts[2].detach("third").await;
    testbed.hosts[2].client.leave(&LeaveRequest::default()).await.expect("a leave");
    testbed.hosts[2].stop();
    let own = testbed.translate(2).await;
    let config = testbed.path("translated.toml");
    std::fs::write(&config, format!("local_address = \"{own}\"\n")).expect("a file");
    testbed.hosts[2].start(&["--config", config.to_str().expect("a path")]);
    testbed.hosts[2].answers().await;
    testbed.join(2).await;
    let (behind, endpoint) = testbed.attach(2, SECRET, "behind").await;
    behind.reaches(&secret.far()).await;
    secret.near.0.reaches(&addresses(&endpoint)).await;
    testbed.hosts[2].detach("behind").await;
}

async fn keys_are_rotated(testbed: &mut Testbed, secret: &Pair) {
    let thief = testbed.attach(2, SECRET, "thief").await;
    thief.0.reaches(&secret.far()).await;
    let ping = secret.near.0.stream_to(secret.far()[0]);
    testbed.hosts[0].client.rotate_key(&RotateRequest::default()).await.expect("a new key");
    ping.lost_nothing().await;
    // Remove a node with `weft forget` after killing only its agent. Its WireGuard tunnel and its
    // container keep running.
    let forgotten = testbed.hosts[2].client.status().await.expect("a status").node;
    testbed.hosts[2].kill();
    let request = ForgetRequest {
        nodes: vec![forgotten.expect("a member").to_string()],
        ..ForgetRequest::default()
    };
    eventually("the third host is forgotten", async || {
        testbed.hosts[0].client.forget(&request).await.ok()
    })
    .await;
    eventually("one peer is left", async || {
        let device = testbed.hosts[1].kernel().await.observed.wireguard?;
        (device.device.encryption.peers.len() == 1).then_some(())
    })
    .await;
    thief.0.reaches_none_of(&secret.far()).await;
    secret.talk().await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn tunnels_follow_new_addresses_and_keys_and_exclude_a_forgotten_node() {
        let mut testbed = cluster(3).await;
        let secret = Pair::attach(&testbed, SECRET).await;
        secret.talk().await;
        hosts_move(&mut testbed, &secret).await;
        keys_are_rotated(&mut testbed, &secret).await;
    }
}

mod tier_long {
    use super::*;

    /// Both hosts' routes prefer a second address, from which the peer accepts nothing.
    #[tokio::test(flavor = "multi_thread")]
    async fn packets_leave_from_the_advertised_address() {
        for (underlay, family, others, route) in [
            (Underlay::V4, "ip", ["198.18.7.101", "198.18.7.102"], "198.18.7.0/25"),
            (Underlay::V6, "ip6", ["fd00:77::1", "fd00:77::2"], "fd00:198:18:7::/80"),
        ] {
            let testbed = Testbed::cluster_on(underlay, 2).await;
            for (host, other) in testbed.hosts.iter().zip(others) {
                let ip = |line: String| host.run("ip", &line.split(' ').collect::<Vec<_>>());
                ip(format!("address add {other} dev eth0 nodad"));
                let mut route = format!("route add {route} dev eth0 src {other}");
                route.insert_str(0, if underlay == Underlay::V6 { "-6 " } else { "" });
                ip(route);
                let rule =
                    format!("{family} saddr {{ {} }} meta l4proto udp drop", others.join(","));
                let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
                host.run("nft", &[&format!("table inet wall {{ {chain}; }}")]);
            }
            let network = encrypted(SECRET, &["10.81.0.0/24"]);
            testbed.hosts[0].client.create_network(&network).await.expect("a network");
            weft_tests::testbed::knows(&testbed.hosts[1].client, SECRET).await;
            let pair = Pair::attach(&testbed, SECRET).await;
            pair.talk().await;
            pair.near.0.reaches_in_full(&pair.far(), 1300).await;
        }
    }
}
