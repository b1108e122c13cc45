//! The learned source address of a member behind NAT, which 0.5.0 first stored (ADR 70).

use std::path::Path;

use weft_tests::testbed::policy::{Sink, send};
use weft_tests::testbed::{Recording, Testbed, Underlay, eventually, knows};

use super::{HOSTS, restore_hosts, store_hosts};

const NAME: &str = "nat";
/// The last octet of the address that NAT gives the second host, and of one that no member has.
const LEARNED: u8 = 200;
const UNKNOWN: u8 = 201;
const PORT: u16 = 53;

async fn record(directory: &Path) {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..HOSTS {
        testbed.add_host().await;
    }
    testbed.hosts[1].translate_sources(LEARNED, LEARNED);
    testbed.found(&[]).await;
    let create = ["network", "create", "blue", "--internal", "--subnet", "10.76.0.0/24"];
    testbed.hosts[0].weft(&create).done();
    knows(&testbed.hosts[1].client, "blue").await;
    let (server, client) =
        (testbed.container(0, "server", "blue"), testbed.container(1, "client", "blue"));
    client.sandbox.reaches(&server.addresses).await;
    store_hosts(&mut testbed, directory);
}

/// Checks that the first host accepts VXLAN packets from the learned address, and from no unknown
/// one. The member's agent stays down, so that the address can only come from the state file.
async fn check_restore(recording: &Path) {
    let mut testbed = restore_hosts(recording).await;
    testbed.hosts[0].start(&[]);
    testbed.settled().await;
    let [host, member] = &testbed.hosts[..] else { panic!("two hosts") };
    let server = testbed.container(0, "restored", "blue");
    let mut sink = Sink::on(server.namespace(), PORT);

    // This device stands for the one that the member's agent would have left.
    let vni = knows(&host.client, "blue").await.subnets[0].vni;
    let (remote, ip, mac) = (host.address(), server.addresses[0], server.mac);
    let script = format!(
        "ip link add vx up type vxlan id {vni} remote {remote} dstport 4789
         ip address add 10.76.0.222/24 dev vx; ip neigh add {ip} lladdr {mac} dev vx"
    );
    member.run("sh", &["-ec", &script]);
    let mut is_accepted = async |text: &str| {
        member.translate_sources(LEARNED, LEARNED);
        eventually("a packet from the learned address arrives", async || {
            send(&member.namespace, server.at(PORT), text);
            (sink.count(text) > 0).then_some(())
        })
        .await;
    };
    is_accepted("before").await;
    member.translate_sources(UNKNOWN, LEARNED);
    send(&member.namespace, server.at(PORT), "unknown");
    is_accepted("after").await;
    assert_eq!(sink.count("unknown"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_address_that_0_5_0_learned_is_accepted() {
    check_restore(Recording::unpack("19ba538e", NAME).path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_address_that_0_6_0_learned_is_accepted() {
    check_restore(Recording::unpack("2b9e6488", NAME).path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_address_that_rebooted_hosts_learned_is_accepted() {
    let recording = Recording::create();
    record(recording.path()).await;
    recording.save(NAME);
    check_restore(recording.path()).await;
}
