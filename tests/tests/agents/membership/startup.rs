//! Starts on a host that has changed or is not ready, and the source address of packets to peers.

use std::fs;
use std::net::{TcpStream, UdpSocket};

use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{GOSSIP_PORT, Host, Testbed, Underlay, eventually};

use super::fixture::{Pair, accept, invite, ip, start};

/// Returns a cluster whose second node runs without `advertise`.
async fn cluster_with_detected_address() -> Testbed {
    let mut testbed = Testbed::cluster(2).await;
    let host = &mut testbed.hosts[1];
    host.stop();
    ip(host, "route add default dev eth0");
    host.detect_address();
    start(host, &[]).await;
    testbed
}

async fn waits_for(host: &mut Host, words: &str) {
    eventually(&format!("`weft status` reports a wait for {words}"), async || {
        assert_eq!(host.ended(), None, "the agent gave up");
        let error = host.weft(&["status"]).stderr;
        (error.contains("waiting to start") && error.contains(words)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_keeps_its_address_when_the_host_gains_another() {
    let mut testbed = cluster_with_detected_address().await;
    let host = &mut testbed.hosts[1];
    ip(host, "address add 198.18.7.102/24 dev eth0");
    host.stop();
    start(host, &[]).await;
    assert_eq!(host.client.status().await.unwrap().advertise.ip(), host.address());
    host.finds_well("next start").await;
    host.stop();
    let checked = host.run_agent(&mut host.agent_command(&["--check"]));
    assert!(checked.stdout.contains("198.18.7.2 "), "{checked:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_serves_its_containers_until_its_address_returns() {
    let mut testbed = cluster_with_detected_address().await;
    let pair = Pair::attach(&testbed).await;
    let host = &mut testbed.hosts[1];
    host.stop();
    ip(host, "-4 address flush dev eth0");
    ip(host, "-6 route add default dev eth0");
    start(host, &[]).await;
    host.finds("address", "198.18.7.2 is on no interface").await;
    let (local, _) = testbed.attach(1, "blue", "local").await;
    local.reaches(&[pair.server]).await;
    ip(&testbed.hosts[1], "address add 198.18.7.2/24 dev eth0");
    testbed.settled().await;
    pair.connects().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_waits_for_the_interface_that_it_advertises() {
    let mut testbed = Testbed::cluster(1).await;
    let host = &mut testbed.hosts[0];
    host.stop();
    host.start(&["--advertise", "vpn0"]);
    waits_for(host, "interface `vpn0`").await;
    ip(host, "-4 address flush dev eth0");
    ip(host, "link add vpn0 up type bridge");
    ip(host, "address add 198.18.9.1/24 dev vpn0");
    host.answers().await;
    assert_eq!(host.client.status().await.unwrap().advertise.ip().to_string(), "198.18.9.1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_waits_for_its_port() {
    let mut testbed = Testbed::cluster(1).await;
    let host = &mut testbed.hosts[0];
    host.stop();
    let port = run_in(&host.namespace, || UdpSocket::bind(("0.0.0.0", GOSSIP_PORT)));
    let port = port.unwrap().unwrap();
    for is_killed in [false, true] {
        host.start(&[]);
        waits_for(host, "port `0.0.0.0:7950`").await;
        if is_killed {
            host.kill()
        } else {
            host.stop()
        }
        host.weft(&["status"]).fails(1, "no agent runs here");
    }
    host.start(&[]);
    waits_for(host, "port `0.0.0.0:7950`").await;
    drop(port);
    host.is_one_of(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_runs_until_its_metrics_address_arrives() {
    let mut testbed = Testbed::cluster(1).await;
    let (host, address) = (&mut testbed.hosts[0], "198.18.7.101:9750");
    host.stop();
    start(host, &["--metrics", address]).await;
    ip(host, "address add 198.18.7.101/24 dev eth0");
    let connect = async || run_in(&host.namespace, || TcpStream::connect(address)).unwrap().ok();
    eventually("the metrics port is open", connect).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_waits_for_a_default_route_but_does_not_guess_its_address() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    testbed.add_host().await;
    let host = &mut testbed.hosts[0];
    host.detect_address();
    host.start(&[]);
    waits_for(host, "no default route").await;
    ip(host, "route add default dev eth0");
    host.answers().await;
    ip(host, "address add 198.18.7.101/24 dev eth0");
    host.finds("next start", "several addresses").await;
    host.stop();
    host.run_agent(&mut host.agent_command(&[])).fails(2, "several addresses");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_warns_about_a_configuration_that_would_break_the_next_start() {
    let mut testbed = Testbed::cluster(1).await;
    let config = testbed.path("edited.toml");
    fs::write(&config, "").unwrap();
    let host = &mut testbed.hosts[0];
    host.stop();
    start(host, &["--config", config.to_str().unwrap()]).await;
    for (text, words) in [("colour = 1", "colour"), ("local_address = '198.18.7.9'", "198.18.7.9")]
    {
        fs::write(&config, text).unwrap();
        host.finds("next start", words).await;
    }
    fs::write(&config, "").unwrap();
    host.finds_well("next start").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn packets_to_peers_leave_from_the_advertised_address() {
    for (underlay, family, other, prefix) in [
        (Underlay::V4, "ip", "198.18.7.102", "198.18.7.0/25"),
        (Underlay::V6, "ip6", "fd00:198:18:7::102", "fd00:198:18:7::/80"),
    ] {
        let mut testbed = Testbed::cluster_on(underlay, 1).await;
        let number = testbed.add_host().await;
        let flags = if underlay == Underlay::V6 { " nodad" } else { "" };
        ip(&testbed.hosts[number], &format!("address add {other} dev eth0{flags}"));
        ip(&testbed.hosts[number], &format!("route add {prefix} dev eth0 src {other}"));
        let rule = format!("{family} saddr {other} meta l4proto {{ tcp, udp }} counter");
        let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
        testbed.hosts[0].run("nft", &[&format!("table inet wall {{ {chain}; }}")]);
        start(&mut testbed.hosts[number], &[]).await;
        accept(&testbed.hosts[number], &invite(&testbed, "invitation", &[])).done();
        testbed.settled().await;
        Pair::attach(&testbed).await;
        testbed.hosts[number].doctor();
        let counted = testbed.hosts[0].nft("list table inet wall").stdout;
        assert!(counted.contains("counter packets 0 "), "{counted}");
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_boots_with_a_new_address_and_a_new_port() {
        let mut testbed = Testbed::cluster(1).await;
        let host = &mut testbed.hosts[0];
        host.stop();
        host.detect_address();
        // The agent recognises a boot by the absence of this file.
        fs::remove_file(host.run_dir().join("weft.sock.places")).unwrap();
        ip(host, "-4 address flush dev eth0");
        ip(host, "address add 198.18.7.101/24 dev eth0");
        ip(host, "route add default dev eth0");
        start(host, &["--port", "7951"]).await;
        let advertise = host.client.status().await.unwrap().advertise;
        assert_eq!(advertise.to_string(), "198.18.7.101:7951");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_leaves_a_floating_address_when_its_own_returns() {
        let mut testbed = cluster_with_detected_address().await;
        let pair = Pair::attach(&testbed).await;
        let host = &mut testbed.hosts[1];
        host.stop();
        ip(host, "-4 address flush dev eth0");
        ip(host, "address add 198.18.7.102/24 dev eth0");
        ip(host, "route add default dev eth0");
        start(host, &[]).await;
        ip(host, "address add 198.18.7.2/24 dev eth0");
        eventually("the node advertises its own address", async || {
            (host.client.status().await.ok()?.advertise.ip() == host.address()).then_some(())
        })
        .await;
        testbed.settled().await;
        pair.connects().await;
    }
}
