//! Networks that a Swarm or Compose removes and creates again, in any order and despite failures.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use weft_api::Definition;
use weft_api::control::{CheckStatus, MemberState};
use weft_tests::callers::{engine_id, plugins, socket, start_again};
use weft_tests::live_encryption::{encrypt, is_readable};
use weft_tests::testbed::{Cut, Sandbox, Testbed, eventually, knows};
use weft_tests::transcript::Caller;

const NAME: &str = "shop";
const SUBNET: &str = "10.0.1.0/24";

/// Returns the leader's request for a network with the Swarm's own IPAM driver.
fn allocation(id: &str, name: &str) -> Value {
    let data = json!([{"Gateway": "10.0.1.1/24", "Pool": SUBNET}]);
    json!({"NetworkID": id, "Options": {"network": name}, "IPv4Data": data})
}

/// Allocates a network, and returns the nodes' `CreateNetwork` request.
fn allocate(leader: &Caller, id: &str, name: &str) -> Value {
    let mut request = allocation(id, name);
    let reply = leader.call("NetworkDriver.AllocateNetwork", request.clone());
    request["Options"] = json!({"com.docker.network.generic": reply["Options"]});
    request
}

fn free(leader: &Caller, id: &str) {
    leader.call("NetworkDriver.FreeNetwork", json!({"NetworkID": id}));
}

fn address(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 1, last])
}

/// Starts a task as a host's engine does. Its endpoint's id is `NETWORK-HOST`.
fn start_task(testbed: &Testbed, host: usize, network: &Value, last: u8) -> Sandbox {
    let engine = Caller::new(socket(testbed, host));
    let id = network["NetworkID"].as_str().expect("an id");
    let (task, address) = (format!("{id}-{host}"), format!("{}/24", address(last)));
    let sandbox = testbed.sandbox(&task);
    engine.call("NetworkDriver.CreateNetwork", network.clone());
    engine.endpoint(id, &task, &json!(address), "");
    let join = json!({"NetworkID": id, "EndpointID": task, "SandboxKey": sandbox.text()});
    let joined = engine.call("NetworkDriver.Join", join);
    let link = joined["InterfaceName"]["SrcName"].as_str().expect("an interface");
    let (host, inside) = (&testbed.hosts[host], format!("--net={}", sandbox.text()));
    host.run("ip", &["link", "set", link, "netns", sandbox.text()]);
    host.run("nsenter", &[&inside, "ip", "address", "add", &address, "dev", link]);
    host.run("nsenter", &[&inside, "ip", "link", "set", link, "up"]);
    host.run("nsenter", &[&inside, "ip", "route", "add", "default", "via", "10.0.1.1"]);
    sandbox
}

/// Requests any subnet and its gateway. Returns the pool's id, the subnet and the gateway.
fn any_pool(engine: &Caller, space: &str, options: Value) -> (Value, String, Value) {
    let request = json!({"AddressSpace": space, "Options": options});
    let reply = engine.call("IpamDriver.RequestPool", request);
    let subnet = reply["Pool"].as_str().expect("a subnet").to_owned();
    (reply["PoolID"].clone(), subnet, engine.gateway(&reply["PoolID"], ""))
}

/// Creates the network as `docker compose up` does. Returns the pool's id.
fn up(engine: &Caller, id: u32, options: &Value) -> Value {
    let (pool, subnet, gateway) = any_pool(engine, "weft-local", json!({"network": NAME}));
    engine.network(&engine_id(id), &subnet, &gateway, options.clone());
    pool
}

async fn has_no_networks(testbed: &Testbed, host: usize) {
    eventually("the networks are deleted", async || {
        let networks = testbed.hosts[host].client.networks(&Default::default()).await;
        networks.ok()?.is_empty().then_some(())
    })
    .await;
}

/// Waits until a host has noticed that a peer is silent.
async fn is_suspected(testbed: &Testbed, host: usize) {
    eventually("a peer is suspected", async || {
        let members = testbed.hosts[host].client.members().await.ok()?;
        members.iter().any(|member| member.state != MemberState::Alive).then_some(())
    })
    .await;
}

/// Serves the API of a manager whose Swarm has only the network `kept`.
fn serve_manager(testbed: &Testbed, host: &str, swarm: &'static str) {
    std::fs::create_dir_all(testbed.path(&format!("{host}/docker"))).expect("a directory");
    let socket = testbed.path(&format!("{host}/docker/docker.sock"));
    let listener = UnixListener::bind(socket).expect("a socket");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(answer_requests(stream, swarm));
        }
    });
}

async fn answer_requests(mut stream: UnixStream, swarm: &str) -> Option<()> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader).lines();
    loop {
        let request = lines.next_line().await.ok()??;
        while !lines.next_line().await.ok()??.is_empty() {}
        let path = request.split([' ', '?']).nth(1)?;
        let body = match path {
            "/info" => json!({"Swarm": {"ControlAvailable": true}}),
            "/swarm" => json!({"ID": swarm}),
            "/networks/rebuilt" | "/networks/kept" => json!({"Name": NAME}),
            // The engine still has its local copy of the removed network.
            "/networks" => json!([
                {"Id": "kept", "Driver": "weft:latest", "Containers": null},
                {"Id": "removed", "Driver": "weft:latest", "Containers": {}},
            ]),
            _ => json!([]),
        };
        let response = match path {
            "/events" => "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_owned(),
            _ => {
                let length = body.to_string().len();
                format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}")
            }
        };
        writer.write_all(response.as_bytes()).await.ok()?;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_tasks_keep_their_network_beside_its_successor() {
    let (testbed, engines) = plugins(2, "global", "").await;
    let network = allocate(&engines[0], "old", NAME);
    let old = [start_task(&testbed, 0, &network, 2), start_task(&testbed, 1, &network, 3)];
    old[0].reaches(&[address(3)]).await;
    let stream = old[0].stream_to(address(3));
    free(&engines[0], "old");
    let network = allocate(&engines[0], "new", NAME);
    let new = [start_task(&testbed, 0, &network, 4), start_task(&testbed, 1, &network, 2)];
    new[0].reaches(&[address(2)]).await;
    new[0].reaches_none_of(&[address(3)]).await;
    stream.lost_nothing().await;
    for (host, engine) in testbed.hosts.iter().zip(&engines) {
        let checks = host.doctor().checks;
        let faults: Vec<_> = checks.iter().filter(|one| one.status != CheckStatus::Ok).collect();
        // These hosts have no engine API and no init process.
        let expected = ["docker names", "mounts"];
        assert!(faults.iter().all(|one| expected.contains(&one.check.as_str())), "{faults:#?}");
        host.run("sh", &["-c", "test $(ip -o link show group 30565 | wc -l) = 1"]);
        engine.call("NetworkDriver.DeleteNetwork", json!({"NetworkID": "old"}));
    }
    new[1].reaches(&[address(4)]).await;
    testbed.hosts[0].run("busybox", &["ping", "-c1", "-W5", "10.0.1.4"]);
    free(&engines[0], "new");
    for engine in &engines {
        engine.call("NetworkDriver.DeleteNetwork", json!({"NetworkID": "new"}));
    }
    has_no_networks(&testbed, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compose_up_survives_a_down_and_up_on_another_host() {
    let (testbed, engines) = plugins(2, "local", "").await;
    let pool = up(&engines[0], 1, &json!({}));
    let (_, subnet, gateway) = any_pool(&engines[1], "weft-local", json!({"network": NAME}));
    engines[0].remove_network(&engine_id(1), &pool, &[]);
    has_no_networks(&testbed, 0).await;
    up(&engines[0], 2, &json!({}));
    engines[1].network(&engine_id(3), &subnet, &gateway, json!({}));
    let subnet: IpNetwork = subnet.parse().expect("a subnet");
    assert_eq!(knows(&testbed.hosts[0].client, NAME).await.subnets[0].pool, subnet);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swarm_network_gets_a_suffix_only_if_it_evades_no_policy() {
    let (testbed, engines) = plugins(2, "global", "").await;
    serve_manager(&testbed, "h1", "ours");
    // Like a former Swarm host on 0.4.0, this node declares no role, so its Swarm seems alive.
    allocate(&engines[1], "old", NAME);
    let host = &testbed.hosts[0];
    knows(&host.client, NAME).await;
    let request = |id: &str, subnet: &str| {
        let data = json!([{"Pool": subnet}]);
        json!({"NetworkID": id, "Options": {}, "IPv4Data": data})
    };
    engines[0].call("NetworkDriver.AllocateNetwork", request("kept", "10.0.2.0/24"));
    knows(&host.client, "shop-kept").await;

    host.enforce("name: closed\nnetwork: shop\nisolate: {ingress: all}");
    let mut rebuilt = request("rebuilt", "10.0.3.0/24");
    engines[0].refused("NetworkDriver.AllocateNetwork", rebuilt.clone(), &["has policies"]);
    // An existing network survives a change of the leader, and the hint's option works.
    engines[0].call("NetworkDriver.AllocateNetwork", request("kept", "10.0.2.0/24"));
    rebuilt["Options"] = json!({"network": "other"});
    engines[0].call("NetworkDriver.AllocateNetwork", rebuilt);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swarm_network_does_not_evade_encryption_under_another_name() {
    let (testbed, engines) = plugins(2, "global", "").await;
    serve_manager(&testbed, "h1", "ours");
    let is_encrypted = async |host: usize, id: &str, subnet: &str, name: &str| {
        let (options, data) = (json!({"encrypted": "false"}), json!([{"Pool": subnet}]));
        let request = json!({"NetworkID": id, "Options": options, "IPv4Data": data});
        engines[host].call("NetworkDriver.AllocateNetwork", request);
        knows(&testbed.hosts[host].client, name).await.driver == Definition::ENCRYPTED_OVERLAY
    };
    // The second host has no engine API, so it cannot read a network's name.
    assert!(!is_encrypted(1, "before", "10.0.2.0/24", "before").await);
    testbed.hosts[0].weft(&["network", "create", NAME]).done();
    let ran = testbed.hosts[0].weft(&["network", "encrypt", NAME]);
    assert!(ran.code == 0 && !ran.stderr.contains("warning"), "{ran:?}");
    assert!(is_encrypted(0, "kept", "10.0.3.0/24", "shop-kept").await);
    assert!(is_encrypted(1, "after", "10.0.4.0/24", "after").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypting_a_generated_name_warns_about_the_next_deployment() {
    let warns = |testbed: &Testbed, name: &str| {
        let ran = testbed.hosts[0].weft(&["network", "encrypt", name]);
        let is_warned = ran.stderr.contains(&format!("warning: `{name}` is a generated name"));
        assert!(ran.code == 0 && is_warned, "{ran:?}");
    };
    let (testbed, engines) = plugins(1, "local", "").await;
    let (_, subnet, gateway) = any_pool(&engines[0], "weft-local", json!({}));
    engines[0].network(&engine_id(1), &subnet, &gateway, json!({}));
    warns(&testbed, &format!("docker-{}", &engine_id(1)[..12]));

    let (testbed, engines) = plugins(1, "global", "").await;
    serve_manager(&testbed, "h1", "ours");
    testbed.hosts[0].weft(&["network", "create", NAME]).done();
    for (id, subnet) in [("kept", "10.0.2.0/24"), ("unreadable", "10.0.3.0/24")] {
        let request = json!({"NetworkID": id, "Options": {}, "IPv4Data": [{"Pool": subnet}]});
        engines[0].call("NetworkDriver.AllocateNetwork", request);
    }
    warns(&testbed, "shop-kept");
    warns(&testbed, "unreadable");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stopping_tasks_of_a_removed_network_are_encrypted_with_its_successor() {
    for scope in [NAME, "--all"] {
        let (testbed, engines) = plugins(2, "global", "").await;
        let network = allocate(&engines[0], "old", NAME);
        let old = [start_task(&testbed, 0, &network, 2), start_task(&testbed, 1, &network, 3)];
        free(&engines[0], "old");
        allocate(&engines[0], "new", NAME);
        let leaks = async || is_readable(&testbed, [&old[0], &old[1]], &[address(3)]).await;
        assert!(leaks().await);
        encrypt(&testbed.hosts[0], scope);
        assert!(!leaks().await, "{scope}");
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_power_cut_blocks_no_stack_and_leaves_no_endpoints() {
        let (mut testbed, engines) = plugins(3, "global", "").await;
        let task = start_task(&testbed, 2, &allocate(&engines[0], "old", NAME), 2);
        testbed.cut(&[Cut::Both(2)]);
        testbed.hosts[2].kill();
        task.vanish();
        free(&engines[0], "old");
        let network = allocate(&engines[0], "other", "blog");
        let first = start_task(&testbed, 1, &network, 2);
        testbed.cut(&[]);
        start_again(&mut testbed, 2, "global").await;
        eventually("the node has no record of the removed network", async || {
            let checks = testbed.hosts[2].doctor().checks;
            checks.iter().all(|one| !one.check.starts_with("docker network")).then_some(())
        })
        .await;
        let _second = start_task(&testbed, 2, &network, 3);
        first.reaches(&[address(3)]).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_manager_detects_a_missed_removal_and_spares_another_swarms_network() {
        let (mut testbed, engines) = plugins(2, "global", "").await;
        serve_manager(&testbed, "h1", "ours");
        // This leader's engine is unreadable, so its network has no Swarm id, as in release 0.3.0.
        allocate(&engines[1], "foreign", "foreign");
        for (id, subnet) in [("kept", "10.0.2.0/24"), ("removed", "10.0.3.0/24")] {
            let mut request = allocation(id, id);
            request["IPv4Data"] = json!([{"Pool": subnet}]);
            engines[0].call("NetworkDriver.AllocateNetwork", request);
        }
        testbed.hosts[0].kill();
        start_again(&mut testbed, 0, "global").await;
        engines[0].call("NetworkDriver.GetCapabilities", json!({}));
        eventually("only the removed network is deleted", async || {
            let networks = testbed.hosts[0].client.networks(&Default::default()).await.ok()?;
            networks.iter().map(|one| one.name.as_str()).eq(["foreign", "kept"]).then_some(())
        })
        .await;
        for name in ["foreign", "kept"] {
            engines[0].refused("NetworkDriver.AllocateNetwork", allocation("new", name), &[name]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_task_gets_the_address_of_a_task_on_a_host_without_power() {
        let (mut testbed, engines) = plugins(3, "global", "").await;
        let network = allocate(&engines[0], "net", NAME);
        let (client, _old) =
            (start_task(&testbed, 0, &network, 2), start_task(&testbed, 2, &network, 3));
        client.reaches(&[address(3)]).await;
        testbed.cut(&[Cut::Both(2)]);
        testbed.hosts[2].kill();
        is_suspected(&testbed, 1).await;
        let _new = start_task(&testbed, 1, &network, 3);
        client.reaches(&[address(3)]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_that_fails_during_an_allocation_does_not_block_the_next() {
        let (mut testbed, engines) = plugins(4, "global", "").await;
        // The silent host keeps the first leader's proposal pending.
        testbed.hosts[3].kill();
        let first = Caller::new(socket(&testbed, 0));
        let call = std::thread::spawn(move || {
            first.post("NetworkDriver.AllocateNetwork", &allocation("net", NAME))
        });
        is_suspected(&testbed, 1).await;
        testbed.hosts[0].kill();
        drop(call.join());
        let network = allocate(&engines[1], "net", NAME);
        let tasks = [start_task(&testbed, 1, &network, 2), start_task(&testbed, 2, &network, 3)];
        tasks[0].reaches(&[address(3)]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn more_deployments_than_default_subnets_exhaust_nothing() {
        let (testbed, engines) = plugins(1, "global", "").await;
        for round in 0..260 {
            let (pool, subnet, gateway) = any_pool(&engines[0], "weft-global", json!({}));
            let (id, data) = (format!("net{round}"), json!([{"Gateway": gateway, "Pool": subnet}]));
            let request = json!({"NetworkID": id, "Options": {"network": NAME}, "IPv4Data": data});
            engines[0].call("NetworkDriver.AllocateNetwork", request);
            engines[0].call("IpamDriver.RequestAddress", json!({"PoolID": pool}));
            free(&engines[0], &id);
            engines[0].call("IpamDriver.ReleasePool", json!({"PoolID": pool}));
        }
        has_no_networks(&testbed, 0).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn compose_down_and_up_race_on_three_hosts() {
        let (testbed, engines) = plugins(3, "local", "").await;
        let mtu = json!({"com.docker.network.generic": {"com.docker.network.driver.mtu": "1300"}});
        for options in [&json!({}), &mtu] {
            std::thread::scope(|threads| {
                for engine in &engines {
                    threads.spawn(move || {
                        for round in 0..50 {
                            let pool = up(engine, round, options);
                            engine.remove_network(&engine_id(round), &pool, &[]);
                        }
                    });
                }
            });
            has_no_networks(&testbed, 0).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn compose_changes_a_subnet_right_after_a_power_cut() {
        let (mut testbed, engines) = plugins(3, "local", "").await;
        let pool = engines[0].whole_network(&engine_id(1), NAME, SUBNET);
        testbed.hosts[2].kill();
        engines[0].remove_network(&engine_id(1), &pool, &[]);
        for engine in &engines[..2] {
            let pool = engine.whole_network(&engine_id(2), NAME, "10.0.0.0/22");
            engine.address(&pool, "", "02:42:0a:00:00:01");
        }
    }
}
