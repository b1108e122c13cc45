//! Current agents load on-disk state that was recorded from earlier releases.

mod archive;
mod encrypted;
mod mesh;
mod names;
mod nat;
mod projects;
mod records;

use std::fs;
use std::path::Path;
use std::process::Command;

use cni::libcni::RuntimeConf;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weft_tests::callers::{engine_id, plugins, socket, start};
use weft_tests::testbed::{
    Clock, Host, Recording, Runtime, Testbed, Underlay, addresses, eventually, knows,
};
use weft_tests::transcript::Caller;

use self::records::Records;
use super::shop::{self, Shop};

/// The number of hosts in a recorded cluster.
const HOSTS: usize = 2;
const SCOPE: &str = "local";
const SPECIFICATION: &str = "1.0.0";
/// The name of a network for which an engine reserved a pool, but which the engine never created.
const UNUSED: &str = "unmade";
const MACS: [&str; 2] = ["02:42:00:00:00:01", "02:42:00:00:00:02"];

/// The state that the recorded agents reported before they were stopped.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Snapshot {
    /// The cluster's networks, which are the same on every host.
    networks: Value,
    /// The list of endpoints on each host.
    endpoints: Vec<Value>,
    /// The pool id of the Docker network on the first host.
    engine_pool: Value,
    /// The address of the container on that Docker network.
    engine_address: Value,
}

/// The fields of each network that must survive an upgrade.
fn networks(host: &Host) -> Value {
    let networks: Vec<Value> = host.weft(&["network", "ls", "--json"]).json();
    let subnets = |network: &Value| -> Vec<Value> {
        let subnets = network["subnets"].as_array().expect("subnets").iter();
        subnets.map(|one| json!([one["pool"], one["gateway"], one["vni"]])).collect()
    };
    let promised = |one: &Value| {
        json!([one["name"], one["id"], one["options"], one["mtu"], one["internal"], subnets(one)])
    };
    networks.iter().map(promised).collect()
}

/// The fields of each endpoint that must survive an upgrade.
fn endpoints(host: &Host) -> Value {
    let endpoints: Vec<Value> = host.weft(&["endpoint", "ls", "--json"]).json();
    let promised = |one: &Value| {
        json!([one["name"], one["id"], one["network"], one["address"], one["address_ipv6"]])
    };
    endpoints.iter().map(promised).collect()
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("--recursive").args([from, to]).status();
    assert!(copied.expect("cp").success(), "{} to {}", from.display(), to.display());
}

/// Stops the agents that still run, and copies their data directories to `directory`.
fn store_hosts(testbed: &mut Testbed, directory: &Path) {
    for host in &mut testbed.hosts[..HOSTS] {
        if host.runs() {
            host.stop();
        }
        copy(&host.data_dir(), &directory.join(&host.name));
    }
}

/// Creates hosts with the recorded data directories, and starts no agent.
async fn restore_hosts(recording: &Path) -> Testbed {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..HOSTS {
        testbed.add_host().await;
    }
    restore_data(&testbed, recording);
    testbed
}

fn restore_data(testbed: &Testbed, recording: &Path) {
    for host in &testbed.hosts {
        copy(&recording.join(&host.name), &host.data_dir());
    }
}

/// The network configuration and runtime arguments of the CNI container on the first host.
fn container(runtime: &Runtime, sandbox: &str) -> (cni::libcni::NetworkConfigList, RuntimeConf) {
    let list = runtime.list("pods", SPECIFICATION, json!({"network": "blue"}), &[]);
    (list, RuntimeConf::new("pod", sandbox, "eth0"))
}

/// Runs a cluster until its agents have stored every kind of state, and copies that state to
/// `directory`.
async fn record(directory: &Path) {
    let (mut testbed, callers) = plugins(HOSTS, SCOPE, "").await;
    let first = &testbed.hosts[0];
    let both = ["--subnet", "10.71.0.0/24", "--subnet", "fd00:71::/64", "--mtu", "1400"];
    first.weft(&[&["network", "create", "blue"][..], &both].concat()).done();
    first.weft(&["network", "create", "inner", "--internal"]).done();
    first.weft(&["network", "create", "gone"]).done();
    first.weft(&["network", "rm", "gone"]).done();
    knows(&testbed.hosts[1].client, "inner").await;
    let (web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, db) = testbed.attach(1, "blue", "db").await;
    let (_cache, _) = testbed.attach(1, "inner", "cache").await;
    web.reaches(&addresses(&db)).await;

    shop::declare(&testbed).await;

    let (runtime, sandbox) = (Runtime::on(&testbed, 0), testbed.sandbox("pod"));
    let (list, pod) = container(&runtime, sandbox.text());
    runtime.added(&list, &pod);

    let engine_pool = callers[0].whole_network(&engine_id(1), "green", "10.72.0.0/24");
    let engine_address = callers[0].address(&engine_pool, "", MACS[0]);
    callers[0].endpoint(&engine_id(1), &engine_id(2), &engine_address, MACS[0]);
    let join = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(2),
        "SandboxKey": "/var/run/docker/netns/0123456789ab"});
    callers[0].call("NetworkDriver.Join", join);
    // Also record a pool that the engine has requested, but whose network it has not created.
    callers[0].pool(UNUSED, "10.73.0.0/24");

    let leaver = testbed.add_host().await;
    start(&mut testbed, leaver, SCOPE);
    testbed.hosts[leaver].answers().await;
    testbed.join(leaver).await;
    testbed.settled().await;
    testbed.has_voters(HOSTS + 1).await;
    testbed.hosts[leaver].weft(&["leave"]).done();
    testbed.hosts[leaver].stop();
    testbed.settled().await;
    testbed.hosts[0].weft(&["key", "rotate"]).done();

    let hosts = &testbed.hosts[..HOSTS];
    records::record(hosts, directory).await;
    let said = Snapshot {
        networks: networks(&hosts[0]),
        endpoints: hosts.iter().map(endpoints).collect(),
        engine_pool,
        engine_address,
    };
    fs::write(directory.join("said.json"), serde_json::to_vec(&said).expect("JSON")).expect("said");
    let declared = shop::declarations(&hosts[0]).to_string();
    fs::write(directory.join("declared.json"), declared).expect("a file");
    store_hosts(&mut testbed, directory);
    copy(&runtime.cache, &directory.join("cache"));
}

/// Starts agents of the current version on recorded data directories, as after a reboot. Checks
/// that the cluster is unchanged, and that endpoints from before the reboot can be recreated.
async fn check_restore(recording: &Path, clock: Option<&Clock>) -> Testbed {
    let said = fs::read(recording.join("said.json")).expect("the snapshot");
    let said: Snapshot = serde_json::from_slice(&said).expect("the snapshot");
    let mut testbed = restore_hosts(recording).await;
    for host in 0..HOSTS {
        if let Some(clock) = clock {
            testbed.hosts[host].set_clock(clock);
        }
        start(&mut testbed, host, SCOPE);
    }
    for host in &mut testbed.hosts {
        host.answers().await;
    }
    testbed.settled().await;
    // Exclude the network `UNUSED` from the comparison. The agent releases a reserved pool that
    // stays unused for five minutes, and the recorded state is older than that.
    let lasting = |networks: &Value| -> Vec<Value> {
        let networks = networks.as_array().expect("networks").iter();
        networks.filter(|network| network[0] != UNUSED).cloned().collect()
    };
    // Exclude the CNI endpoint from the comparison. It does not survive a reboot, because the
    // runtime creates a new one.
    let by_hand = |endpoints: &Value| -> Vec<Value> {
        let endpoints = endpoints.as_array().expect("endpoints").iter();
        endpoints.filter(|endpoint| endpoint[0] != "pod-eth0").cloned().collect()
    };
    for (host, kept) in testbed.hosts.iter().zip(&said.endpoints) {
        assert_eq!(lasting(&networks(host)), lasting(&said.networks), "{}", host.name);
        assert_eq!(by_hand(&endpoints(host)), by_hand(kept), "{}", host.name);
    }

    for (host, name) in [(0, "web"), (1, "db"), (1, "cache")] {
        testbed.hosts[host].detach(name).await;
    }
    let (web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, db) = testbed.attach(1, "blue", "db").await;
    web.reaches(&addresses(&db)).await;

    copy(&recording.join("cache"), &testbed.path("h1-cache"));
    let runtime = Runtime::on(&testbed, 0);
    let cached = fs::read_dir(runtime.cache.join("results")).expect("a cache").count();
    let (list, pod) = container(&runtime, "/nowhere");
    runtime.del(&list, &pod);
    let left = fs::read_dir(runtime.cache.join("results")).expect("a cache").count();
    assert_eq!((cached, left), (1, 0));

    check_engine_restore(&testbed, &said).await;
    let mut names: Vec<String> = Vec::new();
    for host in &testbed.hosts {
        let endpoints = host.client.endpoints(None, &Default::default()).await.expect("endpoints");
        names.extend(endpoints.into_iter().map(|endpoint| endpoint.name));
    }
    assert_eq!(names, ["web", "db"]);
    testbed
}

/// Like `check_restore`, for a recording that also has a policy, an exposure and a published
/// service. They must apply to new containers.
async fn check_restore_with_shop(recording: &Path, clock: Option<&Clock>) -> Testbed {
    let mut testbed = check_restore(recording, clock).await;
    let declared = fs::read(recording.join("declared.json")).expect("the listings");
    let declared: Value = serde_json::from_slice(&declared).expect("the listings");
    for host in &testbed.hosts {
        assert_eq!(shop::declarations(host), declared, "{}", host.name);
    }
    Shop::open(&mut testbed).await.check(&testbed, "restored").await;
    testbed
}

/// Like `check_restore_with_shop`, for a recording that also has [`Records`].
async fn check_restore_with_records(recording: &Path) {
    let records = Records::read(recording);
    let clock = records.clock(&recording.join("clock"));
    let mut testbed = check_restore_with_shop(recording, Some(&clock)).await;
    records.check_waiting_policy(&testbed).await;
    records.check_membership(&mut testbed, recording, &clock).await;
    drop(testbed);
    records::check_docker_network(recording).await;
}

/// Simulates an engine that deletes its endpoint from before the reboot, creates another, and then
/// removes everything.
async fn check_engine_restore(testbed: &Testbed, said: &Snapshot) {
    let caller = Caller::new(socket(testbed, 0));
    let ended = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(2)});
    caller.call("NetworkDriver.DeleteEndpoint", ended);
    let bare = |address: &Value| {
        let address = address.as_str().expect("an address");
        address.split('/').next().expect("an address").to_owned()
    };
    let release = |address: &Value| {
        let body = json!({"PoolID": said.engine_pool, "Address": bare(address)});
        caller.call("IpamDriver.ReleaseAddress", body);
    };
    release(&said.engine_address);
    let address = caller.address(&said.engine_pool, "", MACS[1]);
    caller.endpoint(&engine_id(1), &engine_id(3), &address, MACS[1]);
    let ended = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(3)});
    caller.call("NetworkDriver.DeleteEndpoint", ended);
    release(&address);
    caller.remove_network(&engine_id(1), &said.engine_pool, &["10.72.0.1"]);
    for host in &testbed.hosts {
        eventually("the engine's network is gone", async || {
            let networks = host.client.networks(&Default::default()).await.ok()?;
            networks.iter().all(|network| network.name != "green").then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_the_first_version_is_restored() {
    check_restore(Recording::unpack("ce63d3c", "state").path(), None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_0_3_0_is_restored_with_its_policies_exposures_and_published_services() {
    check_restore_with_shop(Recording::unpack("3f4cf8f", "state").path(), None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_0_4_0_is_restored_with_its_voters_invitations_and_waiting_policies() {
    check_restore_with_records(Recording::unpack("ee04e01", "state").path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_0_5_0_is_restored() {
    check_restore_with_records(Recording::unpack("19ba538e", "state").path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_0_6_0_is_restored() {
    check_restore_with_records(Recording::unpack("2b9e6488", "state").path()).await;
}

/// With `WEFT_RECORD` set, this test also saves its recording. See `tests/recorded/README.md`.
#[tokio::test(flavor = "multi_thread")]
async fn state_of_rebooted_hosts_is_restored() {
    let recording = Recording::create();
    record(recording.path()).await;
    recording.save("state");
    check_restore_with_records(recording.path()).await;
}
