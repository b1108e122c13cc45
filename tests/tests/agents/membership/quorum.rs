//! Removals during partitions.

use serde_json::json;
use weft_api::control::EndpointResource;
use weft_tests::callers::{engine_id, plugins};
use weft_tests::testbed::{Cut, Runtime, Testbed, addresses, eventually, knows, pod};

use super::fixture::{node_id, sees_failed, start, succeeds, weft};

const DISPOSABLE: &str = "forget_after_seconds = 10\n";

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn new_nodes_give_the_smaller_side_of_a_partition_no_majority() {
        let mut testbed = Testbed::cluster(3).await;
        testbed.has_voters(3).await;
        testbed.cut(&[Cut::Group(&[1, 2])]);
        for (host, peer) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            sees_failed(&testbed.hosts[host], node_id(&testbed.hosts[peer]).await).await;
        }
        for _ in 0..2 {
            let host = testbed.add_host().await;
            start(&mut testbed.hosts[host], &[]).await;
            testbed.join(host).await;
        }
        let (hosts, old) = (&testbed.hosts, node_id(&testbed.hosts[0]).await);
        weft(&hosts[0], "forget h2 h3").refuses(&["1 of 3 would remain", "--force"]);
        weft(&hosts[1], "forget h1").done();
        testbed.cut(&[]);
        for host in [1, 2, 0, 3, 4] {
            hosts[host].is_one_of(5).await;
        }
        assert_ne!(node_id(&hosts[0]).await, old);
        testbed.has_voters(5).await;
        testbed.has_all_capacity().await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_isolated_disposable_node_explains_its_refusals_and_rejoins() {
        let (testbed, engines) = plugins(3, "local", DISPOSABLE).await;
        testbed.has_voters(3).await;
        let (host, old) = (&testbed.hosts[2], node_id(&testbed.hosts[2]).await);
        let pool = engines[2].whole_network(&engine_id(1), "blue", "10.81.0.0/24");
        let (runtime, sandbox) = (Runtime::on(&testbed, 2), testbed.sandbox("pod"));
        let list = runtime.list("blue", "1.1.0", json!({}), &[]);
        testbed.cut(&[Cut::Both(2)]);
        host.finds("quorum", "allocations are paused").await;
        let words = ["allocations are paused", "`weft quorum status`"];
        let explains = |text: String| assert!(words.iter().all(|one| text.contains(one)), "{text}");
        std::thread::scope(|scope| {
            for line in
                ["endpoint create blue", "network create n", "service create s --network blue"]
            {
                scope.spawn(move || weft(host, line).refuses(&words));
            }
            scope.spawn(|| {
                explains(format!("{:?}", engines[2].ask_address(&pool, "", "02:42:00:00:00:01")));
            });
            explains(runtime.add(&list, &pod("pod", &sandbox)).unwrap_err().to_string());
        });
        assert!(runtime.status(&list).unwrap_err().to_string().contains(words[0]));
        assert!(weft(host, "status").stdout.contains(words[0]));
        testbed.hosts[0].reports_removal(old, "forget_after_seconds").await;
        testbed.hosts[0].finds("quorum", "automatic removal needs three").await;
        testbed.cut(&[]);
        testbed.has_voters(3).await;
        let nodes = weft(host, "quorum status").stdout;
        assert!(nodes.matches("10 s").count() == 3 && !nodes.contains(&old.short()), "{nodes}");
        succeeds(host, "network create n").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_is_detached_if_its_address_came_from_a_removed_node_in_a_partition() {
        let mut testbed = Testbed::configured(5, "rest_seconds = 1\n").await;
        testbed.has_voters(5).await;
        weft(&testbed.hosts[4], "network create blue --subnet 10.66.0.0/24").done();
        for host in &testbed.hosts {
            knows(&host.client, "blue").await;
        }
        let (client, _) = testbed.attach(1, "blue", "client").await;
        let (_kept, kept) = testbed.attach(3, "blue", "kept").await;
        let first: EndpointResource = weft(&testbed.hosts[4], "endpoint create blue --json").json();
        let (address, donor) = (addresses(&first)[0], node_id(&testbed.hosts[4]).await);
        client.reaches(&addresses(&kept)).await;

        testbed.cut(&[Cut::Group(&[3, 4])]);
        testbed.hosts[4].detach(&first.id.to_string()).await;
        let [loser, winner] = ["loser", "winner"].map(|name| testbed.sandbox(name));
        let attach = |netns: &str| format!("attach blue --netns {netns} --ip {address}");
        succeeds(&testbed.hosts[3], &attach(loser.text())).await;
        testbed.hosts[4].kill();
        sees_failed(&testbed.hosts[0], donor).await;
        succeeds(&testbed.hosts[0], "forget h5").await;
        succeeds(&testbed.hosts[0], &attach(winner.text())).await;
        client.reaches(&[address]).await;

        let (host, pings) = (&testbed.hosts[3], client.stream_to(address));
        testbed.cut(&[]);
        host.finds("alarm", "a container was detached").await;
        eventually("only the other endpoint remains", async || {
            let is_detached = loser.links().await.iter().all(|link| link.name != "eth0");
            (is_detached && host.client.status().await.ok()?.endpoints == 1).then_some(())
        })
        .await;
        let events = weft(host, "events").stdout;
        assert!(events.contains(&format!("{address} came from a removed node")), "{events}");
        winner.reaches(&addresses(&kept)).await;
        pings.lost_nothing().await;
        host.attach("blue", "again", &loser).await;
        loser.reaches(&[address]).await;
    }
}
