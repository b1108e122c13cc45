//! Cloned and lost disks.

use std::fs;

use weft_tests::testbed::{Host, Testbed, eventually};

use super::fixture::{Pair, hints, ip, join, node_id, sees_failed, start, token_file};

/// Adds a host with a snapshot of the second host's state file.
async fn clone_second_host(testbed: &mut Testbed) -> usize {
    let clone = testbed.add_host().await;
    let state = |host: &Host| host.data_dir().join("weft.redb");
    fs::create_dir_all(testbed.hosts[clone].data_dir()).expect("a directory");
    testbed.hosts[1].freeze();
    fs::copy(state(&testbed.hosts[1]), state(&testbed.hosts[clone])).expect("a copy");
    testbed.hosts[1].thaw();
    clone
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_takes_a_new_id_and_the_original_loses_no_packet() {
    let mut testbed = Testbed::cluster(2).await;
    let pair = Pair::attach(&testbed).await;
    let original = node_id(&testbed.hosts[1]).await;
    let clone = clone_second_host(&mut testbed).await;
    let pings = pair.client.stream_to(pair.server);
    start(&mut testbed.hosts[clone], &["--name", "h2"]).await;
    testbed.settled().await;
    assert_eq!(node_id(&testbed.hosts[1]).await, original);
    testbed.hosts[clone].finds("alarm", "was rolled back or cloned").await;
    testbed.hosts[0].finds("peer h2", "2 nodes have this name").await;
    pings.lost_nothing().await;
}

async fn reinstall(host: &mut Host, arguments: &[&str]) {
    fs::remove_dir_all(host.data_dir()).expect("the data directory");
    start(host, arguments).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_refuse_a_clone_that_cannot_reach_its_original() {
    let mut testbed = Testbed::cluster(2).await;
    let original = node_id(&testbed.hosts[1]).await;
    let clone = clone_second_host(&mut testbed).await;
    ip(&testbed.hosts[clone], &format!("route add unreachable {}", testbed.hosts[1].address()));
    start(&mut testbed.hosts[clone], &[]).await;
    testbed.hosts[0].is_one_of(3).await;
    assert_eq!(node_id(&testbed.hosts[1]).await, original);
    let members = testbed.hosts[0].client.members().await.unwrap();
    let known = members.iter().find(|member| member.id == original).unwrap();
    assert_eq!(known.address.ip(), testbed.hosts[1].address());
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_agent_without_state_deletes_running_networks_only_on_request() {
        let mut testbed = Testbed::cluster(2).await;
        let pair = Pair::attach(&testbed).await;
        let host = &mut testbed.hosts[1];
        host.stop();
        let file = host.data_dir().join("weft.redb");
        fs::write(&file, "").unwrap();
        // An installation of an earlier release has none of these files.
        let markers = ["distrusts-images", "scaled-limits"].map(|name| host.data_dir().join(name));
        markers.iter().for_each(|marker| fs::remove_file(marker).unwrap());
        // The last round shows that a refused start creates no state file.
        for condition in ["empty", "missing", "missing"] {
            host.start(&[]);
            assert_eq!(host.ends().await, Some(1));
            host.finds("agent", &format!("weft.redb` is {condition}")).await;
            if condition == "empty" {
                fs::remove_file(&file).unwrap();
            }
        }
        pair.connects().await;
        assert!(!markers.iter().any(|it| it.exists()), "a refused start changes no default");

        let consent = host.run_dir().join("discard-networks");
        assert!(host.log().contains(&format!("`touch {}`", consent.display())));
        fs::write(&consent, "").unwrap();
        start(host, &[]).await;
        assert!(!consent.exists(), "the file applies to one start");
        assert!(markers.iter().all(|it| it.exists()), "a new node has the current defaults");
        eventually("the networks are gone", async || host.kernel().await.is_clean().then_some(()))
            .await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_the_second_cluster_of_a_reinstalled_founder() {
        let mut testbed = Testbed::cluster(2).await;
        let old = testbed.hosts[0].client.status().await.unwrap();
        testbed.hosts[0].kill();
        sees_failed(&testbed.hosts[1], old.node.unwrap()).await;
        reinstall(&mut testbed.hosts[0], &["--init"]).await;
        testbed.hosts[0].finds("cluster", &old.cluster.unwrap().to_string()).await;
        testbed.hosts[1].finds("peer h1", "is in another cluster").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn commands_distinguish_a_reinstalled_host_from_its_old_node() {
        let mut testbed = Testbed::cluster(3).await;
        testbed.has_voters(3).await;
        let old = node_id(&testbed.hosts[2]).await;
        testbed.hosts[2].kill();
        reinstall(&mut testbed.hosts[2], &[]).await;
        let joined = join(&testbed.hosts[2], &token_file(&testbed, "token"), &testbed.hosts[0]);
        assert!(joined.code == 0 && joined.stderr.contains(&old.short()), "{joined:?}");
        for host in &testbed.hosts {
            sees_failed(host, old).await;
        }
        assert!(hints(&testbed.hosts[2]).contains("`weft forget --failed`"));
        let ping = testbed.hosts[0].weft(&["ping", "h3"]);
        assert_eq!(ping.code, 0, "{ping:?}");
        let forgotten = testbed.hosts[0].weft(&["forget", "h3"]);
        assert!(forgotten.code == 0 && forgotten.stderr.contains(&old.short()), "{forgotten:?}");
        assert!(forgotten.stderr.contains("still has the key"), "{forgotten:?}");
    }
}
