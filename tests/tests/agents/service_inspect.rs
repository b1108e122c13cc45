//! How `weft service inspect` and `weft service rm` find a service.

use serde_json::Value;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Testbed, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn inspect_shows_the_backends_on_every_node() {
    let testbed = Testbed::cluster(2).await;
    let (host, outsider) = (&testbed.hosts[0], &testbed.hosts[1]);
    let inspect = ["service", "inspect", "web"];
    host.weft(&inspect).fails(1, "service `web` does not exist");
    for network in ["blue", "green"] {
        host.client.create_network(&NetworkCreate::named(network)).await.unwrap();
    }
    let _backend = testbed.attach(0, "blue", "web").await;
    let address = host.weft(&["service", "create", "web", "--network", "blue"]).line();
    let shown = eventually("the backend is listed", async || {
        Some(host.weft(&inspect).stdout).filter(|shown| shown.contains("1/1 healthy"))
    })
    .await;
    let backend = shown.lines().last().unwrap().split_whitespace().take(2).collect::<Vec<_>>();
    assert!(shown.contains(&address) && backend == ["web", "h1"], "{shown}");
    eventually("a node outside the network knows the backends too", async || {
        outsider.weft(&inspect).stdout.contains("1/1 healthy").then_some(())
    })
    .await;

    host.weft(&[&inspect[..], &["--network", "green"]].concat()).fails(1, "in network `green`");
    let other = host.weft(&["service", "create", "web", "--network", "green"]).line();
    host.weft(&inspect).fails(1, "exists in networks");
    let json = host.weft(&[&inspect[..], &["--network", "green", "--json"]].concat()).stdout;
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["addresses"][0], other);
}

#[tokio::test(flavor = "multi_thread")]
async fn inspect_works_outside_the_network_while_one_of_its_nodes_has_just_died() {
    let mut testbed = Testbed::cluster(3).await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.unwrap();
    let _backends =
        [testbed.attach(0, "blue", "one").await, testbed.attach(1, "blue", "two").await];
    // The node with the lower id is the first that a peer would ask.
    let mut ids = Vec::new();
    for host in &testbed.hosts[..2] {
        ids.push(host.client.status().await.unwrap().node);
    }
    let (dead, name) = if ids[0] < ids[1] { (0, "two") } else { (1, "one") };
    let create = ["service", "create", name, "--network", "blue", "--prefer-local"];
    testbed.hosts[1 - dead].weft(&create).done();
    let inspect = ["service", "inspect", name];
    eventually("the third node knows the service", async || {
        testbed.hosts[2].weft(&inspect).stdout.contains("prefers local").then_some(())
    })
    .await;

    testbed.hosts[dead].kill();
    let shown = testbed.hosts[2].weft(&inspect).stdout;
    assert!(shown.contains("prefers local"), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rm_needs_the_network_only_if_several_have_the_service() {
    let testbed = Testbed::cluster(1).await;
    let weft = |line: &str| testbed.hosts[0].weft(&Vec::from_iter(line.split(' ')));
    for network in ["blue", "green"] {
        weft(&format!("network create {network}")).done();
        weft(&format!("service create web --network {network}")).done();
    }
    weft("service rm web").fails(1, "exists in networks");
    weft("service rm web --network blue").done();
    weft("service inspect web --network green").done();
    weft("service rm web").done();
    weft("service rm web").fails(1, "service `web` does not exist");
}
