//! Encrypted networks, with the kernel's WireGuard or with `wireguard-go`.

mod access;
mod failover;
mod isolation;
mod members;
mod paths;
mod ports;
mod reports;
mod userspace;

use std::time::Duration;

use weft_agent_daemon::control::Detail;
use weft_api::Definition;
use weft_api::control::NetworkCreate;
use weft_planner::op::Origin;
use weft_tests::encrypted::{leaks, sizes};
use weft_tests::testbed::{
    Testbed, Underlay, addresses, eventually, kernel_has_wireguard, with_subnets,
};

#[tokio::test(flavor = "multi_thread")]
async fn attach_to_an_encrypted_network_works_or_reports_missing_wireguard() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..2 {
        let host = testbed.add_host().await;
        testbed.hosts[host].hide_wireguard_go();
    }
    testbed.found(&[]).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    let created = one.weft(&["network", "create", "secret", "--encrypted"]);
    created.done();
    let can = kernel_has_wireguard();
    assert_eq!(created.stderr.contains("has no WireGuard"), !can, "{created:?}");
    let sandbox = testbed.sandbox("web");
    let attached = one.weft(&["attach", "secret", "--netns", sandbox.text(), "--name", "web"]);
    if can {
        attached.done();
        let (far, _) = testbed.attach(1, "secret", "db").await;
        let web = one.client.endpoint(Some("secret"), "web").await.expect("the endpoint");
        far.reaches(&addresses(&web)).await;
        return;
    }
    attached.fails(1, "this kernel has no WireGuard");
    attached.refuses(&["modprobe wireguard", "wireguard-go"]);
    one.finds("encryption", "`secret`").await;
    for host in [one, two] {
        let is_clean = async || host.kernel().await.is_clean().then_some(());
        eventually(&format!("{} has no kernel objects", host.name), is_clean).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_network_connects_hosts_and_leaves_nothing_behind() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let testbed = Testbed::cluster_on(underlay, 2).await;
        testbed.hosts[0].weft(&["network", "create", "secret", "--encrypted"]).done();
        let (_near, web) = testbed.attach(0, "secret", "web").await;
        let (far, _) = testbed.attach(1, "secret", "db").await;
        far.reaches(&addresses(&web)).await;
        for host in &testbed.hosts {
            assert_eq!(host.wireguard_go().len(), usize::from(!kernel_has_wireguard()));
            host.finds_well("encryption").await;
        }
        testbed.ends_clean().await;
        assert!(testbed.hosts.iter().all(|host| host.wireguard_go().is_empty()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_can_encrypt_networks_by_default() {
    let testbed = Testbed::configured(2, "encrypted = true\n").await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    let driver = async |name: &str| {
        one.client.network(name, Detail::Plain).await.expect("the network").driver
    };
    one.client.create_network(&NetworkCreate::named("all")).await.expect("a network");
    assert_eq!(driver("all").await, Definition::ENCRYPTED_OVERLAY);
    one.weft(&["network", "create", "but-this", "--encrypted=false"]).done();
    assert_eq!(driver("but-this").await, Definition::OVERLAY);
    // A node that does not encrypt by default still accepts the existing encrypted network.
    two.weft(&["network", "create", "all"]).done();
    let too_large = NetworkCreate { mtu: Some(1400), ..with_subnets("large", &["10.70.0.0/24"]) };
    let refused = one.client.create_network(&too_large).await.expect_err("it does not fit");
    assert!(refused.to_string().contains("VXLAN and WireGuard"), "{refused}");
    // Only the network `but-this`, created with `--encrypted=false`, has an unencrypted tunnel.
    let _encrypted = testbed.attach(0, "all", "web").await;
    let _plain = testbed.attach(0, "but-this", "db").await;
    let namespaces = one.kernel().await.observed.namespaces.into_values();
    let (encrypted, unencrypted): (Vec<_>, Vec<_>) = namespaces
        .flat_map(|namespace| namespace.vxlans.into_values())
        .partition(|vxlan| vxlan.shape.origin == Origin::Wireguard);
    assert_eq!(unencrypted.len(), 1, "{unencrypted:?}");
    assert_eq!(encrypted.len(), 1, "{encrypted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_holds_a_thousand_peers() {
    sizes::a_thousand_peers_are_set().await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn full_packets_are_not_fragmented() {
        sizes::full_packets_are_not_fragmented().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_plaintext_leaves_or_arrives() {
        leaks::no_plaintext_leaves_or_arrives(Duration::from_secs(3)).await;
    }
}

mod tier_long {
    use super::*;

    /// WireGuard renews its session keys after 120 s, and rejects them after 180 s.
    #[tokio::test(flavor = "multi_thread")]
    async fn session_keys_are_renewed_while_the_agents_are_down() {
        leaks::no_plaintext_leaves_or_arrives(Duration::from_secs(200)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn policies_agree_with_a_model() {
        weft_tests::policy_suite::agrees(&Testbed::cluster(2).await, &["--encrypted"], 0..4).await;
    }
}
