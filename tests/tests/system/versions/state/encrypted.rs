//! A network that `weft network encrypt` has encrypted later, which 0.6.0 first stored.

use std::path::Path;

use serde_json::{Value, json};
use weft_tests::live_encryption::{Pair, encrypt};
use weft_tests::testbed::{Recording, Testbed, eventually};

use super::{HOSTS, restore_hosts, store_hosts};

const NAME: &str = "encrypted";
const SECRET: &str = "secret";
const PLAIN: &str = "plain";

async fn record(directory: &Path) {
    let mut testbed = Testbed::cluster(HOSTS).await;
    testbed.hosts[0].weft(&["network", "create", PLAIN]).done();
    let pair = Pair::create(&testbed, SECRET, &[]).await;
    assert!(pair.is_readable(&testbed).await);
    encrypt(&testbed.hosts[0], SECRET);
    assert!(!pair.is_readable(&testbed).await);
    pair.detach(&testbed).await;
    store_hosts(&mut testbed, directory);
}

/// Checks that only that network is encrypted, and that a later network of its name is too.
async fn check_restore(recording: &Path) {
    let mut testbed = restore_hosts(recording).await;
    testbed.hosts.iter_mut().for_each(|host| host.start(&[]));
    testbed.settled().await;
    for host in &testbed.hosts {
        let status: Value = host.weft(&["status", "--json"]).json();
        assert_eq!(status["encryption"]["encrypted_names"], json!([SECRET]), "{}", host.name);
    }
    assert!(Pair::create(&testbed, PLAIN, &[]).await.is_readable(&testbed).await);
    let pair = Pair::create(&testbed, SECRET, &[]).await;
    assert!(!pair.is_readable(&testbed).await);

    pair.detach(&testbed).await;
    let succeeds =
        |host: usize, verb| testbed.hosts[host].weft(&["network", verb, SECRET]).code == 0;
    eventually("the network is removed", async || succeeds(0, "rm").then_some(())).await;
    eventually("the second host knows that", async || (!succeeds(1, "inspect")).then_some(()))
        .await;
    assert!(!Pair::create(&testbed, SECRET, &[]).await.is_readable(&testbed).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_that_0_6_0_encrypted_later_stays_encrypted() {
    check_restore(Recording::unpack("2b9e6488", NAME).path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_that_rebooted_hosts_encrypted_later_stays_encrypted() {
    let recording = Recording::create();
    record(recording.path()).await;
    recording.save(NAME);
    check_restore(recording.path()).await;
}
