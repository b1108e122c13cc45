//! Clusters at the limit of cluster-wide records (ADR 74). The records are written to the state
//! files, because creating them would take an hour.

use std::time::Duration;

use serde_json::Value;
use weft_agent_daemon::core::store::Store;
use weft_api::{Space, Write};
use weft_networkdb::RecordKind;
use weft_tests::testbed::{Host, Testbed, eventually, eventually_within, knows};

const LIMIT: u32 = 49_152;
const CHECK: &str = "cluster limits";

fn state_file(host: &Host) -> Store {
    Store::open(&host.data_dir().join("weft.redb")).expect("the state file")
}

fn count(host: &Host, kind: RecordKind) -> usize {
    let records = state_file(host).load(Space::Records).expect("the records");
    records.iter().filter(|(key, _)| key[0] == kind.0).count()
}

/// Restarts all agents with `LIMIT` further records.
async fn fill(testbed: &mut Testbed, record: fn(u32) -> (Vec<u8>, Vec<u8>)) {
    let write = |(key, value)| Write { space: Space::Records, key, value: Some(value) };
    let writes: Vec<_> = (0..LIMIT).map(record).map(write).collect();
    testbed.hosts.iter_mut().for_each(Host::stop);
    for host in &testbed.hosts {
        state_file(host).commit(&writes).expect("a write");
    }
    testbed.hosts.iter_mut().for_each(|host| host.start(&[]));
    loaded(testbed).await;
}

/// On a busy machine, a test build needs longer to load a full state file than other waits allow.
async fn loaded(testbed: &Testbed) {
    for host in &testbed.hosts {
        let responds = async || host.client.status().await.ok();
        eventually_within(Duration::from_secs(300), "the agent has started", responds).await;
    }
    testbed.settled().await;
}

fn deleted_network(number: u32) -> (Vec<u8>, Vec<u8>) {
    let key = [&[RecordKind::DELETED.0][..], &[7; 12], &number.to_be_bytes()].concat();
    (key, [&[1][..], &(0xf0_0000 + number).to_be_bytes()].concat())
}

/// A record that counts against the limit, with a tag that no release interprets.
fn live_record(number: u32) -> (Vec<u8>, Vec<u8>) {
    let key = [&[RecordKind::ACCESS.0][..], &[0xff; 16], b"?", &number.to_be_bytes()].concat();
    (key, br#"{"version":1,"value":true}"#.to_vec())
}

fn policy(network: &str, name: &str) -> String {
    format!("network: {network}\nname: {name}\nisolate:\n  ingress: all\n")
}

async fn rotate_key(testbed: &Testbed) {
    let token = async |host: &Host| host.client.token().await.expect("a token").token;
    let before = token(&testbed.hosts[0]).await;
    testbed.hosts[0].weft(&["key", "rotate"]).done();
    for host in &testbed.hosts {
        eventually("the node has a new key", async || (token(host).await != before).then_some(()))
            .await;
    }
}

/// Fills a cluster with deleted networks, and waits until it has archived them.
async fn cluster_with_archive(hosts: usize) -> Testbed {
    let mut testbed = Testbed::cluster(hosts).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).done();
    testbed.hosts[0].enforce(&policy("blue", "old"));
    fill(&mut testbed, deleted_network).await;
    for host in &testbed.hosts {
        host.finds_well(CHECK).await;
    }
    testbed
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_full_cluster_refuses_additions_but_rotates_keys_and_removes_things() {
        let mut testbed = Testbed::cluster(2).await;
        for network in ["blue", "green"] {
            testbed.hosts[0].weft(&["network", "create", network]).done();
        }
        testbed.hosts[0].enforce(&policy("blue", "old"));
        fill(&mut testbed, live_record).await;

        let host = &testbed.hosts[0];
        for refused in [
            host.weft(&["network", "create", "red"]),
            host.apply_policy(&policy("blue", "new"), &[]),
            host.weft(&["service", "create", "web", "--network", "blue", "--publish", "8080:80"]),
            host.weft(&["expose", "blue"]),
        ] {
            refused.fails(1, "cluster-wide records");
            refused.refuses(&["weft doctor"]);
        }
        host.finds(CHECK, "of at most 49152 cluster-wide records").await;
        host.weft(&["network", "create", "blue"]).done();
        host.enforce(&policy("blue", "old").replace("ingress", "egress"));
        rotate_key(&testbed).await;
        host.weft(&["policy", "rm", "old"]).done();
        host.weft(&["network", "rm", "green"]).done();

        testbed.hosts[1].stop();
        testbed.hosts[0].finds("peer h2", "").await;
        testbed.hosts[0].weft(&["evict", "h2", "--force"]).done();
        testbed.hosts[0].weft(&["invite"]).done();
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_that_is_full_of_deleted_networks_recovers() {
        let testbed = cluster_with_archive(2).await;
        testbed.hosts[0].weft(&["network", "create", "red"]).done();
        knows(&testbed.hosts[1].client, "red").await;
        testbed.hosts[1].enforce(&policy("red", "new"));
        rotate_key(&testbed).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_missed_archived_removals_brings_nothing_back() {
        let mut testbed = cluster_with_archive(3).await;
        testbed.hosts[0].weft(&["network", "create", "red"]).done();
        testbed.hosts[0].enforce(&policy("red", "new"));
        testbed.hosts[2].stop();
        testbed.hosts[0].finds("peer h3", "").await;
        testbed.hosts[0].weft(&["network", "rm", "red"]).done();
        testbed.hosts[0].weft(&["policy", "rm", "old"]).done();

        // The state file is locked, so a copy of it is read.
        let (original, copy) = (testbed.hosts[0].data_dir().join("weft.redb"), testbed.path("db"));
        eventually_within(Duration::from_secs(400), "the markers are archived", async || {
            tokio::time::sleep(Duration::from_secs(10)).await;
            std::fs::copy(&original, &copy).ok()?;
            let records = Store::open(&copy).ok()?.load(Space::Records).ok()?;
            let is_marker =
                |key: &[u8]| [RecordKind::DELETED.0, RecordKind::POLICY.0].contains(&key[0]);
            (!records.iter().any(|(key, _)| is_marker(key))).then_some(())
        })
        .await;

        testbed.hosts[2].start(&[]);
        testbed.settled().await;
        for host in &testbed.hosts {
            let networks: Vec<Value> = host.weft(&["network", "ls", "--json"]).json();
            assert_eq!(networks.len(), 1, "{networks:?}");
            assert_eq!(
                host.weft(&["policy", "ls", "--json"]).json::<Vec<Value>>(),
                [] as [Value; 0]
            );
        }
        testbed.hosts[2].enforce(&policy("blue", "old"));
        testbed.hosts[2].stop();
        assert_eq!(count(&testbed.hosts[2], RecordKind::DELETED), 0);
        assert_eq!(count(&testbed.hosts[2], RecordKind::POLICY), 2);
    }
}
