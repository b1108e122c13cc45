//! Every check tests the transports that the cluster uses, and a narrow path needs no setting.

use weft_tests::encrypted::paths::{
    self, exchanges_large_packets, founder_among, has_no_tunnel_problem,
};
use weft_tests::encrypted::wire::WIREGUARD_PORT;
use weft_tests::encrypted::{Pair, SECRET, cluster};
use weft_tests::testbed::{Cut, Host, Testbed, Underlay, eventually, knows};

fn close_port(host: &Host, port: u16) {
    let chain = |hook| {
        format!("chain {hook} {{ type filter hook {hook} priority 0; udp dport {port} drop; }}")
    };
    host.nft(&format!("table inet wall {{ {}; {}; }}", chain("input"), chain("output"))).done();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_fails_while_the_wireguard_port_is_closed() {
    paths::a_join_tests_the_tunnel().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_have_sessions_before_their_first_container() {
    let testbed = cluster(3).await;
    for host in &testbed.hosts {
        eventually("the host has a session with each peer", async || {
            let members = host.client.members().await.ok()?;
            let sessions = members.iter().filter_map(|it| it.encrypted.as_ref()?.last_handshake_s);
            (sessions.count() == 2).then_some(())
        })
        .await;
    }
}

mod tier_ci {
    use weft_tests::testbed::weft_binary;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn large_transfers_cross_a_narrow_path() {
        paths::transfers_cross_a_narrow_path().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_network_on_a_narrow_path_keeps_working_once_it_is_encrypted() {
        let testbed = Testbed::cluster(2).await;
        testbed.cut(&[Cut::Longer(1, 1400)]);
        testbed.hosts[0].weft(&["network", "create", "shop", "--mtu", "1350"]).done();
        knows(&testbed.hosts[1].client, "shop").await;
        let pair = Pair::attach(&testbed, "shop").await;
        pair.talk().await;
        pair.near.0.reaches_in_full(&pair.far(), 1350).await;
        testbed.hosts[0].weft(&["network", "encrypt", "shop"]).done();
        exchanges_large_packets(&pair).await;
        has_no_tunnel_problem(&testbed.hosts[0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_narrow_path_to_the_last_release_is_refused_until_its_upgrade() {
        let mut testbed = Testbed::cluster_of_last_release(2).await;
        testbed.replace_agent(0, &weft_binary()).await;
        testbed.cut(&[Cut::Longer(1, 1400)]);
        testbed.hosts[0].weft(&["network", "create", "shop", "--mtu", "1350"]).done();
        let encrypt = ["network", "encrypt", "shop"];
        testbed.hosts[0].weft(&encrypt).refuses(&["nothing has changed", "upgrade `h2`"]);
        testbed.replace_agent(1, &weft_binary()).await;
        testbed.hosts[0].weft(&encrypt).done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_closed_port_of_a_host_without_containers_is_found() {
        let testbed = Testbed::cluster(3).await;
        let (host, idle) = (&testbed.hosts[0], &testbed.hosts[2]);
        host.weft(&["network", "create", "shop"]).done();
        knows(&testbed.hosts[1].client, "shop").await;
        let _pair = Pair::attach(&testbed, "shop").await;
        close_port(idle, WIREGUARD_PORT);
        let refused = host.weft(&["network", "encrypt", "--all"]);
        refused.refuses(&["nothing has changed", "`h3`", "UDP port 7951"]);

        host.weft(&["network", "create", SECRET, "--encrypted"]).done();
        host.finds("encrypted tunnel h3", "UDP port 7951").await;
        host.weft(&["ping", "h3", "--count", "1"]).refuses(&["UDP port 7951"]);
        idle.nft("delete table inet wall").done();
        host.finds_well("encrypted tunnel h3").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_join_fails_while_the_vxlan_port_is_closed_to_all_members() {
        let mut testbed = Testbed::cluster(2).await;
        let new = testbed.add_host().await;
        testbed.hosts[new].start(&[]);
        testbed.hosts[new].answers().await;
        testbed.cut(&[Cut::Port(4789)]);
        testbed.invite_and_join(0, new, &[]).refuses(&["cannot join", "UDP port 4789"]);
        testbed.hosts[0].is_one_of(2).await;

        testbed.cut(&[]);
        close_port(&testbed.hosts[1], 4789);
        let joined = testbed.invite_and_join(0, new, &[]);
        assert!(joined.code == 0 && joined.stderr.contains("the tunnel to `h2`"), "{joined:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_in_the_lan_with_a_closed_firewall_does_not_become_a_mesh_node() {
        let testbed = founder_among(Underlay::V4, 2).await;
        let new = &testbed.hosts[1];
        let chain = "type filter hook input priority 0; tcp dport 7950 reject with tcp reset;";
        new.nft(&format!("table inet wall {{ chain input {{ {chain} }}; }}")).done();
        testbed.invite_and_join(0, 1, &[]).refuses(&["7950", "weft join --mesh"]);
        new.nft("delete table inet wall").done();
        testbed.invite_and_join(0, 1, &[]).done();
        assert_eq!(new.client.status().await.expect("a status").advertise.ip(), new.address());
    }
}

mod tier_long {
    use weft_tests::testbed::{PATIENCE, transfer};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn tcp_crosses_a_narrow_ipv6_path_and_doctors_mtu_carries_everything() {
        let testbed = founder_among(Underlay::V6, 2).await;
        testbed.invite_and_join(0, 1, &[]).done();
        let create = async |name: &str, more: &[&str]| {
            testbed.hosts[0].weft(&[&["network", "create", name, "--ipv6"], more].concat()).done();
            knows(&testbed.hosts[1].client, name).await;
            Pair::attach(&testbed, name).await
        };
        let pair = create(SECRET, &[]).await;
        pair.talk().await;
        testbed.cut(&[Cut::Longer(1, 1450)]);
        for to in pair.far() {
            let sent = transfer(&pair.near.0, &pair.far.0, to, "data", 1 << 20, PATIENCE);
            sent.await.expect("a complete transfer");
        }
        testbed.hosts[0].finds("path h2", "fragments are lost").await;
        exchanges_large_packets(&create("fitting", &["--mtu", "1290"]).await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn hosts_with_jumbo_frames_use_a_path_without_them() {
        let testbed = founder_among(Underlay::V4, 2).await;
        for host in &testbed.hosts {
            host.run("ip", &["link", "set", "eth0", "mtu", "9001"]);
            // Doctor makes the agent read the uplink's MTU at once.
            host.doctor();
        }
        let joined = testbed.invite_and_join(0, 1, &[]);
        assert!(joined.code == 0 && !joined.stderr.contains("warning"), "{joined:?}");
        testbed.hosts[0].weft(&["network", "create", SECRET]).done();
        knows(&testbed.hosts[1].client, SECRET).await;
        exchanges_large_packets(&Pair::attach(&testbed, SECRET).await).await;
    }
}
