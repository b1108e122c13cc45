//! Nodes of a release that cannot share a cluster with this one.

mod tier_long {
    use weft_tests::testbed::{Release, Testbed, Underlay};

    /// The release that a refused node must install first.
    const UPGRADE_PATH: &str = "0.6.0";

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unsupported_release_is_refused_with_the_upgrade_path() {
        let old = Release::Refused.binary();
        // Each of the two releases creates a cluster, and the other one tries to join it.
        for (member, newcomer) in [(0, 1), (1, 0)] {
            let mut testbed = Testbed::new(Underlay::V4).await;
            for _ in 0..2 {
                testbed.add_host().await;
            }
            testbed.hosts[1].install(&old);
            testbed.start_agents(&[]).await;
            testbed.hosts[member].weft(&["init"]).done();
            testbed.invite_and_join(member, newcomer, &[]).fails(1, UPGRADE_PATH);
            let members = testbed.hosts[member].weft(&["members", "--json"]);
            assert_eq!(members.json::<Vec<serde_json::Value>>().len(), 1, "{members:?}");
        }
    }
}
