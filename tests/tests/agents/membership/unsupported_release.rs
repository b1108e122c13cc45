//! Nodes of a release that cannot share a cluster with this one (ADR 85).

mod tier_long {
    use std::path::{Path, PathBuf};

    use weft_tests::testbed::{Host, Release, Testbed, Underlay, eventually};

    use crate::membership::fixture::{Pair, join, node_id, sees_failed, start, token_file, weft};

    const UPGRADE_PATH: &str = "install 0.4.0 first, then 0.5.0";

    async fn switch(host: &mut Host, program: &Path) {
        host.stop();
        host.install(program);
        start(host, &[]).await;
    }

    async fn member_count(host: &Host) -> usize {
        host.client.members().await.expect("members").len()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn release_0_3_0_is_refused_with_the_upgrade_path() {
        let old = Release::V0_3_0.binary();
        let mut testbed = Testbed::new(Underlay::V4).await;
        for _ in 0..2 {
            testbed.add_host().await;
        }
        let current = PathBuf::from(testbed.hosts[0].command(&[]).get_program());
        testbed.hosts.iter_mut().for_each(|host| host.install(&old));
        testbed.found(&[]).await;
        let pair = Pair::attach(&testbed).await;
        let second = node_id(&testbed.hosts[1]).await;

        // This release does not join the old cluster, and leaves no member behind.
        let token = token_file(&testbed, "token");
        testbed.add_host().await;
        start(&mut testbed.hosts[2], &[]).await;
        join(&testbed.hosts[2], &token, &testbed.hosts[0]).fails(1, UPGRADE_PATH);
        assert_eq!(member_count(&testbed.hosts[0]).await, 2);

        // A direct upgrade beside a running old member fails at every start, and changes nothing.
        testbed.hosts[0].stop();
        testbed.hosts[0].install(&current);
        for _ in 0..2 {
            testbed.hosts[0].start(&[]);
            assert_eq!(testbed.hosts[0].ends().await, Some(2));
        }
        let log = testbed.hosts[0].log();
        assert!(log.contains("runs on `h2`") && log.contains(UPGRADE_PATH), "{log}");
        pair.connects().await;
        testbed.hosts[0].install(&old);
        start(&mut testbed.hosts[0], &[]).await;
        testbed.hosts[0].is_one_of(2).await;
        pair.connects().await;

        // A failed old member stops no start, not even after its return.
        testbed.hosts[1].stop();
        switch(&mut testbed.hosts[0], &current).await;
        testbed.hosts[0].is_one_of(1).await;
        start(&mut testbed.hosts[1], &[]).await;
        eventually("h1 refuses h2", async || {
            let counters = testbed.hosts[0].client.status().await.ok()?.counters;
            (*counters.get("gossip_joins_refused")? > 0).then_some(())
        })
        .await;
        switch(&mut testbed.hosts[0], &current).await;
        testbed.hosts[0].is_one_of(1).await;
        sees_failed(&testbed.hosts[0], second).await;
        weft(&testbed.hosts[0], "quorum enable").fails(1, UPGRADE_PATH);
        let report = weft(&testbed.hosts[0], "doctor").stdout;
        assert!(report.contains(UPGRADE_PATH) && !report.contains("start its agent"), "{report}");
        let waiting = "network: later\nisolate: {ingress: all}";
        testbed.hosts[0].apply_policy(waiting, &["--before-network"]).refuses(&["weft forget h2"]);

        // The old release does not join this one.
        switch(&mut testbed.hosts[2], &old).await;
        join(&testbed.hosts[2], &token, &testbed.hosts[0]).fails(1, UPGRADE_PATH);
        assert_eq!(member_count(&testbed.hosts[0]).await, 2);

        // One of two nodes is half of the cluster, so the removal needs `--force`.
        testbed.hosts[1].stop();
        weft(&testbed.hosts[0], "forget h2 --force").done();
        weft(&testbed.hosts[0], "quorum enable").done();
        testbed.hosts[0].apply_policy(waiting, &["--before-network"]).done();
    }
}
