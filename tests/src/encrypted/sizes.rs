//! The largest packets and the largest configuration of a WireGuard device.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_datapath::executor::Executor;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::{link, namespace};
use weft_planner::op::KernelOp;
use weft_planner::wireguard::{Encryption, Peer, PublicKey, Secret, Wireguard};

use super::{Pair, SECRET, SECRET_SUBNET, encrypted};
use crate::testbed::{Capture, Testbed, Underlay, eventually, knows};

/// Checks that containers follow the uplink's MTU, and that WireGuard's padding of their largest
/// packets causes no fragments.
///
/// # Panics
/// The check fails.
pub async fn full_packets_are_not_fragmented() {
    for (underlay, overhead) in [(Underlay::V4, 110), (Underlay::V6, 150)] {
        let testbed = Testbed::cluster_on(underlay, 2).await;
        let network = encrypted(SECRET, &[SECRET_SUBNET, "fd61::/64"]);
        testbed.hosts[0].client.create_network(&network).await.expect("an encrypted network");
        knows(&testbed.hosts[1].client, SECRET).await;
        let secret = Pair::attach(&testbed, SECRET).await;
        for uplink in [1500, 1450, 1500] {
            follow_uplink(&testbed, &secret, uplink, uplink - overhead).await;
        }
    }
}

async fn follow_uplink(testbed: &Testbed, secret: &Pair, uplink: u32, inside: u32) {
    for host in &testbed.hosts {
        let mut connection = Connection::open(&host.namespace).await.expect("netlink");
        link::set_mtu(&mut connection, "eth0", uplink).await.expect("an uplink");
    }
    for (sandbox, _) in [&secret.near, &secret.far] {
        eventually(&format!("the container's MTU is {inside}"), async || {
            (sandbox.link("eth0").await.mtu == inside).then_some(())
        })
        .await;
    }
    let capture = Capture::on(&testbed.hosts[0].namespace);
    secret.near.0.reaches_in_full(&secret.far(), inside).await;
    let seen = capture.end();
    assert!(seen.packets > 0 && seen.fragments == 0, "with an MTU of {uplink}: {seen:?}");
}

/// Configures the peers of a large cluster and reads them back.
///
/// # Panics
/// The check fails.
pub async fn a_thousand_peers_are_set() {
    let directory = tempfile::tempdir().expect("a directory");
    let host = namespace::make_anonymous().expect("a namespace");
    let mut executor = Executor::new_in(host, directory.path()).expect("an executor");
    let peer = |n: u16| {
        let vtep = IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, n + 2]);
        let endpoint = (vtep, 51820).into();
        let mut key = [9; 32];
        key[..2].copy_from_slice(&n.to_be_bytes());
        let preshared = Secret::from_bytes([5; 32]);
        (PublicKey::from_bytes(key), Peer { vtep, endpoint, preshared })
    };
    // This key is already clamped for Curve25519, so WireGuard stores it unchanged.
    let private = Secret::from_bytes([0x40; 32]);
    let encryption = Encryption { private, port: 51820, peers: (0..1000).map(peer).collect() };
    let vtep = IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 1]);
    let device = Box::new(Wireguard { vtep, mtu: 1420, encryption });
    let set = KernelOp::EnsureWireguard { device: device.clone(), moved: BTreeSet::new() };
    let failures = executor.apply(vec![set]).await;
    assert!(failures.is_empty(), "{failures:?}");
    let found = executor.observe().await.expect("the kernel can be read").wireguard;
    assert_eq!(found.expect("the device").device, *device);
    let failures = executor.apply(vec![KernelOp::RemoveWireguard]).await;
    assert!(failures.is_empty(), "{failures:?}");
}
