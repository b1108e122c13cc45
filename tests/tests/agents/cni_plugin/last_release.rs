//! `weft cni install` copies the plugin, so a host keeps the old copy when its agent is upgraded.

mod tier_ci {
    use serde_json::json;
    use weft_agent_cni_plugin::NAME;
    use weft_tests::testbed::{Release, Runtime, Testbed, pod, weft_binary};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copied_plugin_of_the_last_release_works_with_this_agent() {
        let mut testbed = Testbed::cluster_of_last_release(1).await;
        let runtime = Runtime::on(&testbed, 0);
        let plugin = runtime.bin_dirs[0].join(NAME);
        std::fs::remove_file(&plugin).expect("the link to this build");
        std::os::unix::fs::symlink(Release::Last.binary(), &plugin).expect("a link");
        let list = |network| runtime.list(network, "1.1.0", json!({"network": network}), &[]);
        let (blue, green) = (list("blue"), list("green"));
        let sandboxes = ["before", "after", "other"].map(|name| (name, testbed.sandbox(name)));
        let [before, after, other] = sandboxes.each_ref().map(|(name, it)| pod(name, it));
        let address = runtime.added(&blue, &before).ips[0].address.ip();

        testbed.upgrade_to(&weft_binary()).await;
        runtime.status(&blue).expect("STATUS succeeds");
        runtime.added(&blue, &after);
        sandboxes[1].1.reaches(&[address]).await;
        // This ADD also creates its network.
        runtime.added(&green, &other);
        for (list, pod) in [(&blue, &before), (&blue, &after), (&green, &other)] {
            runtime.check(list, pod).expect("CHECK succeeds");
        }

        let attached = async || testbed.hosts[0].client.attachments(None).await.expect("a list");
        runtime.del(&green, &other);
        assert_eq!(attached().await.len(), 2);
        runtime.check(&green, &other).expect_err("the attachment is gone");
        // Without the cache, libcni leaves the stale attachment to the plugin's GC.
        std::fs::remove_dir_all(&runtime.cache).expect("the cache");
        runtime.gc(&blue, &[&after]).expect("GC succeeds");
        assert_eq!(attached().await.len(), 1);
        runtime.del(&blue, &after);
        assert!(attached().await.is_empty());
    }
}
