//! A node accepts VXLAN packets only from members, whichever source address NAT gives them.

use std::net::IpAddr;
use std::time::Duration;

use weft_tests::testbed::policy::{Labelled, Sender, Sink, send};
use weft_tests::testbed::{Host, Release, Testbed, Underlay, knows, weft_binary};

use super::fixture::{PORT, arrives, never_arrives, sh, stops, udp};

/// Lets `outsider` send into the first host's only network, without knowing a MAC address.
async fn tunnel(testbed: &Testbed, outsider: usize, to: IpAddr) {
    let kernel = testbed.hosts[0].kernel().await;
    let mut devices = kernel.observed.namespaces.values().flat_map(|there| there.vxlans.values());
    let (vni, host) = (devices.next().expect("a tunnel").shape.vni, testbed.hosts[0].address());
    let script = format!(
        "ip link add vx up type vxlan id {vni} remote {host} dstport 4789
         ip address add 10.62.0.222/24 dev vx; ip neigh add {to} lladdr ff:ff:ff:ff:ff:ff dev vx"
    );
    sh(&testbed.hosts[outsider].namespace, &script);
}

async fn container(testbed: &Testbed, host: usize) -> Labelled {
    knows(&testbed.hosts[host].client, "blue").await;
    testbed.container(host, &format!("on-{host}"), "blue")
}

/// Starts the agent of a host that is not in the cluster, and joins it.
async fn join(testbed: &mut Testbed, host: usize) {
    testbed.hosts[host].start(&[]);
    testbed.hosts[host].answers().await;
    testbed.join(host).await;
}

fn create_network(testbed: &Testbed) {
    let create = ["network", "create", "blue", "--internal", "--subnet", "10.62.0.0/24"];
    testbed.hosts[0].weft(&create).done();
}

async fn outsider_is_blocked(mut testbed: Testbed) {
    let outsider = testbed.add_host().await;
    create_network(&testbed);
    let server = container(&testbed, 0).await;
    let to = [server.at(PORT).ip()];
    tunnel(&testbed, outsider, to[0]).await;
    let sender = udp(&testbed.hosts[outsider].namespace, "::", 0);
    let receiver = udp(server.namespace(), "::", PORT);
    never_arrives(&sender, &to, &receiver).await;
    testbed.hosts[0].reload_ruleset().await;
    stops(&sender, &to, &receiver).await;
    sh(&testbed.hosts[0].namespace, "nft flush ruleset");
    stops(&sender, &to, &receiver).await;

    // The filter has no gap while the agent is down or starts.
    let mut sink = Sink::on(server.namespace(), PORT + 1);
    let pause = ("outsider", Duration::from_millis(1));
    let flood = Sender::start(&testbed.hosts[outsider].namespace, server.at(PORT + 1), pause);
    for end in [Host::kill, Host::stop] {
        end(&mut testbed.hosts[0]);
        never_arrives(&sender, &to, &receiver).await;
        testbed.hosts[0].start(&[]);
        testbed.settled().await;
    }
    assert!(flood.end() > 0 && sink.count("outsider") == 0);

    // Another program's tunnel on the same port, such as Docker's overlay, works.
    let [host, other] = &testbed.hosts[..] else { panic!("two hosts") };
    for (number, local, remote) in [(1, host, other.address()), (2, other, host.address())] {
        let script = format!(
            "ip link add other up type vxlan id 4097 remote {remote} dstport 4789
             ip address add 10.99.0.{number}/24 dev other"
        );
        sh(&local.namespace, &script);
    }
    arrives(&sender, &[IpAddr::from([10, 99, 0, 1])], &udp(&host.namespace, "::", PORT)).await;

    let config = testbed.path("open.toml");
    std::fs::write(&config, "vxlan_members_only = false").expect("a file");
    testbed.hosts[0].stop();
    testbed.hosts[0].start(&["--config", config.to_str().expect("a path")]);
    arrives(&sender, &to, &receiver).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_is_not_a_member_cannot_send_into_a_network() {
    outsider_is_blocked(Testbed::cluster(1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_behind_nat_is_accepted_from_its_first_packet() {
    let mut testbed = Testbed::cluster(2).await;
    create_network(&testbed);
    // The new member joins through the first host, so it has no reason to dial the second.
    let server = container(&testbed, 1).await;
    let mut sink = Sink::on(server.namespace(), PORT);
    let new = testbed.add_host().await;
    testbed.hosts[new].translate_sources(200, 200);
    join(&mut testbed, new).await;
    let client = container(&testbed, new).await;
    send(client.namespace(), server.at(PORT), "first");
    sink.receives("first", 1).await;

    // The address is stored, so it is accepted while the member's agent is down.
    let to = [server.at(PORT).ip()];
    testbed.hosts[new].kill();
    testbed.hosts[1].kill();
    sh(&testbed.hosts[1].namespace, "nft flush ruleset");
    testbed.hosts[1].start(&[]);
    testbed.settled().await;
    client.sandbox.reaches(&to).await;
    testbed.hosts[new].start(&[]);
    testbed.settled().await;

    let unknown = testbed.hosts[new].translate_sources(201, 200);
    testbed.hosts[1].finds("tunnel h3", &format!("rejects VXLAN packets from {unknown}")).await;
    client.sandbox.reaches_none_of(&to).await;
    testbed.hosts[new].translate_sources(201, 201);
    testbed.hosts[1].finds_well("tunnels").await;
    client.sandbox.reaches(&to).await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_behind_nat_and_the_filter_survive_an_upgrade_and_a_rollback() {
        let (mut testbed, older) = (Testbed::new(Underlay::V4).await, Release::Last.binary());
        for _ in 0..2 {
            let host = testbed.add_host().await;
            testbed.hosts[host].install(&older);
        }
        testbed.hosts[1].translate_sources(200, 200);
        testbed.found(&[]).await;
        let outsider = testbed.add_host().await;
        create_network(&testbed);
        let (server, client) = (container(&testbed, 0).await, container(&testbed, 1).await);
        let to = [server.at(PORT).ip()];
        tunnel(&testbed, outsider, to[0]).await;
        let sender = udp(&testbed.hosts[outsider].namespace, "::", 0);
        let receiver = udp(server.namespace(), "::", PORT);
        stops(&sender, &to, &receiver).await;
        client.sandbox.reaches(&to).await;

        let stream = client.sandbox.stream_to(to[0]);
        for program in [weft_binary(), older] {
            testbed.hosts[0].stop();
            testbed.hosts[0].install(&program);
            testbed.hosts[0].start(&[]);
            testbed.settled().await;
            stops(&sender, &to, &receiver).await;
        }
        stream.lost_nothing().await;
    }
}

mod tier_long {
    use super::*;
    use crate::port_filter::launcher_without_bpf;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_that_is_not_a_member_is_blocked_on_an_ipv6_underlay() {
        outsider_is_blocked(Testbed::cluster_on(Underlay::V6, 1).await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_that_is_not_a_member_is_blocked_without_ebpf() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        let (host, launcher) = (testbed.add_host().await, launcher_without_bpf(&testbed));
        testbed.hosts[host].install(&launcher);
        testbed.found(&[]).await;
        outsider_is_blocked(testbed).await;
    }
}
