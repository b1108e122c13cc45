//! Hosts that are restored from a backup (ADR 77).

use std::fs;

use weft_tests::testbed::lookup::resolve;
use weft_tests::testbed::{Cut, Release, Testbed, eventually, knows};

use super::fixture::{node_id, start, succeeds, weft};

async fn with_network() -> Testbed {
    let testbed = Testbed::cluster(3).await;
    weft(&testbed.hosts[0], "network create blue").done();
    for host in &testbed.hosts {
        knows(&host.client, "blue").await;
    }
    testbed
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_that_attaches_before_it_meets_a_peer_detects_its_restore() {
        let mut testbed = with_network().await;
        let client = testbed.container(0, "client", "blue");
        let resolves = async |name: &str, expected| {
            let is_expected =
                async || (resolve(client.namespace(), name) == expected).then_some(());
            eventually(&format!("`{name}` resolves to {expected:?}"), is_expected).await;
        };
        // The first container gives the host addresses that it can allocate alone.
        let _first = testbed.container(2, "first", "blue");
        let old = node_id(&testbed.hosts[2]).await;
        let file = testbed.hosts[2].data_dir().join("weft.redb");
        testbed.hosts[2].freeze();
        let backup = fs::read(&file).expect("the state file");
        testbed.hosts[2].thaw();
        let db = testbed.container(2, "db", "blue");
        resolves("db", Some(db.addresses[0])).await;

        testbed.cut(&[Cut::Both(2)]);
        testbed.hosts[2].kill();
        db.sandbox.vanish();
        fs::write(&file, backup).expect("the state file");
        start(&mut testbed.hosts[2], &[]).await;
        let _cache = testbed.container(2, "cache", "blue");
        testbed.cut(&[]);

        testbed.hosts[2].finds("alarm", "was rolled back or cloned").await;
        resolves("db", None).await;
        resolves("first", None).await;
        assert_ne!(node_id(&testbed.hosts[2]).await, old);
        knows(&testbed.hosts[2].client, "blue").await;
        let again = testbed.container(2, "again", "blue");
        resolves("again", Some(again.addresses[0])).await;
        succeeds(&testbed.hosts[0], &format!("forget {}", old.short())).await;
    }
}

mod tier_long {
    use weft_tests::testbed::weft_binary;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rollback_and_an_upgrade_are_no_restore() {
        let mut testbed = with_network().await;
        let id = node_id(&testbed.hosts[2]).await;
        let mut containers = vec![testbed.container(0, "client", "blue")];
        let programs = [weft_binary(), Release::Last.binary()];
        for (step, program) in programs.iter().cycle().take(5).enumerate() {
            testbed.hosts[2].kill();
            testbed.hosts[2].install(program);
            start(&mut testbed.hosts[2], &[]).await;
            testbed.settled().await;
            let container = testbed.container(2, &format!("step-{step}"), "blue");
            containers[0].sandbox.reaches(&container.addresses).await;
            containers.push(container);
            assert_eq!(node_id(&testbed.hosts[2]).await, id);
        }
    }
}
