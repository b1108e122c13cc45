//! Encrypted networks on any kernel. Tests that need WireGuard run in a VM: `scripts/guest
//! encryption`.

use weft_agent::control::Detail;
use weft_api::Definition;
use weft_api::control::NetworkCreate;
use weft_overlay::netlink::{Namespace, wireguard};
use weft_overlay::op::Origin;
use weft_tests::testbed::{Testbed, addresses, with_subnets};

#[tokio::test(flavor = "multi_thread")]
async fn attach_to_an_encrypted_network_works_or_reports_missing_wireguard() {
    let testbed = Testbed::cluster(2).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    let created = one.weft(&["network", "create", "secret", "--encrypted"]);
    created.done();
    let can = wireguard::try_out(&Namespace::current().expect("a namespace"), 51820).await.is_ok();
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
    attached.refuses(&["modprobe wireguard"]);
    one.finds("encryption", "`secret`").await;
    for host in [one, two] {
        assert!(host.kernel().await.is_clean(), "kernel objects remain on {}", host.name);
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
    // The encrypted network `all` must never get an unencrypted tunnel, even if this kernel lacks
    // WireGuard. Only the network `but-this`, created with `--encrypted=false`, may have one.
    let sandbox = testbed.sandbox("web");
    let attached = one.weft(&["attach", "all", "--netns", sandbox.text(), "--name", "web"]);
    if attached.code != 0 {
        attached.fails(1, "this kernel has no WireGuard");
    }
    let _plain = testbed.attach(0, "but-this", "db").await;
    let namespaces = one.kernel().await.observed.namespaces.into_values();
    let (encrypted, unencrypted): (Vec<_>, Vec<_>) = namespaces
        .flat_map(|namespace| namespace.vxlans.into_values())
        .partition(|vxlan| vxlan.shape.origin == Origin::Wireguard);
    assert_eq!(unencrypted.len(), 1, "{unencrypted:?}");
    assert_eq!(encrypted.len(), usize::from(attached.code == 0), "{encrypted:?}");
}
