//! Policies beside a node of release 0.2.0, which cannot enforce them.

use weft_tests::testbed::policy::{Sink, send};
use weft_tests::testbed::{Release, Testbed, eventually};

const POLICY: &str = "network: blue\ndeny: [{from: label:env=test, to: name:db}]";

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_old_node_that_joins_later_gains_no_access_and_blocks_further_policies() {
        let mut testbed = Testbed::cluster(1).await;
        testbed.hosts[0].weft(&["network", "create", "blue"]).done();
        let [db, web] = ["db", "web"].map(|name| testbed.container(0, name, "blue"));
        testbed.hosts[0].enforce(POLICY);
        let old = testbed.add_host().await;
        testbed.hosts[old].install(&Release::V0_2_0.binary());
        testbed.hosts[old].start(&[]);
        testbed.hosts[old].answers().await;
        testbed.join(old).await;
        testbed.settled().await;
        let tester = testbed.container(old, "tester", "blue -o weft.label.env=test");
        tester.sandbox.reaches(&web.addresses).await;

        let (mut at_db, mut at_web) = (Sink::on(db.namespace(), 53), Sink::on(web.namespace(), 53));
        let neighbour = [
            "neigh",
            "replace",
            &db.addresses[0].to_string(),
            "lladdr",
            &db.mac.to_string(),
            "dev",
            "eth0",
        ]
        .map(str::to_owned);
        let add = || std::process::Command::new("ip").args(&neighbour).status();
        assert!(
            weft_overlay::netlink::namespace::run_in(tester.namespace(), add)
                .unwrap()
                .unwrap()
                .success()
        );
        send(tester.namespace(), db.at(53), "denied");
        send(tester.namespace(), web.at(53), "allowed");
        eventually("the later datagram arrives", async || (at_web.count("") == 1).then_some(()))
            .await;
        assert_eq!(at_db.count(""), 0);
        testbed.hosts[0].finds("policy", "may be unprotected: `tester` on `h2`").await;
        testbed.hosts[0]
            .apply_policy(POLICY, &[])
            .fails(1, "node `h2`: the agent does not respond, or runs an older");
    }
}
