//! Standalone engines of all versions in one cluster.

use serde_json::{Value, json};
use weft_tests::callers::{plugins, start_again};

use super::engine::{Engine, NetworkSpec, Version};
use super::nothing_is_left;

const LOCAL: &str = "local";

/// Starts one mock engine of each version, each on its own host.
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
    let ranged = NetworkSpec {
        subnet: "10.77.0.0/16",
        range: "10.77.5.0/24",
        aux_address: "10.77.5.9",
        options: json!({"weft.network": "blue"}),
        ..NetworkSpec::default()
    };
    let kinds = [
        ("blue", ranged),
        ("six", NetworkSpec { v6: true, ..NetworkSpec::default() }),
        ("int", NetworkSpec { internal: true, ..NetworkSpec::default() }),
    ];
    for (name, wanted) in kinds {
        let mut here = Vec::new();
        for engine in &engines {
            let network = engine.create(name, &wanted);
            // Pass a user-defined option, and an interface name option that only engine version 28
            // sends.
            let more = json!({"color": "red", "com.docker.network.endpoint.ifname": "lan0"});
            let one = engine.run(&network, "", &more);
            here.push((engine, network, one));
        }
        let client = &testbed.hosts[0].client;
        let known = client.network(name, weft_agent_daemon::control::Detail::Verbose).await;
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
async fn a_network_of_version_28_may_be_ipv6_only() {
    let (testbed, mut callers) = plugins(1, LOCAL, "").await;
    let engine = Engine::start(Version::V28, callers.remove(0));
    let network =
        engine.create("only", &NetworkSpec { no_v4: true, v6: true, ..NetworkSpec::default() });
    let one = engine.run(&network, "", &Value::Null);
    engine.remove(&one);
    engine.remove_network(&network);
    nothing_is_left(&testbed).await;
}

mod tier_ci {
    use super::*;

    /// One of a container's endpoints provides its egress and published ports. Before version 28,
    /// the engine moves that role only after the old endpoint has left the container. Since version
    /// 28, both endpoints are attached at once, and only one has the role.
    #[tokio::test(flavor = "multi_thread")]
    async fn egress_and_published_ports_move_between_endpoints_in_each_version() {
        let (testbed, callers) = plugins(3, LOCAL, "").await;
        for engine in &engines!(callers) {
            let wanted =
                NetworkSpec { options: json!({"gateway": "weft"}), ..NetworkSpec::default() };
            let [first, second] = ["g1", "g2"].map(|name| engine.create(name, &wanted));
            let old = engine.run(&first, "", &Value::Null);
            assert!(!address_of(&old.joined["Gateway"]).is_empty());
            engine.program_external(&old);
            let new = engine.run(&second, "", &Value::Null);
            engine.revoke_external(&old);
            if engine.version == Version::V28 {
                engine.program_external(&new);
                assert_eq!(engine.info(&old), Value::Null);
                engine.remove(&old);
            } else {
                engine.remove(&old);
                engine.program_external(&new);
            }
            engine.revoke_external(&new);
            engine.remove(&new);
            engine.remove_network(&first);
            engine.remove_network(&second);
        }
        nothing_is_left(&testbed).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_restarted_engine_finds_its_containers() {
        let (mut testbed, callers) = plugins(3, LOCAL, "").await;
        let engines = engines!(callers);
        let mut live = Vec::new();
        for engine in &engines {
            let network = engine.create("live", &NetworkSpec::default());
            engine.restart();
            let one = engine.run(&network, "", &Value::Null);
            engine.restart();
            live.push((network, one));
        }
        // Restart the agent too, while the containers still exist.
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
}
