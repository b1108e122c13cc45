//! An upgraded agent reads what the last release stored about its peers' containers.

use weft_tests::testbed::{Host, PATIENCE, Testbed, reporter, weft_binary};

use super::fixture::{Fixture, NODES, PORT, weft};

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn stopped_peers_keep_their_published_ports_and_verdicts_after_an_upgrade() {
        let testbed = Testbed::cluster_of_last_release(NODES).await;
        let mut fixture = Fixture::on(testbed).await;
        let client = fixture.testbed.container(0, "client", "blue");
        fixture.publish("").await;
        let policy = "isolate: {egress: name:client}\nallow: [{from: all, to: name:web}]";
        fixture.nodes()[0].enforce(&format!("network: blue\n{policy}"));
        fixture.testbed.hosts[..NODES].iter_mut().for_each(Host::stop);
        fixture.testbed.hosts[0].install(&weft_binary());
        // The first start reads the last release's files, and the second reads its own.
        for _ in 0..2 {
            fixture.testbed.hosts[0].start(&[]);
            fixture.testbed.hosts[0].answers().await;
            weft(&fixture.nodes()[0], "policy ls").done();
            reporter::tcp(&fixture.outside().namespace, fixture.entrances()[0], PATIENCE)
                .expect("the port is published");
            reporter::tcp(client.namespace(), (fixture.web.addresses[0], PORT).into(), PATIENCE)
                .expect("the service is reachable");
            fixture.testbed.hosts[0].kill();
        }
    }
}
