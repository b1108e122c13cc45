//! Ranges of published ports in a cluster that still has the previous release.

mod tier_long {
    use weft_tests::testbed::{Release, Testbed, eventually, weft_binary};

    #[tokio::test(flavor = "multi_thread")]
    async fn more_than_64_ports_need_this_release_on_all_nodes() {
        let mut testbed = Testbed::cluster_of(Release::Last, 2).await;
        testbed.hosts[0].stop();
        testbed.hosts[0].install(&weft_binary());
        testbed.hosts[0].start(&[]);
        testbed.settled().await;
        let create = |testbed: &Testbed, name, ports| {
            testbed.hosts[0].weft(&["service", "create", name, "--network=blue", "-p", ports])
        };
        testbed.hosts[0].weft(&["network", "create", "blue"]).done();
        create(&testbed, "small", "9000-9063:9000-9063").done();
        let lists = async || testbed.hosts[1].weft(&["service", "ls"]).stdout.find("9063:9063");
        eventually("the previous release lists the ports", lists).await;
        create(&testbed, "large", "9100-9164:9100-9164").refuses(&["`h2`", "before 0.6.0"]);

        testbed.upgrade_from(Release::Last).await;
        create(&testbed, "large", "9100-9164:9100-9164").done();

        testbed.hosts[1].stop();
        testbed.hosts[1].install(&Release::Last.binary());
        testbed.hosts[1].start(&[]);
        testbed.hosts[0].finds("host-access", "ports of `large` are closed on `h2`").await;
    }
}
