//! Engines of all versions in one cluster, none in a Swarm.

use serde_json::{Value, json};
use weft_tests::callers::{plugins, start_again};

use super::engine::{Engine, Version, Wanted};
use super::nothing_is_left;

const LOCAL: &str = "local";

/// One host for each version.
macro_rules! engines {
    ($callers:expr) => {
        Version::ALL.into_iter().zip($callers).map(|(v, c)| Engine::start(v, c)).collect::<Vec<_>>()
    };
}

fn address_of(answer: &Value) -> &str {
    answer.as_str().expect("an address")
}

#[tokio::test(flavor = "multi_thread")]
async fn all_versions_share_networks_of_every_kind_and_leave_nothing() {
    let (testbed, callers) = plugins(3, LOCAL, "").await;
    let engines = engines!(callers);
    let ranged = Wanted {
        subnet: "10.77.0.0/16",
        range: "10.77.5.0/24",
        aside: "10.77.5.9",
        options: json!({"weft.network": "blue"}),
        ..Wanted::default()
    };
    let kinds = [
        ("blue", ranged),
        ("six", Wanted { v6: true, ..Wanted::default() }),
        ("int", Wanted { internal: true, ..Wanted::default() }),
    ];
    for (name, wanted) in kinds {
        let mut here = Vec::new();
        for engine in &engines {
            let network = engine.create(name, &wanted);
            // A label of version 28 beside those that all send, and a user's own option.
            let more = json!({"color": "red", "com.docker.network.endpoint.ifname": "lan0"});
            let one = engine.run(&network, "", &more);
            here.push((engine, network, one));
        }
        let client = &testbed.hosts[0].client;
        let known = client.network(name, weft_agent::control::Detail::Verbose).await;
        let peers = known.expect("a network").detail.expect("details").peers;
        let remote = peers.iter().filter(|peer| !peer.addresses.is_empty()).count();
        assert!(remote >= 2, "{name}: {peers:?}");
        for (engine, network, one) in here {
            engine.remove(&one);
            engine.remove_network(&network);
        }
    }
    nothing_is_left(&testbed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_of_version_28_may_have_ipv6_alone() {
    let (testbed, mut callers) = plugins(1, LOCAL, "").await;
    let engine = Engine::start(Version::V28, callers.remove(0));
    let network = engine.create("only", &Wanted { no_v4: true, v6: true, ..Wanted::default() });
    let one = engine.run(&network, "", &Value::Null);
    engine.remove(&one);
    engine.remove_network(&network);
    nothing_is_left(&testbed).await;
}

/// Until version 28 the next way out is programmed when the old one has left; from then on both
/// are there at once, and only one leads.
#[tokio::test(flavor = "multi_thread")]
async fn the_way_out_and_its_port_move_as_each_version_moves_them() {
    let (testbed, callers) = plugins(3, LOCAL, "").await;
    for engine in &engines!(callers) {
        let wanted = Wanted { options: json!({"gateway": "weft"}), ..Wanted::default() };
        let [first, second] = ["g1", "g2"].map(|name| engine.create(name, &wanted));
        let old = engine.run(&first, "", &Value::Null);
        assert!(!address_of(&old.joined["Gateway"]).is_empty());
        engine.lead_out(&old);
        let new = engine.run(&second, "", &Value::Null);
        engine.lead_out_no_more(&old);
        if engine.version == Version::V28 {
            engine.lead_out(&new);
            assert_eq!(engine.info(&old), Value::Null);
            engine.remove(&old);
        } else {
            engine.remove(&old);
            engine.lead_out(&new);
        }
        engine.lead_out_no_more(&new);
        engine.remove(&new);
        engine.remove_network(&first);
        engine.remove_network(&second);
    }
    nothing_is_left(&testbed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_that_starts_again_finds_its_containers() {
    let (mut testbed, callers) = plugins(3, LOCAL, "").await;
    let engines = engines!(callers);
    let mut live = Vec::new();
    for engine in &engines {
        let network = engine.create("live", &Wanted::default());
        engine.restart();
        let one = engine.run(&network, "", &Value::Null);
        engine.restart();
        live.push((network, one));
    }
    // The agent may start again, too.
    testbed.hosts[0].kill();
    start_again(&mut testbed, 0, LOCAL).await;
    for (engine, (network, one)) in engines.iter().zip(&live) {
        if engine.version == Version::V28 {
            engine.info(one);
        }
        engine.remove(one);
        engine.remove_network(network);
    }
    nothing_is_left(&testbed).await;
}
