//! A real containerd runs `ctr run --cni` with the plugin that `weft cni install` installed.

use weft_api::control::EndpointResource;
use weft_tests::testbed::{Containerds, Sandbox, eventually};

/// Two hosts with the plugin installed, configured for a network that does not exist yet.
async fn installed() -> Containerds {
    let containerds = Containerds::cluster(2).await;
    for runtime in containerds.iter() {
        runtime.weft(&["cni", "install", "--network", "blue"]).done();
    }
    containerds
}

/// Returns a container's endpoint, which includes its addresses.
async fn endpoint_of(containerds: &Containerds, host: usize, name: &str) -> EndpointResource {
    let id = containerds[host].container_id(name);
    let attached = containerds.testbed.hosts[host].client.attachments(Some("blue")).await;
    let attached = attached.expect("the attachments of the network");
    let found = attached.into_iter().find(|one| one.key.container_id == id);
    found.unwrap_or_else(|| panic!("`{id}` is attached")).endpoint
}

async fn nothing_is_attached(containerds: &Containerds) {
    for host in &containerds.testbed.hosts {
        eventually("nothing is attached", async || {
            host.client.attachments(None).await.ok()?.is_empty().then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_of_two_runtimes_reach_each_other_and_leave_nothing() {
    let containerds = installed().await;
    let near: Sandbox = containerds.run(0, "near");
    let far: Sandbox = containerds.run(1, "far");
    let here = weft_tests::testbed::addresses(&endpoint_of(&containerds, 0, "near").await);
    let there = weft_tests::testbed::addresses(&endpoint_of(&containerds, 1, "far").await);
    near.reaches(&there).await;
    far.reaches(&here).await;

    // The runtime detaches a container that exits on its own.
    let address = here[0].to_string();
    let ran = containerds.run_to_end(1, "brief", &["/bin/ping", "-c", "1", "-w", "10", &address]);
    ran.done();
    let left = containerds.testbed.hosts[1].client.attachments(None).await.expect("a list");
    assert_eq!(left.len(), 1, "{left:?}");

    // `ctr` runs CNI DEL only for a container whose exit it waited for, so the operator has to
    // detach these two containers.
    drop((near, far));
    containerds[0].remove("near").await;
    containerds[1].remove("far").await;
    containerds[0].weft(&["pod", "gc", "blue"]).done();
    let id = containerds[1].container_id("far");
    containerds[1].weft(&["pod", "del", "blue", "--container-id", &id]).done();
    nothing_is_attached(&containerds).await;
}
