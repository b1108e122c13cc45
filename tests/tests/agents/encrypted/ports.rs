//! Which UDP port a node uses for WireGuard.

use std::net::UdpSocket;

use weft_datapath::kernel::namespace::run_in;
use weft_tests::encrypted::paths::founder_among;
use weft_tests::encrypted::wire::{VPN_PORT, WIREGUARD_PORT};
use weft_tests::encrypted::{Pair, SECRET, cluster, create_networks};
use weft_tests::testbed::{Host, Testbed, Underlay, bind_in, eventually, weft_binary};

/// Waits until the host's device has this port, and checks that the agent reports it.
async fn holds(host: &Host, port: u16) {
    eventually(&format!("{} holds port {port}", host.name), async || {
        let device = host.kernel().await.observed.wireguard?.device;
        (device.encryption.port == port).then_some(())
    })
    .await;
    let status = host.client.encryption_status().await.expect("a status");
    assert_eq!(status.wireguard_port, Some(port));
}

async fn restart(host: &mut Host, more: &[&str]) {
    host.stop();
    host.start(more);
    host.answers().await;
}

fn start_vpn(host: &Host) -> UdpSocket {
    bind_in(&host.namespace, || UdpSocket::bind(("0.0.0.0", VPN_PORT)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_holds_its_port_without_containers_and_a_new_host_follows_its_inviter() {
    let mut testbed = founder_among(Underlay::V4, 4).await;
    holds(&testbed.hosts[0], WIREGUARD_PORT).await;
    restart(&mut testbed.hosts[0], &["--wireguard-port", "51820"]).await;
    holds(&testbed.hosts[0], VPN_PORT).await;
    restart(&mut testbed.hosts[0], &[]).await;
    testbed.hosts[0].is_one_of(1).await;
    restart(&mut testbed.hosts[2], &["--wireguard-port", "7000"]).await;
    let _vpn = start_vpn(&testbed.hosts[3]);
    for host in 1..4 {
        testbed.invite_and_join(0, host, &[]).done();
    }
    for (host, port) in testbed.hosts.iter().zip([VPN_PORT, VPN_PORT, 7000, WIREGUARD_PORT]) {
        holds(host, port).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_with_a_port_that_is_in_use_keeps_the_containers_device() {
    let mut testbed = cluster(2).await;
    let pair = Pair::attach(&testbed, SECRET).await;
    pair.talk().await;
    let host = &mut testbed.hosts[0];
    let (_vpn, before) = (start_vpn(host), host.wireguard_namespace());
    restart(host, &["--wireguard-port", "51820"]).await;
    host.finds("encryption", "UDP port 51820").await;
    assert_eq!(host.wireguard_namespace().inode(), before.inode());
    restart(host, &["--wireguard-port", "7951"]).await;
    pair.talk().await;
}

mod tier_ci {
    use weft_api::control::CheckStatus;
    use weft_tests::testbed::{Cut, Release};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_port_that_is_in_use_is_the_only_reported_cause() {
        let mut testbed = cluster(2).await;
        let pair = Pair::attach(&testbed, SECRET).await;
        pair.talk().await;
        // The kernel's device keeps its port if it cannot get the new one.
        testbed.cut(&[Cut::Port(WIREGUARD_PORT)]);
        let host = &mut testbed.hosts[0];
        let vpn = start_vpn(host);
        restart(host, &["--wireguard-port", "51820"]).await;
        host.finds("encryption", "UDP port 51820").await;
        host.is_one_of(2).await;
        host.weft(&["ping", "h2", "--count", "1"]).refuses(&["UDP port 51820 of this host"]);
        drop(vpn);
        holds(host, VPN_PORT).await;
        let checks = host.doctor().checks;
        let repairs = checks.iter().find(|it| it.check == "repairs").expect("the check");
        assert_eq!(repairs.status, CheckStatus::Ok, "{repairs:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgraded_node_keeps_the_port_that_it_has_used() {
        let mut testbed = Testbed::cluster_of_last_release(2).await;
        create_networks(&testbed).await;
        let pair = Pair::attach(&testbed, SECRET).await;
        pair.talk().await;
        let pings = pair.near.0.stream_to(pair.far()[0]);
        testbed.upgrade_to(&weft_binary()).await;
        pings.lost_nothing().await;
        for host in &testbed.hosts {
            holds(host, VPN_PORT).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgraded_node_leaves_the_port_to_its_vpn_also_if_it_starts_first() {
        let mut testbed = Testbed::cluster_of_last_release(2).await;
        testbed.upgrade_to(&weft_binary()).await;
        let vpn = start_vpn(&testbed.hosts[0]);
        testbed.hosts[0].weft(&["network", "create", SECRET]).done();
        testbed.hosts[0].weft(&["network", "encrypt", SECRET]).done();
        holds(&testbed.hosts[0], WIREGUARD_PORT).await;
        holds(&testbed.hosts[1], VPN_PORT).await;
        let pair = Pair::attach(&testbed, SECRET).await;
        pair.talk().await;

        drop(vpn);
        restart(&mut testbed.hosts[0], &[]).await;
        testbed.settled().await;
        holds(&testbed.hosts[0], WIREGUARD_PORT).await;
        let bound = run_in(&testbed.hosts[0].namespace, || UdpSocket::bind(("0.0.0.0", VPN_PORT)));
        bound.expect("the namespace").expect("the VPN's port is free");
        pair.talk().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rollback_leaves_the_port_to_the_hosts_vpn() {
        let (release, mut testbed) = (Release::Last.binary(), cluster(2).await);
        let pair = Pair::attach(&testbed, SECRET).await;
        pair.talk().await;
        let _vpn = start_vpn(&testbed.hosts[0]);
        let pings = pair.near.0.stream_to(pair.far()[0]);
        testbed.replace_agent(0, &release).await;
        pings.lost_nothing().await;
        let _later = testbed.attach(0, SECRET, "later").await;
        pair.talk().await;
    }
}
