//! Captures a host's underlay traffic, with and without a working WireGuard device. An unencrypted
//! network next to the encrypted one shows that the capture would detect a leak.

use std::time::Duration;

use weft_agent_daemon::control::Detail;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::{link, namespace};
use weft_planner::wireguard::NAMESPACE;

use super::wire::{self, Capture};
use super::{PLAIN, Pair, SECRET, cluster};
use crate::testbed::{Testbed, eventually};

/// Checks that no plaintext leaves or arrives, also after faults of the device, and that traffic
/// continues while the agents are down for `downtime`.
pub async fn no_plaintext_leaves_or_arrives(downtime: Duration) {
    let mut testbed = cluster(3).await;
    let secret = Pair::attach(&testbed, SECRET).await;
    let plain = Pair::attach(&testbed, PLAIN).await;
    only_ciphertext_is_on_the_wire(&testbed, &secret, &plain).await;
    forged_packets_do_not_arrive(&testbed, &secret, &plain).await;
    nothing_leaks_without_the_device(&mut testbed, &secret, &plain).await;
    traffic_outlives_agents(&mut testbed, &secret, downtime).await;
}

async fn only_ciphertext_is_on_the_wire(testbed: &Testbed, secret: &Pair, plain: &Pair) {
    eventually("a capture includes a background probe", async || {
        let capture = Capture::on(&testbed.hosts[0]);
        secret.talk().await;
        secret.near.0.reaches_in_full(&secret.far(), 1390).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let seen = capture.end();
        assert_eq!(seen.plain, 0, "cleartext packets of an encrypted network");
        assert!(seen.encrypted > 0);
        (seen.probes > 0).then_some(())
    })
    .await;
    assert_eq!(secret.near.0.link("eth0").await.mtu, 1390);
    let capture = Capture::on(&testbed.hosts[0]);
    plain.talk().await;
    plain.near.0.reaches_in_full(&plain.far(), 1450).await;
    assert!(capture.end().plain > 0, "the capture contains cleartext packets");
}

async fn forged_packets_do_not_arrive(testbed: &Testbed, secret: &Pair, plain: &Pair) {
    let victim = &testbed.hosts[0];
    for (pair, network, arrives) in [(secret, SECRET, false), (plain, PLAIN, true)] {
        let known = victim.client.network(network, Detail::Plain).await.expect("the network");
        let (sandbox, endpoint) = &pair.near;
        let arrived =
            wire::forge(&testbed.hosts[2], victim, known.subnets[0].vni, endpoint, sandbox);
        assert_eq!(arrived, arrives, "a forged packet to {network}");
    }
}

async fn nothing_leaks_without_the_device(testbed: &mut Testbed, secret: &Pair, plain: &Pair) {
    let host = &mut testbed.hosts[0];
    for fault in ["down", "gone", "without its namespace"] {
        let capture = Capture::on(host);
        // Freeze the agent, because it could otherwise repair the fault at any moment.
        host.freeze();
        {
            let device = host.wireguard_device().await;
            let mut inside = Connection::open(&host.wireguard_namespace()).await.expect("netlink");
            match fault {
                "down" => link::set_down(&mut inside, &device).await.expect("a device"),
                "gone" => link::remove(&mut inside, &device).await.expect("a device"),
                _ => {
                    let pin = host.run_dir().join("netns").join(NAMESPACE);
                    link::remove(&mut inside, &device).await.expect("a device");
                    namespace::unpin(pin).expect("a pin");
                }
            }
        }
        secret.are_silent().await;
        host.thaw();
        plain.talk().await;
        secret.talk().await;
        let seen = capture.end();
        assert_eq!(seen.plain_of(&secret.far()), 0, "with the device {fault}");
        assert!(seen.plain > 0, "the capture contains cleartext packets");
    }
}

async fn traffic_outlives_agents(testbed: &mut Testbed, secret: &Pair, time: Duration) {
    let ping = secret.near.0.stream_to(secret.far()[0]);
    for host in &mut testbed.hosts[..2] {
        host.kill();
    }
    tokio::time::sleep(time).await;
    for host in &mut testbed.hosts[..2] {
        host.start(&[]);
        host.answers().await;
    }
    testbed.settled().await;
    ping.lost_nothing().await;
}
