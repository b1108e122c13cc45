//! Docker Engine calls that are interrupted, race with each other, or are never followed up.

use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weft_agent_client::client::Client;
use weft_agent_client::views::Finding;
use weft_agent_daemon::control::HeldByEngine;
use weft_api::control::{CheckStatus, ClusterState, EndpointCreate, NetworkCreate, SubnetRequest};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::{link, route};
use weft_planner::op::Route;
use weft_tests::callers::{engine_id, plugins, socket, start, start_again};
use weft_tests::testbed::{Testbed, Underlay, eventually};
use weft_tests::transcript::Caller;

const LOCAL: &str = "local";
const MACS: [&str; 2] = ["02:42:00:00:00:01", "02:42:00:00:00:02"];

/// The number of a network's addresses in use on a host, excluding those in their reuse delay.
async fn in_use(client: &Client, network: &str) -> Option<u64> {
    let pools = client.ipam().await.ok()?;
    let pool = pools.into_iter().find(|pool| pool.network_name.as_deref() == Some(network));
    pool.map(|pool| pool.used)
}

async fn is_gone(testbed: &Testbed, network: &str) {
    for host in &testbed.hosts {
        eventually(&format!("`{network}` is gone on {}", host.name), async || {
            let networks = host.client.networks(&Default::default()).await.ok()?;
            networks.iter().all(|one| one.name != network).then_some(())
        })
        .await;
    }
}

fn internal(name: &str, subnet: &str) -> NetworkCreate {
    let subnets = vec![SubnetRequest::of(subnet.parse().expect("a subnet"))];
    NetworkCreate { subnets, internal: true, ..NetworkCreate::named(name) }
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_addresses_and_pools_are_released() {
    let (testbed, callers) = plugins(1, LOCAL, "docker_unused_seconds = 2\n").await;
    let (caller, client) = (&callers[0], &testbed.hosts[0].client);
    let pool = caller.whole_network(&engine_id(1), "used", "10.81.0.0/24");
    let [claimed, forgotten] = MACS.map(|mac| caller.address(&pool, "", mac));
    caller.endpoint(&engine_id(1), &engine_id(2), &claimed, MACS[0]);
    assert_ne!(claimed, forgotten);
    // Request a pool, but never create its network. The agent must release that pool too.
    caller.pool("unused", "10.82.0.0/24");
    let before = in_use(client, "used").await.expect("the pool of a network");
    eventually("the unused address is released", async || {
        (in_use(client, "used").await? == before - 1).then_some(())
    })
    .await;
    is_gone(&testbed, "unused").await;
    // The address in use stays allocated.
    let endpoints = client.endpoints(None, &Default::default()).await.expect("endpoints");
    let addresses: Vec<_> = endpoints.iter().filter_map(|endpoint| endpoint.address).collect();
    assert_eq!(addresses.len(), 1);
    assert_eq!(json!(addresses[0].to_string()), claimed);
    assert_eq!(in_use(client, "used").await, Some(before - 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_endpoint_is_replaced_by_the_next_one_with_its_address() {
    let (mut testbed, callers) = plugins(1, LOCAL, "").await;
    let caller = &callers[0];
    let pool = caller.whole_network(&engine_id(1), "blue", "10.83.0.0/24");
    let address = caller.address(&pool, "10.83.0.9", MACS[0]);
    caller.endpoint(&engine_id(1), &engine_id(2), &address, MACS[0]);
    // The address of an endpoint that is created but not yet joined is refused to other callers.
    let reply = caller.ask_address(&pool, "10.83.0.9", MACS[1]);
    assert!(reply.error().is_some_and(|error| error.contains("already")), "{reply:?}");
    testbed.hosts[0].kill();
    // The engine removes the container while the agent is down, and restarts it later.
    start_again(&mut testbed, 0, LOCAL).await;
    let again = caller.address(&pool, "10.83.0.9", MACS[1]);
    assert_eq!(again, address);
    caller.endpoint(&engine_id(1), &engine_id(3), &address, MACS[1]);
    let endpoints = testbed.hosts[0].client.endpoints(None, &Default::default()).await;
    assert_eq!(endpoints.expect("endpoints").len(), 1);
}

/// The request body that identifies an endpoint.
fn endpoint_of(network: u32, endpoint: u32) -> Value {
    json!({"NetworkID": engine_id(network), "EndpointID": own_id(endpoint)})
}

/// A Docker endpoint id that is unique in its first 12 digits.
fn own_id(number: u32) -> String {
    format!("{number:012x}{:052x}", 0)
}

fn join_of(network: u32, endpoint: u32) -> Value {
    let mut join = endpoint_of(network, endpoint);
    join["SandboxKey"] = json!(format!("/var/run/docker/netns/{endpoint:012}"));
    join
}

/// Creates endpoints with explicit addresses, and restarts the agent. The restarted agent grants
/// such an address to any new request, unless the address's endpoint is attached to a container.
async fn create_endpoints_and_restart(
    testbed: &mut Testbed,
    caller: &Caller,
    subnet: &str,
    endpoints: std::ops::Range<u32>,
) -> Vec<(u32, String, Value)> {
    let pool = caller.whole_network(&engine_id(1), "blue", subnet);
    let mut left = Vec::new();
    for number in endpoints {
        let host = format!("{}{number}", subnet.trim_end_matches("0/24"));
        let mac = format!("02:42:00:00:01:{number:02}");
        let address = caller.address(&pool, &host, &mac);
        caller.endpoint(&engine_id(1), &own_id(number), &address, &mac);
        left.push((number, host, pool.clone()));
    }
    testbed.hosts[0].kill();
    start_again(testbed, 0, LOCAL).await;
    left
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_that_is_being_joined_keeps_its_address() {
    let (mut testbed, callers) = plugins(1, LOCAL, "").await;
    let left =
        create_endpoints_and_restart(&mut testbed, &callers[0], "10.91.0.0/24", 10..26).await;
    for (number, address, pool) in left {
        let together = Arc::new(Barrier::new(2));
        let (theirs, joiner) = (together.clone(), Caller::new(socket(&testbed, 0)));
        let joining = std::thread::spawn(move || {
            theirs.wait();
            joiner.post("NetworkDriver.Join", &join_of(1, number))
        });
        together.wait();
        let mac = format!("02:42:00:00:02:{number:02}");
        let asked = callers[0].ask_address(&pool, &address, &mac);
        let joined = joining.join().expect("an answer");
        let won = [&joined, &asked].map(|reply| reply.error().is_none());
        assert_ne!(won[0], won[1], "of {joined:?} and {asked:?} one is to be refused");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_whose_creation_is_repeated_keeps_its_address_until_it_is_joined() {
    let (mut testbed, callers) = plugins(1, LOCAL, "").await;
    let left =
        create_endpoints_and_restart(&mut testbed, &callers[0], "10.92.0.0/24", 10..11).await;
    let (number, address, pool) = &left[0];
    let full = json!(format!("{address}/24"));
    callers[0].endpoint(&engine_id(1), &own_id(*number), &full, "02:42:00:00:01:10");
    let asked = callers[0].ask_address(pool, address, MACS[0]);
    assert!(asked.error().is_some_and(|error| error.contains("already in use")), "{asked:?}");
    callers[0].call("NetworkDriver.Join", join_of(1, *number));
}

/// Creates a dual-stack network; returns its two pools.
fn dual(caller: &Caller, id: u32, subnets: [&str; 2]) -> [Value; 2] {
    let pools = subnets.map(|subnet| caller.pool("dual", subnet));
    let data = [0, 1].map(|family| {
        let gateway = caller.gateway(&pools[family], "");
        json!([{"AddressSpace": "weft-local", "Pool": subnets[family], "Gateway": gateway}])
    });
    let options = json!({"com.docker.network.enable_ipv6": true});
    let body = json!({"NetworkID": engine_id(id), "IPv4Data": data[0], "IPv6Data": data[1],
        "Options": options});
    caller.call("NetworkDriver.CreateNetwork", body);
    pools
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_with_a_fixed_address_of_one_family_comes_back_at_once() {
    let (_testbed, callers) = plugins(1, LOCAL, "").await;
    let caller = &callers[0];
    let pools = dual(caller, 1, ["10.94.0.0/24", "fd94::/64"]);
    for (kind, fixed) in [["10.94.0.9", ""], ["", "fd94::9"]].iter().enumerate() {
        for round in 0..3 {
            let number = 10 + 10 * kind as u32 + round;
            let mac = format!("02:42:00:00:02:{number}");
            let [v4, v6] = [0, 1].map(|one| caller.address(&pools[one], fixed[one], &mac));
            let mut body = endpoint_of(1, number);
            body["Interface"] = json!({"Address": v4, "AddressIPv6": v6, "MacAddress": mac});
            caller.call("NetworkDriver.CreateEndpoint", body);
            caller.call("NetworkDriver.Join", join_of(1, number));
            for call in ["Leave", "DeleteEndpoint"] {
                caller.call(&format!("NetworkDriver.{call}"), endpoint_of(1, number));
            }
            for (pool, address) in pools.iter().zip([v4, v6]) {
                let address = address.as_str().and_then(|text| text.split('/').next());
                let body = json!({"PoolID": pool, "Address": address});
                caller.call("IpamDriver.ReleaseAddress", body);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_that_its_engine_forgot_is_removed_by_force() {
    let (testbed, callers) = plugins(2, LOCAL, "").await;
    let client = &testbed.hosts[0].client;
    let pool = callers[0].whole_network(&engine_id(1), "blue", "10.84.0.0/24");
    let refused = client.delete_network("blue", HeldByEngine::Refuse).await.expect_err("in use");
    assert!(refused.to_string().contains("in use on `h1`"), "{refused}");
    let error = testbed.hosts[0].weft(&["network", "rm", "blue"]);
    error.refuses(&["in use on `h1`", "docker network rm", "--force"]);
    // Even `--force` cannot remove a network that has a container.
    let address = callers[0].address(&pool, "", MACS[0]);
    callers[0].endpoint(&engine_id(1), &engine_id(2), &address, MACS[0]);
    let endpoint = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(2)});
    let mut join = endpoint.clone();
    join["SandboxKey"] = json!("/var/run/docker/netns/0123456789ab");
    callers[0].call("NetworkDriver.Join", join);
    testbed.hosts[0].weft(&["network", "rm", "--force", "blue"]).refuses(&["1 endpoint"]);
    callers[0].call("NetworkDriver.Leave", endpoint);
    // If another host uses the network, `--force` only detaches this host's engine from the
    // network.
    callers[1].whole_network(&engine_id(4), "blue", "10.84.0.0/24");
    let forced = testbed.hosts[0].weft(&["network", "rm", "--force", "blue"]);
    forced.refuses(&["in use on `h2`", "has been detached"]);
    callers[1].remove_network(&engine_id(4), &pool, &[]);
    is_gone(&testbed, "blue").await;
    // If an engine that still lists the deleted network tries to use it, the error includes a hint.
    let join = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(3), "SandboxKey": "/s"});
    callers[0].refused("NetworkDriver.Join", join, &["remove and recreate"]);
}

/// The `weft doctor` check with this name.
async fn finding(client: &Client, check: &str) -> Option<Finding> {
    let report = client.local_doctor().await.ok()?;
    report.checks.into_iter().find(|one| one.check == check)
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_docker_networks_and_orphaned_endpoints() {
    let (testbed, callers) = plugins(1, LOCAL, "").await;
    let (caller, host) = (&callers[0], &testbed.hosts[0]);
    let plugin = finding(&host.client, "docker plugin").await.expect("a line of the plugin");
    assert_eq!(plugin.status, CheckStatus::Ok, "{plugin:?}");
    assert!(plugin.detail.ends_with("weft.sock`, scope local"), "{}", plugin.detail);
    assert_eq!(finding(&host.client, "docker networks").await, None);
    let pool = caller.whole_network(&engine_id(1), "blue", "10.87.0.0/24");
    let idle = finding(&host.client, "docker networks").await.expect("a line of networks");
    assert_eq!(idle.detail, "1 in use, 0 endpoints in containers; without endpoints: `blue`");
    let address = caller.address(&pool, "", MACS[0]);
    caller.endpoint(&engine_id(1), &engine_id(2), &address, MACS[0]);
    let join = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(2),
        "SandboxKey": "/var/run/docker/netns/0123456789ab"});
    let joined = caller.call("NetworkDriver.Join", join);
    let counted = finding(&host.client, "docker networks").await.expect("a line of networks");
    assert_eq!(counted.detail, "1 in use, 1 endpoints in containers");
    // The container exits, and the engine does not notify the plugin.
    let link = joined["InterfaceName"]["SrcName"].as_str().expect("a name").to_owned();
    let mut connection = Connection::open(&host.namespace).await.expect("netlink");
    link::remove(&mut connection, &link).await.expect("the interface goes");
    let orphans = eventually("the endpoint without an interface is found", async || {
        finding(&host.client, "docker network blue").await
    })
    .await;
    assert_eq!(orphans.status, CheckStatus::Warn, "{orphans:?}");
    assert!(orphans.hint.is_some_and(|hint| hint.contains("weft network rm --force")));
    // A missing plugin socket is reported too.
    std::fs::remove_file(socket(&testbed, 0)).expect("the socket goes");
    let plugin = finding(&host.client, "docker plugin").await.expect("a line of the plugin");
    assert_eq!(plugin.status, CheckStatus::Fail, "{plugin:?}");
    host.weft(&["network", "rm", "--force", "blue"]).done();
    assert_eq!(finding(&host.client, "docker networks").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_engine_sets_the_gateway_and_the_others_agree() {
    let (testbed, callers) = plugins(2, LOCAL, "").await;
    let subnet = "10.85.0.0/24";
    let pool = callers[0].pool("blue", subnet);
    let gateway = callers[0].gateway(&pool, "10.85.0.254");
    assert_eq!(gateway, "10.85.0.254/24");
    callers[0].network(&engine_id(1), subnet, &gateway, json!({}));
    let blue = eventually("the other host knows it", async || {
        testbed.hosts[1]
            .client
            .network("blue", weft_agent_daemon::control::Detail::Plain)
            .await
            .ok()
    })
    .await;
    assert_eq!(blue.subnets[0].gateway, "10.85.0.254".parse().ok());
    let pool = callers[1].pool("blue", subnet);
    let asked = json!({"PoolID": pool, "Address": "10.85.0.1",
        "Options": {"RequestAddressType": "com.docker.network.gateway"}});
    let words = ["10.85.0.254", "--gateway"];
    callers[1].refused("IpamDriver.RequestAddress", asked, &words);
    assert_eq!(callers[1].gateway(&pool, ""), "10.85.0.254/24");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_internal_network_whose_first_address_is_taken_has_one_gateway_for_all_engines() {
    let (testbed, callers) = plugins(2, LOCAL, "").await;
    let subnet = "10.86.0.0/24";
    let client = &testbed.hosts[0].client;
    client.create_network(&internal("shut", subnet)).await.expect("a network");
    let first = EndpointCreate {
        addresses: vec!["10.86.0.1".parse().expect("an address")],
        ..EndpointCreate::default()
    };
    client.create_endpoint("shut", &first).await.expect("an endpoint");
    let mut gateways = Vec::new();
    for (number, caller) in (1..).zip(&callers) {
        let pool = caller.pool("shut", subnet);
        let gateway = caller.gateway(&pool, "");
        let options = json!({"com.docker.network.internal": true});
        caller.network(&engine_id(number), subnet, &gateway, options);
        gateways.push(gateway);
    }
    assert_ne!(gateways[0], "10.86.0.1/24");
    assert_eq!(gateways[0], gateways[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn auxiliary_addresses_are_released_with_the_last_engine() {
    let (testbed, callers) = plugins(2, LOCAL, "").await;
    let client = &testbed.hosts[0].client;
    client.create_network(&NetworkCreate::named("firm")).await.expect("a network");
    let firm = client.network("firm", weft_agent_daemon::control::Detail::Plain).await.expect("it");
    let pool = firm.subnets[0].pool;
    let subnet = pool.to_string();
    let aside = pool.iter().nth(200).expect("a host address").to_string();
    // An auxiliary address (`--aux-address`) that one host's engine has reserved is refused to
    // containers on the other host, until no engine uses the network any more.
    let other = callers[1].whole_network(&engine_id(2), "firm", &subnet);
    let mut pools: Vec<Value> = Vec::new();
    for number in [1, 3] {
        let pool = callers[0].whole_network(&engine_id(number), "firm", &subnet);
        let body = json!({"PoolID": pool, "Address": aside, "Options": null});
        callers[0].call("IpamDriver.RequestAddress", body);
        pools.push(pool);
    }
    let taken = |mac| callers[1].ask_address(&other, &aside, mac);
    assert!(taken(MACS[0]).error().is_some());
    callers[0].remove_network(&engine_id(1), &pools[0], &[&aside]);
    assert!(taken(MACS[0]).error().is_some(), "another network of that engine has it");
    callers[0].remove_network(&engine_id(3), &pools[1], &[&aside]);
    assert!(taken(MACS[0]).error().is_some(), "it stays while any engine uses the network");
    let before = in_use(client, "firm").await.expect("a pool");
    callers[1].remove_network(&engine_id(2), &other, &[]);
    eventually("the auxiliary address is released", async || {
        (in_use(client, "firm").await? == before - 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_pool_is_refused_immediately() {
    let (_testbed, callers) = plugins(1, LOCAL, "").await;
    let pools = ["255.255.255.255/32", "10.87.0.1/24", "224.0.0.0/8", "fd00::/127"];
    for pool in pools {
        let body = json!({"AddressSpace": "weft-local", "Pool": pool});
        callers[0].refused("IpamDriver.RequestPool", body, &["subnet"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subnet_that_this_host_has_a_route_to_is_not_offered() {
    let (testbed, callers) = plugins(1, LOCAL, "default4 = \"10.88.0.0/16\"\n").await;
    let client = &testbed.hosts[0].client;
    client.create_network(&NetworkCreate::named("blue")).await.expect("a network");
    let blue = client.network("blue", weft_agent_daemon::control::Detail::Plain).await.expect("it");
    let pool = blue.subnets[0].pool;
    let mut connection = Connection::open(&testbed.hosts[0].namespace).await.expect("netlink");
    let uplink = link::get(&mut connection, "eth0").await.expect("an uplink").index;
    let entry = |to: &str| {
        let route = Route { to: to.parse().expect("a network"), via: None };
        route::Entry { route, link: uplink, table: route::MAIN, onlink: route::Onlink::No }
    };
    let covers = entry(&pool.to_string());
    route::replace(&mut connection, &covers).await.expect("a route");
    // The network's subnet overlaps a host route, so the plugin returns an error. If the plugin
    // returned the subnet, the engine would reject it and retry forever.
    let named = json!({"AddressSpace": "weft-local", "Options": {"network": "blue"}});
    let words = [&pool.to_string(), "overlaps", "--subnet"];
    callers[0].refused("IpamDriver.RequestPool", named, &words);
    // The user may still request the overlapping subnet explicitly. A request for any subnet gets a
    // different one.
    callers[0].pool("blue", &pool.to_string());
    let any = json!({"AddressSpace": "weft-local"});
    let offered = callers[0].call("IpamDriver.RequestPool", any.clone())["Pool"].clone();
    assert_ne!(offered, json!(pool.to_string()));
    // If a route covers the whole default pool, the request fails with a hint.
    route::replace(&mut connection, &entry("10.88.0.0/16")).await.expect("a route");
    callers[0].refused("IpamDriver.RequestPool", any, &["--subnet"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swarm_node_without_a_token_creates_no_cluster() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    testbed.add_host().await;
    start(&mut testbed, 0, "global");
    testbed.hosts[0].answers().await;
    let caller = Caller::new(socket(&testbed, 0));
    let node = json!({"Address": "198.18.7.9", "Self": false});
    let discovery = json!({"DiscoveryType": 1, "DiscoveryData": node});
    caller.call("NetworkDriver.DiscoverNew", discovery.clone());
    caller.call("NetworkDriver.DiscoverDelete", discovery);
    let any = json!({"AddressSpace": "weft-global"});
    caller.refused("IpamDriver.RequestPool", any, &["not in a cluster"]);
    let status = testbed.hosts[0].client.status().await.expect("a status");
    assert_eq!(status.state, ClusterState::None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_may_be_ipv6_only() {
    let (testbed, callers) = plugins(1, LOCAL, "").await;
    let subnet = "fd89::/64";
    let pool = callers[0].pool("six", subnet);
    let gateway = callers[0].gateway(&pool, "");
    let data = json!([{"AddressSpace": "weft-local", "Pool": subnet, "Gateway": gateway}]);
    // The options that Docker 28 sends.
    let options = json!({"com.docker.network.enable_ipv4": false,
        "com.docker.network.enable_ipv6": true});
    let body = json!({"NetworkID": engine_id(1), "IPv4Data": [], "IPv6Data": data,
        "Options": options});
    callers[0].call("NetworkDriver.CreateNetwork", body);
    let address = callers[0].address(&pool, "", MACS[0]);
    let interface = json!({"AddressIPv6": address, "MacAddress": MACS[0]});
    let body = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(2),
        "Interface": interface});
    callers[0].call("NetworkDriver.CreateEndpoint", body);
    let all = testbed.hosts[0].client.endpoints(None, &Default::default()).await.expect("one");
    assert_eq!((all[0].address, all.len()), (None, 1));
    assert_eq!(all[0].address_ipv6.map(|one| json!(one.to_string())), Some(address));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_auxiliary_address_survives_a_concurrent_release_by_another_engine() {
    let (testbed, callers) = plugins(2, LOCAL, "").await;
    let client = &testbed.hosts[0].client;
    client.create_network(&NetworkCreate::named("firm")).await.expect("a network");
    let firm = client.network("firm", weft_agent_daemon::control::Detail::Plain).await.expect("it");
    let pool = firm.subnets[0].pool;
    let subnet = pool.to_string();
    let aside = pool.iter().nth(200).expect("a host address").to_string();
    let reserve = |caller: &Caller, pool: &Value| {
        let body = json!({"PoolID": pool, "Address": aside, "Options": null});
        caller.call("IpamDriver.RequestAddress", body);
    };
    let theirs = callers[1].whole_network(&engine_id(1), "firm", &subnet);
    reserve(&callers[1], &theirs);
    let own = callers[0].pool("firm", &subnet);
    let gateway = callers[0].gateway(&own, "");
    reserve(&callers[0], &own);
    let before = in_use(client, "firm").await.expect("a pool");
    // The other engine removes its network before this engine creates its own.
    callers[1].remove_network(&engine_id(1), &theirs, &[&aside]);
    eventually("the auxiliary address is released", async || {
        (in_use(client, "firm").await? < before).then_some(())
    })
    .await;
    let named = json!({"printer": format!("{aside}/{}", pool.prefix())});
    let data = json!([{"AddressSpace": "weft-local", "Pool": subnet, "Gateway": gateway,
        "AuxAddresses": named}]);
    let options = json!({"com.docker.network.generic": {"network": "firm"}});
    let body = json!({"NetworkID": engine_id(2), "IPv4Data": data, "IPv6Data": [],
        "Options": options});
    callers[0].call("NetworkDriver.CreateNetwork", body);
    assert_eq!(in_use(client, "firm").await, Some(before));
    let asked = callers[0].ask_address(&own, &aside, MACS[0]);
    assert!(asked.error().is_some_and(|error| error.contains("already in use")), "{asked:?}");
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_repeatedly_requested_address_does_not_expire() {
        let (_testbed, callers) = plugins(1, LOCAL, "docker_unused_seconds = 2\n").await;
        let pool = callers[0].whole_network(&engine_id(1), "blue", "10.93.0.0/24");
        let address = callers[0].address(&pool, "", MACS[0]);
        let until = Instant::now() + Duration::from_secs(5);
        while Instant::now() < until {
            assert_eq!(callers[0].address(&pool, "", MACS[0]), address);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        callers[0].endpoint(&engine_id(1), &engine_id(2), &address, MACS[0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unresponsive_peer_does_not_delay_address_release() {
        let (mut testbed, callers) = plugins(2, LOCAL, "docker_unused_seconds = 2\n").await;
        let pool = callers[0].whole_network(&engine_id(1), "blue", "10.95.0.0/24");
        let spare: Vec<_> = (1..6)
            .map(|number| {
                callers[0].pool(&format!("spare-{number}"), &format!("10.96.{number}.0/24"))
            })
            .collect();
        let before = in_use(&testbed.hosts[0].client, "blue").await.expect("a pool");
        testbed.hosts[1].freeze();
        callers[0].address(&pool, "", MACS[0]);
        for pool in &spare {
            callers[0].call("IpamDriver.ReleasePool", json!({"PoolID": pool}));
        }
        eventually("the unused address is released", async || {
            (in_use(&testbed.hosts[0].client, "blue").await? == before).then_some(())
        })
        .await;
        let networks =
            testbed.hosts[0].client.networks(&Default::default()).await.expect("networks");
        let is_pending = networks.iter().any(|network| network.name.starts_with("spare-"));
        assert!(is_pending, "the release waited for the deletions, which need the frozen node");
    }
}
