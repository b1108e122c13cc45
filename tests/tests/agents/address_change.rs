//! Traffic within a host does not depend on the host's address.

use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Testbed, addresses};

#[tokio::test(flavor = "multi_thread")]
async fn local_traffic_loses_nothing_when_the_agent_restarts_at_a_new_address() {
    let mut testbed = Testbed::cluster(1).await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.unwrap();
    let (_server, endpoint) = testbed.attach(0, "blue", "server").await;
    let server = addresses(&endpoint)[0];
    // A restarted agent restores endpoints one by one. Use several endpoints, to lengthen the time
    // in which some are restored and others are not.
    let mut clients = Vec::new();
    for number in 0..8 {
        let (client, _) = testbed.attach(0, "blue", &format!("client-{number}")).await;
        client.reaches(&[server]).await;
        clients.push(client);
    }
    let pings: Vec<_> = clients.iter().map(|client| client.stream_to(server)).collect();
    let host = &mut testbed.hosts[0];
    host.stop();
    host.run("ip", &["-4", "address", "flush", "dev", "eth0"]);
    host.run("ip", &["address", "add", "198.18.7.101/24", "dev", "eth0"]);
    host.start(&["--advertise", "198.18.7.101"]);
    host.is_one_of(1).await;
    for ping in pings {
        ping.lost_nothing().await;
    }
}
