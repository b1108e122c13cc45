//! Many real agents on one machine.

use futures_util::future::join_all;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Testbed, Underlay, addresses, knows};

async fn form_cluster_and_write(hosts: usize) {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..hosts {
        testbed.add_host().await;
    }
    testbed.acquaint().await;
    testbed.found(&[]).await;
    let writer = &testbed.hosts[hosts / 2];
    let network = writer.client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
    let known = testbed.hosts.iter().map(|host| knows(&host.client, "blue"));
    for there in join_all(known).await {
        assert_eq!(there.id, network.id);
    }
    let mut places = Vec::new();
    for host in [0, hosts / 3, hosts * 2 / 3, hosts - 1] {
        let (sandbox, endpoint) = testbed.attach(host, "blue", &format!("e{host}")).await;
        places.push((sandbox, addresses(&endpoint)));
    }
    for (from, _) in &places {
        for (_, to) in &places {
            from.reaches(to).await;
        }
    }
    testbed.ends_clean().await;
}

/// Twelve nodes are more than the seven that can be voters.
#[tokio::test(flavor = "multi_thread")]
async fn twelve_agents_form_one_cluster_and_a_write_reaches_all() {
    form_cluster_and_write(12).await;
}

mod tier_long {
    use super::*;

    /// Needs a release build in `WEFT_BIN`. A hundred agents of the test build saturate two cores,
    /// and then miss the 5 s timeout of the network's proposal.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_hundred_agents_form_one_cluster_and_a_write_reaches_all() {
        form_cluster_and_write(100).await;
    }
}
