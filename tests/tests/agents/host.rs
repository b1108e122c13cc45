//! Changes that other programs make to a host: the agent repairs them, adapts to them, or reports
//! them in `weft doctor`.

use ipnetwork::IpNetwork;
use weft_api::control::{EndpointResource, NetworkCreate, SubnetRequest};
use weft_datapath::kernel::address;
use weft_datapath::kernel::connection::Connection;
use weft_tests::testbed::{Host, Testbed, eventually, knows};

fn dual_stack(name: &str) -> NetworkCreate {
    NetworkCreate { ipv6: true, ..NetworkCreate::named(name) }
}

#[tokio::test(flavor = "multi_thread")]
async fn sysctls_that_egress_needs_are_repaired() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    let (sandbox, _) = testbed.attach(0, "blue", "web").await;
    let outside = testbed.hosts[1].addresses();
    sandbox.reaches(&outside).await;
    let host = &testbed.hosts[0];
    host.finds_well("repairs").await;
    // Change the host's sysctls as `sysctl --system` might. Disabled forwarding needs a repair,
    // whereas strict reverse path filtering does not affect Weft.
    for setting in [
        "net.ipv4.conf.all.rp_filter=1",
        "net.ipv4.conf.default.rp_filter=1",
        "net.ipv4.ip_forward=0",
        "net.ipv6.conf.all.forwarding=0",
    ] {
        host.run("sysctl", &["-qw", setting]);
    }
    host.finds("repairs", "egress wrong").await;
    sandbox.reaches(&outside).await;
    let link = host.kernel().await.pins.first().expect("a network").clone();
    host.run("sysctl", &["-qw", &format!("net.ipv6.conf.{link}.disable_ipv6=1")]);
    sandbox.reaches(&outside).await;
    testbed.ends_clean().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_new_endpoints_follow_the_uplink_mtu() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    knows(&testbed.hosts[1].client, "blue").await;
    let mtu = |endpoint: &EndpointResource| endpoint.sandbox.as_ref().and_then(|s| s.mtu);
    let (_old, before) = testbed.attach(0, "blue", "old").await;
    assert_eq!(mtu(&before), Some(1450));
    for host in &testbed.hosts {
        host.run("ip", &["link", "set", "eth0", "mtu", "1400"]);
        says(host, "mtu", "uplink 1400, overlay 1350").await;
    }
    let (new, after) = testbed.attach(0, "blue", "new").await;
    let (far, there) = testbed.attach(1, "blue", "far").await;
    assert_eq!((mtu(&after), mtu(&there)), (Some(1350), Some(1350)));
    new.reaches(&weft_tests::testbed::addresses(&there)).await;
    far.reaches(&weft_tests::testbed::addresses(&after)).await;
    testbed.hosts[0].finds_well("repairs").await;
    testbed.ends_clean().await;
}

/// Waits until a doctor check's detail contains `words`, regardless of its status.
async fn says(host: &Host, check: &str, words: &str) {
    eventually(&format!("`{check}` on {} says: {words}", host.name), async || {
        let report = host.doctor();
        let found = report.checks.iter().find(|found| found.check == check)?;
        found.detail.contains(words).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_forward_chain_that_docker_left_open() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    host.client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
    let check = "firewall ip filter FORWARD";
    // Create Docker's chains, but leave the FORWARD policy at ACCEPT, as Docker does if IP
    // forwarding was already enabled when it started.
    host.run("iptables-nft", &["-N", "DOCKER-USER"]);
    host.run("iptables-nft", &["-I", "FORWARD", "-j", "DOCKER-USER"]);
    host.finds(check, "its policy is ACCEPT").await;
    // Engines that have this chain block unpublished ports themselves.
    host.run("iptables-nft", &["-N", "DOCKER-FORWARD"]);
    host.finds_well(check).await;
    host.run("iptables-nft", &["-X", "DOCKER-FORWARD"]);
    host.run("iptables-nft", &["-P", "FORWARD", "DROP"]);
    host.finds_well(check).await;
    testbed.ends_clean().await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_reports_an_address_added_inside_a_container() {
        let testbed = Testbed::cluster(1).await;
        let host = &testbed.hosts[0];
        let subnet = SubnetRequest::of("10.66.0.0/24".parse().expect("a subnet"));
        let blue = NetworkCreate { subnets: vec![subnet], ..NetworkCreate::named("blue") };
        host.client.create_network(&blue).await.expect("blue");
        let (sandbox, _) = testbed.attach(0, "blue", "web").await;
        host.finds_well("endpoint web").await;
        let mut inside = Connection::open(sandbox.namespace()).await.expect("netlink");
        let link = sandbox.link("eth0").await.index;
        let added: IpNetwork = "10.66.0.100/24".parse().expect("an address");
        let elsewhere = "10.9.9.9/24".parse().expect("an address");
        // Add addresses inside the container, as keepalived does. `weft doctor` does not report an
        // address outside the network's subnets.
        for address in [added, elsewhere] {
            address::add(&mut inside, link, address).await.expect("an address more");
        }
        host.finds("endpoint web", "10.66.0.100 was added inside").await;
        address::remove(&mut inside, link, added).await.expect("an address less");
        host.finds_well("endpoint web").await;
        testbed.ends_clean().await;
    }
}
