//! The same network, deployed on both sides of a partition.

use weft_api::control::MemberState;
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Cut, Docker, eventually, knows};

const SUBNET: [&str; 2] = ["--subnet", "10.70.0.0/24"];

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn both_sides_run_containers_and_a_redeployment_joins_them() {
        let docker = Docker::cluster(2).await;
        let (hosts, engines) = (&docker.testbed.hosts, &docker.engines);
        // Gives the second node a share of the VNIs.
        hosts[1].weft(&["network", "create", "spare"]).done();
        docker.testbed.cut(&[Cut::Both(1)]);
        let mut servers = Vec::new();
        for (host, engine) in hosts.iter().zip(engines) {
            eventually("the peer has failed", async || {
                let members = host.client.members().await.ok()?;
                members.iter().any(|member| member.state == MemberState::Failed).then_some(())
            })
            .await;
            engine.create_network("blue", &SUBNET);
            servers.push(engine.run(&["--network", "blue"]));
            host.weft(&["expose", "blue"]).done();
        }
        docker.testbed.cut(&[]);
        for ((host, engine), server) in hosts.iter().zip(engines).zip(&servers) {
            host.finds("network blue", "is frozen").await;
            let client = engine.run(&["--network", "blue"]);
            client.sandbox().reaches(&server.addresses("blue")).await;
            client.remove();
        }

        let lost = usize::from(!knows(&hosts[0].client, "blue").await.frozen);
        servers[lost].remove();
        engines[lost].remove_network("blue");
        engines[lost].create_network("blue", &SUBNET);
        let (winner, client) = (&servers[1 - lost], engines[lost].run(&["--network", "blue"]));
        client.sandbox().reaches(&winner.addresses("blue")).await;
        hosts[lost].finds_well("network blue").await;
        let _server = Reporter::start(winner.sandbox().namespace(), "web", 80);
        reporter::reaches(&hosts[lost].namespace, (winner.addresses("blue")[0], 80).into()).await;
    }
}
