//! Regression tests for failures that users had with the Docker plugin.

use std::time::Duration;

use serde_json::{Value, json};
use weft_agent_daemon::control::Detail;
use weft_tests::callers::{engine_id, plugins, start_again};
use weft_tests::testbed::{eventually, knows};

use super::engine::{Engine, NetworkSpec, Version};

const LOCAL: &str = "local";
const REQUEST: &str = "IpamDriver.RequestPool";

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_that_keeps_rejecting_a_pool_gets_an_error() {
    let (_testbed, callers) = plugins(1, LOCAL, "").await;
    let named = json!({"AddressSpace": "weft-local", "Options": {"network": "blue"}});
    let mut pools = Vec::new();
    let error = loop {
        let reply = callers[0].post(REQUEST, &named);
        match reply.error() {
            Some(error) => break error.to_owned(),
            None => pools.push(reply.body["PoolID"].clone()),
        }
        assert!(pools.len() < 100, "it would ask for ever");
    };
    assert!(error.contains("`blue`") && error.contains("--subnet"), "{error}");
    for pool in &pools {
        callers[0].call("IpamDriver.ReleasePool", json!({"PoolID": pool}));
    }
    // Once the engine has released the pools that it rejected, the plugin treats the same pool
    // request as a new attempt, and grants it.
    callers[0].call(REQUEST, named);
}

/// The error of this request has a specific hint, which names the failed node.
#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_an_address_is_repeated_until_the_owner_of_the_range_returns() {
    let (mut testbed, mut callers) =
        plugins(3, LOCAL, "log = \"info,weft_agent::docker=debug\"").await;
    testbed.hosts[1].weft(&["network", "create", "blue", "--subnet", "10.82.0.0/29"]).done();
    knows(&testbed.hosts[0].client, "blue").await;
    let caller = callers.remove(0);
    let named = json!({"AddressSpace": "weft-local", "Options": {"network": "blue"}});
    let request = json!({"PoolID": caller.call(REQUEST, named)["PoolID"], "Address": ""});
    testbed.hosts[1].kill();
    let client = &testbed.hosts[0].client;
    let has_noticed = async || (client.status().await.ok()?.members.failed == 1).then_some(());
    eventually("the peer is failed", has_noticed).await;

    let requests = std::thread::spawn(move || {
        // The subnet has five addresses besides its gateway.
        for _ in 0..5 {
            caller.call("IpamDriver.RequestAddress", request.clone());
        }
        caller.refused("IpamDriver.RequestAddress", request, &["all addresses are in use"]);
    });
    let is_repeated =
        async || testbed.hosts[0].log().contains("call failed; retrying").then_some(());
    eventually("the agent repeats the call", is_repeated).await;
    start_again(&mut testbed, 1, LOCAL).await;
    requests.join().expect("every address of the subnet is granted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_without_ipv4_and_ipv6_is_refused() {
    let (_testbed, callers) = plugins(1, LOCAL, "").await;
    let options = json!({"com.docker.network.enable_ipv4": false,
                         "com.docker.network.enable_ipv6": false});
    let body = json!({"NetworkID": engine_id(1), "Options": options, "IPv4Data": [],
                      "IPv6Data": []});
    let words = ["--ipv4=false", "--ipv6"];
    callers[0].refused("NetworkDriver.CreateNetwork", body, &words);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_port_of_a_container_removed_while_the_agent_was_down_is_free() {
    let (mut testbed, mut callers) = plugins(1, LOCAL, "").await;
    let engine = Engine::start(Version::V26, callers.remove(0));
    let wanted = NetworkSpec { options: json!({"gateway": "weft"}), ..NetworkSpec::default() };
    let network = engine.create("blue", &wanted);
    let gone = engine.run(&network, "", &Value::Null);
    engine.program_external(&gone);
    testbed.hosts[0].kill();
    // The engine removes the container while the agent is down; its interface returns to the host.
    start_again(&mut testbed, 0, LOCAL).await;
    let [next, third] = [(); 2].map(|()| engine.run(&network, "", &Value::Null));
    engine.program_external(&next);
    // A running container keeps its port.
    engine.program_external_fails(&third);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_may_name_several_subnets() {
    let (testbed, callers) = plugins(2, LOCAL, "").await;
    let subnets = ["10.82.0.0/24", "10.83.0.0/24"];
    for (number, caller) in (1..).zip(&callers) {
        let data = subnets.map(|subnet| {
            let pool = caller.pool("t", subnet);
            let gateway = caller.gateway(&pool, "");
            json!({"AddressSpace": "weft-local", "Pool": subnet, "Gateway": gateway})
        });
        let body = json!({"NetworkID": engine_id(number), "IPv4Data": data, "IPv6Data": []});
        caller.call("NetworkDriver.CreateNetwork", body);
    }
    let known =
        testbed.hosts[1].client.network("t", weft_agent_daemon::control::Detail::Plain).await;
    assert_eq!(known.expect("a network").subnets.len(), 2);
    // The network is now in use, so a third subnet is refused.
    let body = json!({"AddressSpace": "weft-local", "Pool": "10.84.0.0/24",
                      "Options": {"network": "t"}});
    callers[0].refused(REQUEST, body, &["`t`", "10.84.0.0/24"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hint_names_dockers_option() {
    let (_testbed, callers) = plugins(1, LOCAL, "").await;
    let subnet = "10.85.0.0/24";
    let body = json!({"AddressSpace": "weft-local", "Pool": subnet});
    let pool = callers[0].call(REQUEST, body)["PoolID"].clone();
    let gateway = callers[0].gateway(&pool, "");
    let data = json!([{"AddressSpace": "weft-local", "Pool": subnet, "Gateway": gateway}]);
    let options = json!({"com.docker.network.generic": {"com.docker.network.driver.mtu": "9000"}});
    let body = json!({"NetworkID": engine_id(1), "Options": options, "IPv4Data": data});
    let words = ["9000", "omit -o com.docker.network.driver.mtu"];
    callers[0].refused("NetworkDriver.CreateNetwork", body, &words);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_creation_does_not_block_the_next_one_of_a_network_in_use() {
    let (mut testbed, callers) = plugins(2, LOCAL, "").await;
    let subnet = "10.81.0.0/24";
    callers[0].whole_network(&engine_id(1), "blue", subnet);
    eventually("the second node knows the first one's use", async || {
        let network = testbed.hosts[1].client.network("blue", Detail::Verbose).await.ok()?;
        (!network.detail?.nodes.is_empty()).then_some(())
    })
    .await;
    let body = json!({"AddressSpace": "weft-local", "Pool": subnet, "SubPool": "",
                      "Options": {"network": "blue"}, "V6": false});
    let pool = callers[1].call(REQUEST, body);
    // Freeze the other node. If releasing the pool proposed to delete the network, the proposal
    // would stay undecided, and would block the new use of the network below.
    testbed.hosts[0].freeze();
    callers[1].call("IpamDriver.ReleasePool", json!({"PoolID": pool["PoolID"]}));
    tokio::time::sleep(Duration::from_millis(300)).await;
    callers[1].whole_network(&engine_id(2), "blue", subnet);
    testbed.hosts[0].thaw();
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_with_ten_thousand_ports_starts() {
        let (_testbed, callers) = plugins(1, LOCAL, "").await;
        let caller = &callers[0];
        let pool = caller.whole_network(&engine_id(1), "blue", "10.81.0.0/24");
        let mac = "02:42:00:00:00:01";
        let address = caller.address(&pool, "", mac);
        caller.endpoint(&engine_id(1), &engine_id(2), &address, mac);
        let port = |number: u32| {
            json!({"Proto": 17, "IP": "", "Port": number, "HostIP": "", "HostPort": number,
                   "HostPortEnd": number})
        };
        let ports: Vec<Value> = (10_000..=20_000).map(port).collect();
        let body = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(2),
            "SandboxKey": "/var/run/docker/netns/0123456789ab",
            "Options": {"com.docker.network.portmap": ports,
                        "com.docker.network.endpoint.exposedports": ports}});
        assert!(body.to_string().len() > 1 << 20);
        caller.call("NetworkDriver.Join", body);
    }
}
