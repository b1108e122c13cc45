//! A mesh node behind NAT, in a cluster that encrypts by default. 0.6.0 first stored such a node.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use weft_tests::live_encryption::Pair;
use weft_tests::testbed::{Internet, Nat, Recording, Site, Testbed, eventually};

use super::{restore_data, store_hosts};

const NAME: &str = "mesh";
/// The file with each node's ID and advertised address.
const FILE: &str = "nodes.json";
const NETWORK: &str = "blue";

async fn hosts() -> (Testbed, Internet) {
    Internet::build(&[Site::public(), Site::behind(Nat::Symmetric)]).await
}

fn identities(testbed: &Testbed) -> Value {
    let statuses = testbed.hosts.iter().map(|host| host.weft(&["status", "--json"]).json());
    statuses.map(|status: Value| json!([status["node"], status["advertise"]])).collect()
}

async fn record(directory: &Path) {
    let (mut testbed, _internet) = hosts().await;
    testbed.start_agents(&[]).await;
    testbed.hosts[0].weft(&["init", "--encrypted"]).done();
    testbed.invite_and_join(0, 1, &["--mesh"]).done();
    testbed.settled().await;
    Pair::create(&testbed, NETWORK, &[]).await.detach(&testbed).await;
    fs::write(directory.join(FILE), identities(&testbed).to_string()).expect("a file");
    store_hosts(&mut testbed, directory);
}

/// Checks that the mesh node returns with its address, finds a path, and carries traffic.
async fn check_restore(recording: &Path) {
    let (mut testbed, _internet) = hosts().await;
    restore_data(&testbed, recording);
    testbed.start_agents(&[]).await;
    testbed.settled().await;
    let recorded = fs::read(recording.join(FILE)).expect("the identities");
    assert_eq!(identities(&testbed), serde_json::from_slice::<Value>(&recorded).expect("JSON"));
    eventually("the mesh node has a direct path", async || {
        let members: Vec<Value> = testbed.hosts[0].weft(&["members", "--json"]).json();
        members.iter().any(|member| member["path"]["kind"] == "direct").then_some(())
    })
    .await;
    // A mesh node attaches only to encrypted networks, so the new network has the stored default.
    for network in [NETWORK, "later"] {
        assert!(!Pair::create(&testbed, network, &[]).await.is_readable(&testbed).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mesh_node_of_0_6_0_returns_to_its_cluster() {
    check_restore(Recording::unpack("2b9e6488", NAME).path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mesh_node_of_rebooted_hosts_returns_to_its_cluster() {
    let recording = Recording::create();
    record(recording.path()).await;
    recording.save(NAME);
    check_restore(recording.path()).await;
}
