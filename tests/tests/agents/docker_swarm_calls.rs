//! Engines in a Swarm: the leader allocates for the whole Swarm, and each node calls its own
//! plugin.

use std::process::Command;

use serde_json::{Value, json};
use weft_agent_daemon::control::Detail;
use weft_api::control::{MemberState, NetworkCreate};
use weft_tests::callers::{engine_id, plugins, socket, start_again};
use weft_tests::testbed::{Testbed, eventually};
use weft_tests::transcript::Caller;

const LOCAL: &str = "local";
const GLOBAL: &str = "global";
/// A network id in Swarm's format.
const ONE: &str = "ur8tmux5x1o7sl8c5ckjx1a5d";
/// The id of a second Swarm network.
const OTHER: &str = "s2jb55fo0kz4xk6hn49zrlnlc";
const NAME: &str = "blue";
const MACS: [&str; 3] = ["02:42:0a:00:00:01", "02:42:0a:00:00:02", "02:42:0a:00:00:03"];

/// A Swarm network as allocated by the leader.
#[derive(Debug, Clone)]
struct Network {
    id: &'static str,
    /// The leader's pool id.
    pool_id: Value,
    subnet: String,
    gateway: Value,
    options: Value,
}

impl Network {
    /// The id of the Weft network.
    fn cluster_id(&self) -> &str {
        self.options["weft.network.id"].as_str().expect("an id")
    }
}

fn pool(caller: &Caller, space: &str, subnet: &str, name: &str) -> (Value, String) {
    let options = json!({"network": name, "com.docker.network.ipam.serial": "true"});
    let body = json!({"AddressSpace": space, "Pool": subnet, "SubPool": "", "Options": options});
    let reply = caller.call("IpamDriver.RequestPool", body);
    (reply["PoolID"].clone(), reply["Pool"].as_str().expect("a pool").to_owned())
}

fn allocation(id: &str, subnet: &str, gateway: &Value, options: &Value) -> Value {
    let data = json!([{"AddressSpace": "", "Gateway": gateway, "Pool": subnet}]);
    json!({"NetworkID": id, "Options": options, "IPv4Data": data, "IPv6Data": null})
}

/// Sends the leader's calls for `docker network create`.
fn allocate(leader: &Caller, id: &'static str) -> Network {
    let (pool_id, subnet) = pool(leader, "weft-global", "", NAME);
    let gateway = leader.gateway(&pool_id, "");
    let body = allocation(id, &subnet, &gateway, &json!({}));
    let options = leader.call("NetworkDriver.AllocateNetwork", body)["Options"].clone();
    Network { id, pool_id, subnet, gateway, options }
}

/// Like `allocate`, but expects an error because another Swarm network has the name.
fn allocation_fails(leader: &Caller, id: &str, words: &[&str]) {
    let (pool_id, subnet) = pool(leader, "weft-global", "", NAME);
    let gateway = leader.gateway(&pool_id, "");
    let body = allocation(id, &subnet, &gateway, &json!({}));
    leader.refused("NetworkDriver.AllocateNetwork", body, words);
    release(leader, &pool_id, gateway.as_str().expect("an address"));
    leader.call("IpamDriver.ReleasePool", json!({"PoolID": pool_id}));
}

/// Sends a new leader's calls for an existing network.
fn replayed(leader: &Caller, network: &Network) -> Network {
    let (pool_id, subnet) = pool(leader, "weft-global", &network.subnet, NAME);
    let address = network.gateway.as_str().and_then(|text| text.split('/').next());
    let gateway = leader.gateway(&pool_id, address.expect("an address"));
    let body = allocation(network.id, &subnet, &gateway, &network.options);
    let options = leader.call("NetworkDriver.AllocateNetwork", body)["Options"].clone();
    assert_eq!(options, network.options);
    Network { pool_id, ..network.clone() }
}

fn wanted(pool_id: &Value, address: &str) -> Value {
    let options = json!({"com.docker.network.ipam.serial": "true", "network": NAME});
    json!({"PoolID": pool_id, "Address": address, "Options": options})
}

/// Requests a task's address as the leader; returns it without the prefix length.
fn task(leader: &Caller, network: &Network, address: &str) -> String {
    let body = wanted(&network.pool_id, address);
    let reply = leader.call("IpamDriver.RequestAddress", body);
    let given = reply["Address"].as_str().and_then(|text| text.split('/').next());
    given.expect("an address").to_owned()
}

fn release(caller: &Caller, pool_id: &Value, address: &str) {
    let address = address.split('/').next().expect("an address");
    caller.call("IpamDriver.ReleaseAddress", json!({"PoolID": pool_id, "Address": address}));
}

/// Sends a node's calls for its first task on a network; returns the node's pool id.
fn create_on_node(node: &Caller, network: &Network) -> Value {
    let (pool_id, _) = pool(node, "weft-local", &network.subnet, NAME);
    let address = network.gateway.as_str().and_then(|text| text.split('/').next());
    node.gateway(&pool_id, address.expect("an address"));
    let data = json!([{"AddressSpace": "weft-local", "Gateway": network.gateway,
                       "Pool": network.subnet}]);
    let generic = json!({"com.docker.network.generic": network.options});
    let body = json!({"NetworkID": network.id, "Options": generic, "IPv4Data": data,
                      "IPv6Data": []});
    node.call("NetworkDriver.CreateNetwork", body);
    pool_id
}

fn claim(pool_id: &Value, address: &str, mac: &str) -> Value {
    let options = json!({"com.docker.network.endpoint.macaddress": mac});
    json!({"PoolID": pool_id, "Address": address, "Options": options})
}

fn endpoint(network: &str, id: &str, address: &str, prefix: &str, mac: &str) -> Value {
    let address = format!("{address}/{prefix}");
    let interface = json!({"Address": address, "AddressIPv6": "", "MacAddress": mac});
    json!({"NetworkID": network, "EndpointID": id, "Interface": interface, "Options": {}})
}

/// Starts a container: requests its address, creates its endpoint and joins it.
fn started(node: &Caller, network: &Network, pool_id: &Value, id: &str, address: &str, mac: &str) {
    node.address(pool_id, address, mac);
    let prefix = network.subnet.split('/').nth(1).expect("a prefix length");
    let body = endpoint(network.id, id, address, prefix, mac);
    node.call("NetworkDriver.CreateEndpoint", body);
    let sandbox = format!("/var/run/docker/netns/{id}");
    let body = json!({"NetworkID": network.id, "EndpointID": id, "SandboxKey": sandbox,
                      "Options": {}});
    node.call("NetworkDriver.Join", body);
}

/// Stops a container: leaves and deletes its endpoint, and releases its address.
fn ended(node: &Caller, network: &Network, pool_id: &Value, id: &str, address: &str) {
    let body = json!({"NetworkID": network.id, "EndpointID": id});
    node.call("NetworkDriver.Leave", body.clone());
    node.call("NetworkDriver.DeleteEndpoint", body);
    release(node, pool_id, address);
}

async fn is_known(testbed: &Testbed, network: &Network) {
    for host in &testbed.hosts {
        let known = host.client.network(NAME, Detail::Plain).await.expect("the network");
        assert_eq!(known.id.to_string(), network.cluster_id(), "{}", host.name);
    }
}

/// Creates unused networks on a node, and waits until garbage collection deletes them. By then,
/// garbage collection has also attempted every deletion that was due earlier.
async fn wait_for_gc(testbed: &Testbed, host: usize, caller: &Caller) {
    for number in 0..2 {
        let name = format!("spare-{host}-{number}");
        let (pool_id, _) = pool(caller, "weft-local", "", &name);
        caller.call("IpamDriver.ReleasePool", json!({"PoolID": pool_id}));
        eventually(&format!("`{name}` is gone"), async || {
            let networks = testbed.hosts[host].client.networks(&Default::default()).await.ok()?;
            networks.iter().all(|network| network.name != name).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nodes_failed_creation_leaves_the_swarms_network_alone() {
    let (testbed, callers) = plugins(2, GLOBAL, "").await;
    let network = allocate(&callers[0], ONE);
    for (host, caller) in callers.iter().enumerate() {
        // Request and release the pool, as an engine does if it aborts before `CreateNetwork`, or
        // if that call fails.
        let (pool_id, _) = pool(caller, "weft-local", &network.subnet, NAME);
        caller.call("IpamDriver.ReleasePool", json!({"PoolID": pool_id}));
        wait_for_gc(&testbed, host, caller).await;
        is_known(&testbed, &network).await;
    }
    // The network still exists, so another engine of the Swarm can use it.
    let pool_id = create_on_node(&callers[1], &network);
    let address = task(&callers[0], &network, "");
    started(&callers[1], &network, &pool_id, "e1", &address, MACS[0]);
    ended(&callers[1], &network, &pool_id, "e1", &address);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_network_is_distinct_from_the_one_being_deleted() {
    let (testbed, callers) = plugins(2, GLOBAL, "").await;
    let (leader, node) = (&callers[0], &callers[1]);
    let old = allocate(leader, ONE);
    // The network has no tasks yet, but another Swarm network of the same name cannot take it over.
    allocation_fails(leader, OTHER, &[ONE, "another name"]);
    wait_for_gc(&testbed, 0, leader).await;
    is_known(&testbed, &old).await;
    let address = task(leader, &old, "");
    let pool_id = create_on_node(node, &old);
    started(node, &old, &pool_id, "e1", &address, MACS[0]);
    // The service is removed and deployed again while its tasks stop.
    leader.call("NetworkDriver.FreeNetwork", json!({"NetworkID": ONE}));
    let new = allocate(leader, OTHER);
    ended(node, &old, &pool_id, "e1", &address);
    node.call("NetworkDriver.DeleteNetwork", json!({"NetworkID": ONE}));
    assert_ne!(new.cluster_id(), old.cluster_id());
    wait_for_gc(&testbed, 0, leader).await;
    let known = testbed.hosts[0].client.network(NAME, Detail::Plain).await.expect("it stays");
    assert_eq!(known.id.to_string(), new.cluster_id());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_allocates_an_explicit_address_only_once() {
    let (mut testbed, callers) = plugins(2, GLOBAL, "").await;
    let network = allocate(&callers[0], ONE);
    let twice = |leader: &Caller, network: &Network, address: &str| {
        let body = wanted(&network.pool_id, address);
        leader.refused("IpamDriver.RequestAddress", body, &[address, "already in use"]);
    };
    let any = task(&callers[0], &network, "");
    twice(&callers[0], &network, &any);
    let named = any.rsplit_once('.').map(|(head, _)| format!("{head}.99")).expect("IPv4");
    assert_eq!(task(&callers[0], &network, &named), named);
    twice(&callers[0], &network, &named);
    // A released address can be requested again.
    release(&callers[0], &network.pool_id, &named);
    task(&callers[0], &network, &named);
    twice(&callers[0], &network, &named);
    // A request that is refused as invalid (here, for the subnet's network address) is not recorded
    // as an allocation, so repeating it fails too.
    let outside = wanted(&network.pool_id, network.subnet.split('/').next().expect("a network"));
    for _ in 0..2 {
        let reply = callers[0].post("IpamDriver.RequestAddress", &outside);
        assert!(reply.error().is_some(), "{reply:?}");
    }
    // A newly elected or re-elected leader requests each allocated address again. The first such
    // request succeeds, and a second is refused.
    for leader in [&callers[1], &callers[0]] {
        let network = replayed(leader, &network);
        for address in [&any, &named] {
            assert_eq!(task(leader, &network, address), *address);
            twice(leader, &network, address);
        }
    }
    // The agent remembers its allocations across a restart.
    release(&callers[0], &network.pool_id, &any);
    testbed.hosts[0].kill();
    start_again(&mut testbed, 0, GLOBAL).await;
    twice(&callers[0], &network, &named);
    assert_eq!(task(&callers[0], &network, &any), any);
}

#[tokio::test(flavor = "multi_thread")]
async fn swarm_networks_sharing_a_weft_network_keep_each_others_addresses() {
    let (testbed, callers) = plugins(2, GLOBAL, "").await;
    let plain = NetworkCreate::named(NAME);
    testbed.hosts[0].client.create_network(&plain).await.expect("a network");
    let one = allocate(&callers[0], ONE);
    let address = task(&callers[0], &one, "");
    let other = allocate(&callers[0], OTHER);
    assert_eq!(one.cluster_id(), other.cluster_id());
    let twice = |leader: &Caller, network: &Network, address: &str| {
        let body = wanted(&network.pool_id, address);
        leader.refused("IpamDriver.RequestAddress", body, &[address, "already in use"]);
    };
    twice(&callers[0], &other, &address);
    // A new Swarm leader normally requests all existing networks again before any address. Here it
    // requests the second network only after an address, as it would after a failed call.
    let one = replayed(&callers[1], &one);
    assert_eq!(task(&callers[1], &one, &address), address);
    let other = replayed(&callers[1], &other);
    twice(&callers[1], &other, &address);
    // Freeing one Swarm network does not affect the other.
    callers[1].call("NetworkDriver.FreeNetwork", json!({"NetworkID": OTHER}));
    twice(&callers[1], &one, &address);
}

#[tokio::test(flavor = "multi_thread")]
async fn weft_allocates_nothing_in_a_network_with_the_swarms_own_ipam() {
    let (testbed, callers) = plugins(2, GLOBAL, "metrics = '127.0.0.1:9464'").await;
    let (subnet, gateway) = ("10.0.1.0/24", json!("10.0.1.1/24"));
    let body = allocation(ONE, subnet, &gateway, &json!({"network": NAME}));
    let options = callers[0].call("NetworkDriver.AllocateNetwork", body)["Options"].clone();
    let data = json!([{"AddressSpace": "LocalDefault", "Gateway": gateway, "Pool": subnet}]);
    let generic = json!({"com.docker.network.generic": options});
    let create = json!({"NetworkID": ONE, "Options": generic, "IPv4Data": data});
    for caller in &callers {
        caller.call("NetworkDriver.CreateNetwork", create.clone());
    }
    let task = |id, mac| endpoint(ONE, id, "10.0.1.7", "24", mac);
    callers[1].call("NetworkDriver.CreateEndpoint", task("e1", MACS[0]));
    let again = task("e2", MACS[1]);
    callers[1].refused("NetworkDriver.CreateEndpoint", again, &["10.0.1.7", "already in use"]);
    let (host, sandbox) = (&testbed.hosts[0], testbed.sandbox("outside"));
    let attach = ["attach", NAME, "--netns", sandbox.text()];
    for more in [&[][..], &["--ip", "10.0.1.9"]] {
        host.weft(&[&attach[..], more].concat()).fails(1, "the Swarm allocates the addresses");
    }
    let service = ["service", "create", "web", "--network", NAME];
    host.weft(&service).fails(1, "the Swarm allocates the addresses");

    // The usage is that of the whole subnet, in which the gateway and one task have addresses.
    let join = json!({"NetworkID": ONE, "EndpointID": "e1", "SandboxKey": sandbox.text()});
    callers[1].call("NetworkDriver.Join", join);
    let checks = testbed.hosts[1].doctor().checks;
    assert!(!checks.iter().any(|check| check.check.starts_with("pool")), "{checks:?}");
    let sample = format!(r#"_ratio{{network="{NAME}",pool="{subnet}"}} {}"#, 252.0 / 254.0);
    let mut scrape = Command::new("busybox");
    scrape.args(["wget", "-Y", "off", "-qO-", "http://127.0.0.1:9464/metrics"]);
    eventually("the metric counts the task", async || {
        testbed.hosts.iter().find_map(|host| host.run_agent(&mut scrape).stdout.find(&sample))
    })
    .await;
    assert!(!host.weft(&["events"]).stdout.contains("addresses left"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nodes_first_task_cannot_take_an_address_in_use_elsewhere() {
    let (_testbed, callers) = plugins(3, GLOBAL, "").await;
    let network = allocate(&callers[0], ONE);
    let address = task(&callers[0], &network, "");
    let pool_id = create_on_node(&callers[1], &network);
    started(&callers[1], &network, &pool_id, "e1", &address, MACS[0]);
    // On the third node, the network's first container requests the same address with `--ip`.
    let pool_id = create_on_node(&callers[2], &network);
    callers[2].address(&pool_id, &address, MACS[1]);
    let prefix = network.subnet.split('/').nth(1).expect("a prefix length");
    let body = endpoint(ONE, "e2", &address, prefix, MACS[1]);
    callers[2].refused("NetworkDriver.CreateEndpoint", body, &[&address, "already in use", "h2"]);
    release(&callers[2], &pool_id, &address);
    // A different address does not conflict.
    let own = task(&callers[0], &network, "");
    started(&callers[2], &network, &pool_id, "e3", &own, MACS[2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_request_takes_over_an_unused_reservation() {
    for scope in [GLOBAL, LOCAL] {
        let (_testbed, callers) = plugins(1, scope, "").await;
        let node = &callers[0];
        let (id, address, subnet, pool_id) = if scope == GLOBAL {
            let network = allocate(node, ONE);
            let address = task(node, &network, "");
            let pool_id = create_on_node(node, &network);
            (ONE.to_owned(), address, network.subnet, pool_id)
        } else {
            let subnet = "10.81.0.0/24";
            let pool_id = node.whole_network(&engine_id(1), NAME, subnet);
            (engine_id(1), "10.81.0.9".to_owned(), subnet.to_owned(), pool_id)
        };
        let prefix = subnet.split('/').nth(1).expect("a prefix length");
        // Request the address twice, as two container starts would. The first start is aborted
        // after this request, and never releases the address.
        for mac in &MACS[..2] {
            node.address(&pool_id, &address, mac);
        }
        let body = endpoint(&id, "e2", &address, prefix, MACS[1]);
        node.call("NetworkDriver.CreateEndpoint", body);
        // Both container starts were granted the address. The second has created its endpoint, so
        // the endpoint of the first is refused.
        let body = endpoint(&id, "e1", &address, prefix, MACS[0]);
        node.refused("NetworkDriver.CreateEndpoint", body, &[&address, "already in use"]);
        release(node, &pool_id, &address);
        let third = claim(&pool_id, &address, MACS[2]);
        node.refused("IpamDriver.RequestAddress", third, &[&address, "already in use"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_release_keeps_the_newest_reservation() {
    let (_testbed, callers) = plugins(1, GLOBAL, "").await;
    let node = &callers[0];
    let network = allocate(node, ONE);
    let address = task(node, &network, "");
    let pool_id = create_on_node(node, &network);
    for mac in &MACS[..2] {
        node.address(&pool_id, &address, mac);
    }
    // The first container start was aborted. Its release of the address arrives only after the
    // second start has requested the same address.
    release(node, &pool_id, &address);
    let prefix = network.subnet.split('/').nth(1).expect("a prefix length");
    let body = endpoint(ONE, "e2", &address, prefix, MACS[1]);
    node.call("NetworkDriver.CreateEndpoint", body);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_concurrent_endpoints_gets_an_address() {
    let (testbed, callers) = plugins(1, GLOBAL, "").await;
    let network = allocate(&callers[0], ONE);
    let pool_id = create_on_node(&callers[0], &network);
    let prefix = network.subnet.split('/').nth(1).expect("a prefix length").to_owned();
    for round in 0..8 {
        let address = task(&callers[0], &network, "");
        let macs = [1, 2].map(|number| format!("02:42:0a:00:{round:02}:{number:02}"));
        for mac in &macs {
            callers[0].address(&pool_id, &address, mac);
        }
        let comers = macs.iter().enumerate().map(|(number, mac)| {
            let body = endpoint(ONE, &format!("r{round}e{number}"), &address, &prefix, mac);
            let caller = Caller::new(socket(&testbed, 0));
            std::thread::spawn(move || caller.post("NetworkDriver.CreateEndpoint", &body))
        });
        let comers: Vec<_> = comers.collect();
        let replies = comers.into_iter().map(|comer| comer.join().expect("a reply"));
        let won = replies.filter(|reply| reply.error().is_none()).count();
        assert_eq!(won, 1, "in round {round}");
    }
    let endpoints = testbed.hosts[0].client.endpoints(None, &Default::default()).await;
    assert_eq!(endpoints.expect("endpoints").len(), 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unused_reservation_of_a_swarm_address_expires() {
    let config = "docker_unused_seconds = 2\n";
    let (testbed, callers) = plugins(1, GLOBAL, config).await;
    let network = allocate(&callers[0], ONE);
    let pool_id = create_on_node(&callers[0], &network);
    let address = task(&callers[0], &network, "");
    callers[0].address(&pool_id, &address, MACS[0]);
    let words = "reservation expired; address released";
    eventually("the claim is dropped", async || {
        testbed.hosts[0].log().contains(words).then_some(())
    })
    .await;
    // Although the node's reservation has expired, the address stays allocated until the Swarm
    // leader releases it, and a task can still use it.
    let body = wanted(&network.pool_id, &address);
    callers[0].refused("IpamDriver.RequestAddress", body, &["already in use"]);
    assert_ne!(task(&callers[0], &network, ""), address);
    started(&callers[0], &network, &pool_id, "e1", &address, MACS[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reservation_is_released_with_its_network() {
    let (testbed, callers) = plugins(1, GLOBAL, "").await;
    let network = allocate(&callers[0], ONE);
    let pool_id = create_on_node(&callers[0], &network);
    let address = task(&callers[0], &network, "");
    callers[0].address(&pool_id, &address, MACS[0]);
    callers[0].call("NetworkDriver.FreeNetwork", json!({"NetworkID": ONE}));
    eventually("the network and its reservation are deleted", async || {
        testbed.hosts[0].log().contains("network deleted; address released").then_some(())
    })
    .await;
    assert!(testbed.hosts[0].client.network(NAME, Detail::Plain).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wrong_plugin_scope_is_refused_with_a_hint() {
    let data = json!([{"AddressSpace": "weft-local", "Gateway": "10.81.0.1/24",
                       "Pool": "10.81.0.0/24"}]);
    let body = |id: &str| json!({"NetworkID": id, "Options": {}, "IPv4Data": data});
    let create = "NetworkDriver.CreateNetwork";
    {
        let (_testbed, callers) = plugins(1, LOCAL, "").await;
        let set = ["scope `local`", "docker_scope = \"global\"", "WEFT_DOCKER_SCOPE=global"];
        callers[0].refused("NetworkDriver.AllocateNetwork", body(ONE), &set);
        callers[0].refused(create, body(ONE), &[&set[..], &["managed plugin"]].concat());
    }
    let (_testbed, callers) = plugins(1, GLOBAL, "").await;
    let set = ["scope `global`", "docker_scope = \"local\"", "WEFT_DOCKER_SCOPE=local"];
    callers[0].refused(create, body(&engine_id(1)), &[&set[..], &["on a manager"]].concat());
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_node_does_not_keep_a_removed_network_from_being_created_again() {
        let (mut testbed, callers) = plugins(2, GLOBAL, "").await;
        let network = allocate(&callers[0], ONE);
        let address = task(&callers[0], &network, "");
        let pool_id = create_on_node(&callers[1], &network);
        started(&callers[1], &network, &pool_id, "e1", &address, MACS[0]);
        testbed.hosts[1].kill();
        eventually("the node is dead", async || {
            let members = testbed.hosts[0].client.members().await.ok()?;
            let is_dead = |name: &str, state| name == "h2" && state == MemberState::Failed;
            members.iter().any(|member| is_dead(&member.name, member.state)).then_some(())
        })
        .await;
        // Only the Swarm may delete its network.
        testbed.hosts[0].weft(&["network", "rm", NAME]).refuses(&["h2"]);
        callers[0].call("NetworkDriver.FreeNetwork", json!({"NetworkID": ONE}));
        let new = allocate(&callers[0], OTHER);
        assert_ne!(new.cluster_id(), network.cluster_id());
        // The second node restarts while it still has a task in the deleted network. Its engine
        // then removes the task and that network.
        start_again(&mut testbed, 1, GLOBAL).await;
        ended(&callers[1], &network, &pool_id, "e1", &address);
        callers[1].call("NetworkDriver.DeleteNetwork", json!({"NetworkID": ONE}));
        let pool_id = create_on_node(&callers[1], &new);
        started(&callers[1], &new, &pool_id, "e2", &task(&callers[0], &new, ""), MACS[1]);
        let endpoints = testbed.hosts[1].client.endpoints(None, &Default::default()).await;
        assert_eq!(endpoints.expect("endpoints").len(), 1);
    }
}
