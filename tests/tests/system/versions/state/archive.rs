//! An archive of removals, which 0.5.0 first stored (ADR 74). The first host has archived the
//! removal of a network and of a policy. The second host was down, and still has both.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use weft_agent_daemon::core::store::Store;
use weft_api::{Space, Write};
use weft_networkdb::RecordKind;
use weft_tests::testbed::{Host, Recording, Testbed, eventually, eventually_within, knows};

use super::{HOSTS, restore_hosts, store_hosts};

const NAME: &str = "archive";
const STATE_FILE: &str = "weft.redb";
const POLICY: &str = "name: closed\nnetwork: kept\nisolate: {ingress: all}";
/// A marker is archived at the second garbage collection, and those are 75 s apart.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(400);

/// Counts a host's records of each kind. A running agent locks its file, so this reads a copy.
fn count<const N: usize>(host: &Host, kinds: [RecordKind; N]) -> Option<[usize; N]> {
    let directory = tempfile::tempdir().ok()?;
    let copy = directory.path().join(STATE_FILE);
    fs::copy(host.data_dir().join(STATE_FILE), &copy).ok()?;
    let records = Store::open(&copy).ok()?.load(Space::Records).ok()?;
    Some(kinds.map(|kind| records.iter().filter(|(key, _)| key[0] == kind.0).count()))
}

/// Returns whether the host has switched to the archive, and has both networks and the policy. A
/// policy has a second record under its network's name.
fn has_all_records(host: &Host) -> bool {
    count(host, [RecordKind::ARCHIVING, RecordKind::DEFINITION, RecordKind::POLICY])
        == Some([1, 2, 2])
}

/// Returns whether the host's archive has both removals, and no marker or record of them is left.
fn has_only_the_archive(host: &Host) -> bool {
    let archive = count(host, [RecordKind::ARCHIVED_NETWORKS, RecordKind::ARCHIVED_RECORDS]);
    archive.is_some_and(|pages| !pages.contains(&0))
        && count(host, [RecordKind::DELETED, RecordKind::POLICY]) == Some([0, 0])
}

fn names(host: &Host, object: &str) -> Vec<Value> {
    let all: Vec<Value> = host.weft(&[object, "ls", "--json"]).json();
    all.iter().map(|one| one["name"].clone()).collect()
}

/// Checks that the second host's removed network and policy do not return, and that their names can
/// be used again.
async fn check_restore(recording: &Path) {
    let mut testbed = restore_hosts(recording).await;
    assert!(has_only_the_archive(&testbed.hosts[0]));
    assert!(has_all_records(&testbed.hosts[1]));
    testbed.hosts.iter_mut().for_each(|host| host.start(&[]));
    testbed.settled().await;
    let is_archived = async || testbed.hosts.iter().all(has_only_the_archive).then_some(());
    eventually("both hosts have only the archive", is_archived).await;
    for host in &testbed.hosts {
        assert_eq!(names(host, "network"), ["kept"], "{}", host.name);
        assert!(names(host, "policy").is_empty(), "{}", host.name);
    }
    let (client, server) =
        (testbed.container(0, "client", "kept"), testbed.container(1, "server", "kept"));
    client.sandbox.reaches(&server.addresses).await;

    testbed.hosts[1].enforce(POLICY);
    assert_eq!(names(&testbed.hosts[0], "policy"), ["closed"]);
    client.sandbox.reaches_none_of(&server.addresses).await;
    testbed.hosts[1].weft(&["network", "create", "removed"]).done();
    knows(&testbed.hosts[0].client, "removed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_of_0_5_0_keeps_removals_from_returning() {
    check_restore(Recording::unpack("19ba538e", NAME).path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_of_0_6_0_keeps_removals_from_returning() {
    check_restore(Recording::unpack("2b9e6488", NAME).path()).await;
}

mod tier_long {
    use super::*;

    /// A cluster switches to the archive at 36,864 records, which would make the files large. So a
    /// third host gets the switch's record in its file, passes it on, and leaves. Only the agents
    /// write the recorded files.
    async fn record(directory: &Path) {
        let mut testbed = Testbed::cluster(HOSTS + 1).await;
        testbed.has_voters(HOSTS + 1).await;
        let third = &mut testbed.hosts[HOSTS];
        third.stop();
        let key = vec![RecordKind::ARCHIVING.0];
        let switch = Write { space: Space::Records, key, value: Some(vec![1]) };
        let store = Store::open(&third.data_dir().join(STATE_FILE)).expect("the state file");
        store.commit(&[switch]).expect("a write");
        drop(store);
        third.start(&[]);
        testbed.settled().await;

        for network in ["kept", "removed"] {
            testbed.hosts[0].weft(&["network", "create", network]).done();
        }
        testbed.hosts[0].enforce(POLICY);
        let has_all = async || has_all_records(&testbed.hosts[1]).then_some(());
        eventually("the second host has all records", has_all).await;
        testbed.hosts[1].stop();
        testbed.settled().await;
        testbed.hosts[0].weft(&["network", "rm", "removed"]).done();
        testbed.hosts[0].weft(&["policy", "rm", "closed"]).done();
        eventually_within(ARCHIVE_TIMEOUT, "the markers are archived", async || {
            tokio::time::sleep(Duration::from_secs(5)).await;
            has_only_the_archive(&testbed.hosts[0]).then_some(())
        })
        .await;
        testbed.hosts[HOSTS].weft(&["leave"]).done();
        testbed.hosts[HOSTS].stop();
        testbed.settled().await;
        store_hosts(&mut testbed, directory);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_archive_of_rebooted_hosts_keeps_removals_from_returning() {
        let recording = Recording::create();
        record(recording.path()).await;
        recording.save(NAME);
        check_restore(recording.path()).await;
    }
}
