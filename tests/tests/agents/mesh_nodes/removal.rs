//! `weft forget` and `weft evict` are as final for a mesh node as for any other.

use weft_tests::testbed::{Fault, Internet, Site, eventually};

use super::fixture::{cluster, connect, found, home, is_mesh_node, node_id, sees_failed, start};
use super::paths::has_path;

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_evicted_mesh_node_stays_out_and_an_absent_one_is_readmitted() {
        let (mut testbed, _internet) = cluster(&[Site::public(), home(), home()]).await;
        let [server, evicted] = connect(&testbed, [0, 1], "web").await;
        let [_, absent] = connect(&testbed, [0, 2], "db").await;
        let (id, old_token) = (node_id(&testbed.hosts[2]).await, testbed.invitation().await);
        testbed.hosts[2].kill();
        sees_failed(&testbed.hosts[0], id).await;
        testbed.hosts[0].weft(&["evict", "h2", "--force"]).done();
        evicted.sandbox.reaches_none_of(&[server.address]).await;

        testbed.hosts[1].weft(&["leave", "--force"]);
        let refused = testbed.hosts[1].client.join(&old_token).await;
        assert!(refused.is_err(), "{refused:?}");

        start(&mut testbed.hosts[2]).await;
        testbed.hosts[2].finds("alarm", "this node missed an eviction").await;
        testbed.hosts[0].finds("alarm", "`h3` accepts none of the cluster's keys").await;
        testbed.invite_and_join(0, 2, &[]).done();
        assert_eq!(node_id(&testbed.hosts[2]).await, id);
        testbed.hosts[2].is_one_of(2).await;
        absent.exchanges_with(&server).await;
        let checks = testbed.hosts[0].doctor().checks;
        assert!(checks.iter().all(|check| check.check != "alarm"), "{checks:#?}");
    }
}

mod tier_long {
    use weft_tests::encrypted::wire::WIREGUARD_PORT;
    use weft_tests::testbed::GOSSIP_PORT;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_only_relay_is_evicted_only_by_force_and_an_invitation_repairs_the_cluster() {
        let (mut testbed, mut internet) =
            Internet::build(&[Site::public(), home(), home(), Site::public()]).await;
        found(&mut testbed).await;
        for host in [1, 2] {
            testbed.invite_and_join(0, host, &["--mesh"]).done();
        }
        let [one, other] = connect(&testbed, [1, 2], "web").await;
        has_path(&testbed.hosts[1], "h3", ("relay", "h1")).await;
        let (coordinator, id) = (&testbed.hosts[1], node_id(&testbed.hosts[2]).await);
        let refused = coordinator.weft(&["evict", "h1"]);
        refused.refuses(&["only working relay between `h2` and `h3`", "add a public host"]);
        one.exchanges_with(&other).await;

        // The first attempt disconnects the relay, so the other site never sees the eviction end.
        coordinator.weft(&["evict", "h1", "--force"]);
        sees_failed(coordinator, id).await;
        coordinator.weft(&["evict", "h1", "--force"]).done();
        for port in [GOSSIP_PORT, WIREGUARD_PORT] {
            internet.forward_port(1, port, port);
        }
        testbed.invite_and_join(1, 3, &["--mesh", &internet.public_address(1).to_string()]).done();
        testbed.invite_and_join(3, 2, &[]).done();
        assert_eq!(node_id(&testbed.hosts[2]).await, id);
        other.exchanges_with(&one).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forgotten_mesh_node_joins_again_as_a_new_node() {
        let (testbed, internet) = cluster(&[Site::public(), home()]).await;
        let old = node_id(&testbed.hosts[1]).await;
        let _before = connect(&testbed, [0, 1], "old").await;
        internet.set_faults(&[Fault::Down(1)]);
        sees_failed(&testbed.hosts[0], old).await;
        testbed.hosts[0].weft(&["forget", "h2", "--force"]).done();
        internet.set_faults(&[]);
        eventually("the node has a new id", async || {
            testbed.hosts[1].client.status().await.ok()?.node.filter(|id| *id != old)
        })
        .await;
        testbed.settled().await;
        assert!(is_mesh_node(&testbed.hosts[1]).await);
        connect(&testbed, [0, 1], "new").await;
    }
}
