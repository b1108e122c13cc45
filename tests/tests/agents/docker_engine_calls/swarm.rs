//! A Swarm whose nodes run different engine versions, as during an upgrade.

use serde_json::{Value, json};
use weft_tests::callers::{plugins, start_again};
use weft_tests::transcript::Caller;

use super::engine::Version;
use super::nothing_is_left;

const GLOBAL: &str = "global";
const ID: &str = "l90db1umq2kdmpkbhk7z0gkzs";

/// The pool and options that the Swarm leader allocated for a network, and sends to every node.
struct Network {
    pool_id: Value,
    subnet: Value,
    gateway: Value,
    options: Value,
}

fn bare(address: &Value) -> &str {
    address.as_str().and_then(|text| text.split('/').next()).expect("an address")
}

fn ask(caller: &Caller, pool_id: &Value, address: &str, options: &Value) -> Value {
    let body = json!({"PoolID": pool_id, "Address": address, "Options": options});
    caller.call("IpamDriver.RequestAddress", body)["Address"].clone()
}

/// Allocates the network as a leader does. A new leader passes the earlier allocation as `known`.
fn allocated(leader: &Caller, known: Option<&Network>) -> Network {
    let text = |value: Option<&Value>| value.cloned().unwrap_or_else(|| json!(""));
    let mut ipam = json!({"io": "1"});
    let mut options = json!({"foo": "bar"});
    if let Some(known) = known {
        ipam["com.docker.network.ipam.serial"] = json!("true");
        options = known.options.clone();
    }
    let body = json!({"AddressSpace": "weft-global", "Pool": text(known.map(|n| &n.subnet)),
                      "SubPool": "", "Options": ipam, "V6": false});
    let pool = leader.call("IpamDriver.RequestPool", body);
    let (pool_id, subnet) = (pool["PoolID"].clone(), pool["Pool"].clone());
    let wanted = json!({"RequestAddressType": "com.docker.network.gateway", "io": "1",
                        "com.docker.network.ipam.serial": "true"});
    let gateway = ask(leader, &pool_id, known.map_or("", |n| bare(&n.gateway)), &wanted);
    let data = json!([{"AddressSpace": "", "Gateway": gateway, "Pool": subnet}]);
    let body = json!({"NetworkID": ID, "Options": options, "IPv4Data": data, "IPv6Data": null});
    let options = leader.call("NetworkDriver.AllocateNetwork", body)["Options"].clone();
    Network { pool_id, subnet, gateway, options }
}

/// Requests a task's address; an empty `address` means any.
fn task(leader: &Caller, network: &Network, address: &str) -> Value {
    let options = json!({"com.docker.network.ipam.serial": "true", "io": "1"});
    ask(leader, &network.pool_id, address, &options)
}

/// The `CreateNetwork` body that a node sends for its first task and after each engine start.
fn creation(version: Version, network: &Network) -> Value {
    let mut options = json!({"com.docker.network.enable_ipv6": false,
                             "com.docker.network.generic": network.options});
    if version == Version::V28 {
        options["com.docker.network.enable_ipv4"] = json!(true);
    }
    let data = json!([{"AddressSpace": "weft-local", "Gateway": network.gateway,
                       "Pool": network.subnet}]);
    json!({"NetworkID": ID, "Options": options, "IPv4Data": data, "IPv6Data": []})
}

/// Creates the network on a node; returns the node's pool.
fn create_on_node(node: &Caller, version: Version, network: &Network) -> Value {
    let options = json!({"com.docker.network.ipam.serial": "true", "io": "1"});
    let body = json!({"AddressSpace": "weft-local", "Pool": network.subnet, "SubPool": "",
                      "Options": options, "V6": false});
    let pool = node.call("IpamDriver.RequestPool", body)["PoolID"].clone();
    let gateway = json!({"RequestAddressType": "com.docker.network.gateway"});
    ask(node, &pool, bare(&network.gateway), &gateway);
    node.call("NetworkDriver.CreateNetwork", creation(version, network));
    pool
}

fn endpoint(number: usize) -> Value {
    json!({"NetworkID": ID, "EndpointID": format!("{number:012x}{:052x}", 0)})
}

fn started(node: &Caller, pool: &Value, address: &Value, number: usize) {
    let mac = format!("96:ba:e9:b3:7c:{number:02}");
    let options = json!({"com.docker.network.endpoint.macaddress": mac});
    ask(node, pool, bare(address), &options);
    let mut body = endpoint(number);
    body["Interface"] = json!({"Address": address, "AddressIPv6": "", "MacAddress": mac});
    node.call("NetworkDriver.CreateEndpoint", body);
    let mut body = endpoint(number);
    body["SandboxKey"] = json!(format!("/var/run/docker/netns/{number:012}"));
    node.call("NetworkDriver.Join", body);
}

fn ended(node: &Caller, pool: &Value, address: &Value, number: usize) {
    for call in ["Leave", "DeleteEndpoint"] {
        node.call(&format!("NetworkDriver.{call}"), endpoint(number));
    }
    release(node, pool, address);
}

fn release(caller: &Caller, pool: &Value, address: &Value) {
    let body = json!({"PoolID": pool, "Address": bare(address)});
    caller.call("IpamDriver.ReleaseAddress", body);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_all_versions_serve_one_network_and_a_new_leader_restores_it() {
    let (testbed, callers) = plugins(3, GLOBAL, "").await;
    let network = allocated(&callers[0], None);
    let mut tasks = Vec::new();
    for (number, (node, version)) in callers.iter().zip(Version::ALL).enumerate() {
        let address = task(&callers[0], &network, "");
        let pool = create_on_node(node, version, &network);
        started(node, &pool, &address, number);
        tasks.push((pool, address));
    }
    let next = allocated(&callers[2], Some(&network));
    assert_eq!(next.options, network.options);
    for (_, address) in &tasks {
        assert_eq!(task(&callers[2], &next, bare(address)), *address);
    }
    for (number, (node, (pool, address))) in callers.iter().zip(&tasks).enumerate() {
        ended(node, pool, address, number);
        release(node, pool, &network.gateway);
        node.call("IpamDriver.ReleasePool", json!({"PoolID": pool}));
        node.call("NetworkDriver.DeleteNetwork", json!({"NetworkID": ID}));
        release(&callers[2], &next.pool_id, address);
    }
    callers[2].call("NetworkDriver.FreeNetwork", json!({"NetworkID": ID}));
    release(&callers[2], &next.pool_id, &network.gateway);
    callers[2].call("IpamDriver.ReleasePool", json!({"PoolID": next.pool_id}));
    nothing_is_left(&testbed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ipv6_without_a_subnet_is_refused_in_a_swarm() {
    let (_testbed, callers) = plugins(1, GLOBAL, "").await;
    let network = allocated(&callers[0], None);
    create_on_node(&callers[0], Version::V26, &network);
    let options = json!({"com.docker.network.ipam.serial": "true"});
    let body = json!({"AddressSpace": "weft-local", "Pool": "", "Options": options, "V6": true});
    let words = ["--ipv6", "an IPv4 and an IPv6 --subnet"];
    callers[0].refused("IpamDriver.RequestPool", body, &words);
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_engine_that_is_upgraded_across_28_keeps_its_swarms_network() {
        let (mut testbed, callers) = plugins(1, GLOBAL, "").await;
        let node = &callers[0];
        let network = allocated(node, None);
        let pool = create_on_node(node, Version::V26, &network);
        let address = task(node, &network, "");
        started(node, &pool, &address, 1);
        // After an upgrade to version 28, the engine creates each network again, with an additional
        // label.
        let create = "NetworkDriver.CreateNetwork";
        node.call(create, creation(Version::V28, &network));
        // The new options survive an agent restart, and a downgrade works too.
        testbed.hosts[0].kill();
        start_again(&mut testbed, 0, GLOBAL).await;
        for version in [Version::V28, Version::V26] {
            node.call(create, creation(version, &network));
        }
        let next = task(node, &network, "");
        started(node, &pool, &next, 2);
        // Changes to settings that Weft uses are still refused.
        let mut other = creation(Version::V28, &network);
        other["IPv4Data"][0]["Pool"] = json!("10.9.0.0/24");
        node.refused(create, other, &["different settings", "10.9.0.0/24"]);
        let mut other = creation(Version::V28, &network);
        other["Options"]["com.docker.network.generic"]["gateway"] = json!("weft");
        node.refused(create, other, &["different settings", "gateway"]);
    }
}
