//! State on disk: that of the first version, recorded, is opened by today's agents.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cni::libcni::RuntimeConf;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weft_tests::callers::{engine_id, plugins, socket, start};
use weft_tests::testbed::{Host, Runtime, Testbed, Underlay, addresses, eventually, knows};
use weft_tests::transcript::Caller;

/// Hosts of a recorded cluster.
const HOSTS: usize = 2;
const SCOPE: &str = "local";
const SPECIFICATION: &str = "1.0.0";
/// The network of a pool that an engine reserved and never used.
const UNUSED: &str = "unmade";
const MACS: [&str; 2] = ["02:42:00:00:00:01", "02:42:00:00:00:02"];

/// What the recorded agents said before they were stopped.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Said {
    /// On each host alike.
    networks: Value,
    /// On each host.
    endpoints: Vec<Value>,
    /// What an engine on the first host calls the pool of its network.
    engine_pool: Value,
    /// The address of that engine's container.
    engine_address: Value,
}

/// What is promised of a network.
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

/// What is promised of an endpoint.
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

fn tar(arguments: &[&str], archive: &Path, directory: &Path) {
    let mut tar = Command::new("tar");
    tar.args(arguments).arg("--file").arg(archive).arg("--directory").arg(directory);
    // The archive's own members come last.
    tar.args(arguments.contains(&"--create").then_some("."));
    assert!(tar.status().expect("tar").success(), "{}", archive.display());
}

/// The CNI container on the first host, and the configuration it was attached by.
fn container(runtime: &Runtime, sandbox: &str) -> (cni::libcni::NetworkConfigList, RuntimeConf) {
    let list = runtime.list("pods", SPECIFICATION, json!({"network": "blue"}), &[]);
    (list, RuntimeConf::new("pod", sandbox, "eth0"))
}

/// Lets a cluster live until its agents have something of each kind on disk, and keeps that.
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

    let (runtime, sandbox) = (Runtime::on(&testbed, 0), testbed.sandbox("pod"));
    let (list, pod) = container(&runtime, sandbox.text());
    runtime.added(&list, &pod);

    let engine_pool = callers[0].whole_network(&engine_id(1), "green", "10.72.0.0/24");
    let engine_address = callers[0].address(&engine_pool, "", MACS[0]);
    callers[0].endpoint(&engine_id(1), &engine_id(2), &engine_address, MACS[0]);
    let join = json!({"NetworkID": engine_id(1), "EndpointID": engine_id(2),
        "SandboxKey": "/var/run/docker/netns/0123456789ab"});
    callers[0].call("NetworkDriver.Join", join);
    // Of a network that the engine is yet to make.
    callers[0].pool(UNUSED, "10.73.0.0/24");

    let leaver = testbed.add_host().await;
    start(&mut testbed, leaver, SCOPE);
    testbed.hosts[leaver].answers().await;
    testbed.join(leaver).await;
    testbed.settled().await;
    testbed.hosts[leaver].weft(&["leave"]).done();
    testbed.hosts[leaver].stop();
    testbed.settled().await;
    testbed.hosts[0].weft(&["key", "rotate"]).done();

    let hosts = &testbed.hosts[..HOSTS];
    let said = Said {
        networks: networks(&hosts[0]),
        endpoints: hosts.iter().map(endpoints).collect(),
        engine_pool,
        engine_address,
    };
    fs::write(directory.join("said.json"), serde_json::to_vec(&said).expect("JSON")).expect("said");
    for host in &mut testbed.hosts[..HOSTS] {
        host.stop();
        copy(&host.data_dir(), &directory.join(&host.name));
    }
    copy(&runtime.cache, &directory.join("cache"));
}

/// Starts today's agents on what was recorded, as on hosts that were rebooted meanwhile: the
/// cluster is the same, and its containers' remains can be removed and made anew.
async fn goes_on(recording: &Path) {
    let said = fs::read(recording.join("said.json")).expect("what was said");
    let said: Said = serde_json::from_slice(&said).expect("what was said");
    let mut testbed = Testbed::new(Underlay::V4).await;
    for host in 0..HOSTS {
        testbed.add_host().await;
        let kept = recording.join(&testbed.hosts[host].name);
        copy(&kept, &testbed.hosts[host].data_dir());
        start(&mut testbed, host, SCOPE);
    }
    for host in &mut testbed.hosts {
        host.answers().await;
    }
    testbed.settled().await;
    // What an engine reserved and did not use in five minutes goes back; the recording is older.
    let lasting = |networks: &Value| -> Vec<Value> {
        let networks = networks.as_array().expect("networks").iter();
        networks.filter(|network| network[0] != UNUSED).cloned().collect()
    };
    // A CNI container of an earlier boot has ended with it: its runtime asks for another one.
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

    engine_goes_on(&testbed, &said).await;
    let mut names: Vec<String> = Vec::new();
    for host in &testbed.hosts {
        let endpoints = host.client.endpoints(None, &Default::default()).await.expect("endpoints");
        names.extend(endpoints.into_iter().map(|endpoint| endpoint.name));
    }
    assert_eq!(names, ["web", "db"]);
}

/// An engine ends the container that it had before the reboot, starts another, and removes all.
async fn engine_goes_on(testbed: &Testbed, said: &Said) {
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

fn recorded() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_the_first_version_goes_on() {
    let directory = tempfile::tempdir().expect("a directory");
    let archive = recorded().join("ce63d3c/state.tar.gz");
    tar(&["--extract", "--gzip"], &archive, directory.path());
    goes_on(directory.path()).await;
}

/// This is also how the recording above was made; `tests/recorded/README.md` says how to make one.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_hosts_were_rebooted_goes_on() {
    let directory = tempfile::tempdir().expect("a directory");
    record(directory.path()).await;
    if let Some(archive) = std::env::var_os("WEFT_RECORD") {
        tar(&["--create", "--gzip", "--sparse"], Path::new(&archive), directory.path());
    }
    goes_on(directory.path()).await;
}
