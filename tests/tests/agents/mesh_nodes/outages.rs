//! A mesh node returns by itself, and the cluster does not wait for it.

use weft_tests::testbed::{Fault, Internet, Site, eventually, knows};

use super::fixture::{
    advertised, cluster, connect, found, home, join_by_name, node_id, sees_failed, start,
};

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_mesh_node_returns_after_a_reboot_during_which_the_key_was_rotated() {
        let (mut testbed, mut internet) = cluster(&[Site::public(), home()]).await;
        let id = node_id(&testbed.hosts[1]).await;
        testbed.hosts[1].power_off();
        // The peer has not been declared failed yet.
        testbed.hosts[0].weft(&["network", "create", "green"]).done();
        sees_failed(&testbed.hosts[0], id).await;
        let mut hints = testbed.hosts[0].doctor().checks.into_iter().filter_map(|it| it.hint);
        assert!(hints.any(|hint| hint.contains("needs a WireGuard path")));
        testbed.hosts[0].weft(&["key", "rotate", "--force"]).done();
        internet.renumber(1);
        start(&mut testbed.hosts[1]).await;
        testbed.settled().await;
        assert_eq!(node_id(&testbed.hosts[1]).await, id);
        knows(&testbed.hosts[1].client, "green").await;
        connect(&testbed, [0, 1], "web").await;
    }
}

mod tier_long {
    use std::net::UdpSocket;

    use weft_tests::encrypted::wire::WIREGUARD_PORT;
    use weft_tests::testbed::bind_in;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_the_port_that_another_program_has_taken_from_a_mesh_node() {
        let (mut testbed, _internet) = cluster(&[Site::public(), home()]).await;
        let host = &mut testbed.hosts[1];
        host.power_off();
        let other = bind_in(&host.namespace, || UdpSocket::bind(("0.0.0.0", WIREGUARD_PORT)));
        start(host).await;
        host.finds("encryption", "UDP port 7951").await;
        drop(other);
        testbed.settled().await;
        connect(&testbed, [0, 1], "web").await;
        testbed.hosts[1].finds_well("encryption").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rebooted_mesh_node_reports_that_its_keys_were_removed() {
        let (mut testbed, _internet) = cluster(&[Site::public(), home()]).await;
        let id = node_id(&testbed.hosts[1]).await;
        testbed.hosts[1].power_off();
        sees_failed(&testbed.hosts[0], id).await;
        let keys = testbed.hosts[0].weft(&["key", "ls"]).stdout;
        let old = keys.lines().last().and_then(|row| row.split(' ').next()).expect("a key");
        testbed.hosts[0].weft(&["key", "rotate", "--force"]).done();
        testbed.hosts[0].weft(&["key", "rm", "--force", old]).done();
        start(&mut testbed.hosts[1]).await;
        let report = async || testbed.hosts[1].weft(&["doctor"]).stdout.find("accepts none of");
        eventually("doctor names the keys", report).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_cluster_returns_after_reboots_in_either_order() {
        let (mut testbed, internet) = cluster(&[Site::public(), home()]).await;
        for (order, name) in [([1, 0], "first"), ([0, 1], "second")] {
            let absent = node_id(&testbed.hosts[order[1]]).await;
            testbed.hosts.iter_mut().for_each(|host| host.power_off());
            internet.expire_mappings(1);
            start(&mut testbed.hosts[order[0]]).await;
            sees_failed(&testbed.hosts[order[0]], absent).await;
            start(&mut testbed.hosts[order[1]]).await;
            testbed.settled().await;
            connect(&testbed, [0, 1], name).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_mesh_node_follows_the_name_of_its_only_peer_and_boots_without_dns() {
        let sites = [Site::behind(weft_tests::testbed::Nat::OneToOne).lan(7), home()];
        let (mut testbed, mut internet) = Internet::build(&sites).await;
        internet.set_name("a.example", &[internet.public_address(0)]);
        found(&mut testbed).await;
        join_by_name(&testbed, 1, "a.example", internet.public_address(0)).await;
        let [one, other] = connect(&testbed, [0, 1], "web").await;

        let moved = internet.renumber(0);
        internet.set_name("a.example", &[moved]);
        other.exchanges_with(&one).await;
        testbed.settled().await;

        internet.set_name("a.example", &[]);
        testbed.hosts[1].power_off();
        start(&mut testbed.hosts[1]).await;
        testbed.settled().await;
        connect(&testbed, [0, 1], "later").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_mesh_node_keeps_its_address_when_its_lan_address_changes() {
        let (testbed, _internet) = cluster(&[Site::public(), home()]).await;
        let ([one, other], host) = (connect(&testbed, [0, 1], "web").await, &testbed.hosts[1]);
        let (before, pings) = (advertised(host).await, one.sandbox.stream_to(other.address));
        for command in [
            "-4 address flush dev eth0",
            "address add 192.168.1.50/24 dev eth0",
            "route replace default via 192.168.1.1",
        ] {
            host.run("ip", &Vec::from_iter(command.split(' ')));
        }
        let has_restarted = async || (host.log().matches("agent ready").count() > 1).then_some(());
        eventually("the agent uses the new address", has_restarted).await;
        testbed.settled().await;
        assert_eq!(advertised(host).await, before);
        // Only the public host's container sends, so its host must learn the new endpoint.
        one.sandbox.reaches(&[other.address]).await;
        eprintln!("pings during the change: {:?}", pings.end().await);
        assert!(!host.log().contains("introduced on a silent tunnel"), "a timer found the change");
        other.exchanges_with(&one).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_join_reconnects_a_mesh_node_whose_only_peer_has_moved() {
        let (testbed, mut internet) = cluster(&[Site::public(), home()]).await;
        let [one, other] = connect(&testbed, [0, 1], "web").await;
        let (id, peer) = (node_id(&testbed.hosts[1]).await, node_id(&testbed.hosts[0]).await);
        let moved = internet.renumber(0);
        sees_failed(&testbed.hosts[1], peer).await;
        testbed.hosts[0].is_one_of(1).await;
        testbed.invite_and_join(0, 1, &[&moved.to_string()]).done();
        testbed.settled().await;
        assert_eq!(node_id(&testbed.hosts[1]).await, id);
        other.exchanges_with(&one).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn changes_succeed_while_a_mesh_node_is_alive_but_out_of_reach() {
        let (testbed, internet) = cluster(&[Site::public(), Site::public(), home(), home()]).await;
        testbed.has_voters(3).await;
        let quorum: serde_json::Value =
            testbed.hosts[0].weft(&["quorum", "status", "--json"]).json();
        let votes = |name: &str| {
            let mut nodes = quorum["nodes"].as_array().unwrap().iter();
            nodes.any(|node| node["name"] == name && node["voter"] == true)
        };
        assert!(votes("h1") && votes("h2"), "{quorum}");
        for (round, faults) in
            [[Fault::Down(2)], [Fault::Down(3)]].iter().cycle().take(4).enumerate()
        {
            internet.set_faults(faults);
            let name = format!("net{round}");
            testbed.hosts[1].weft(&["network", "create", &name]).done();
            let port = format!("{}:80", 8080 + round);
            let service = ["service", "create", "web", "--network", &name, "--publish", &port];
            testbed.hosts[1].weft(&service).done();
        }
        internet.set_faults(&[]);
        testbed.settled().await;
        knows(&testbed.hosts[3].client, "net3").await;
    }
}
