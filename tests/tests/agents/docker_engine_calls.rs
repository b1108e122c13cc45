//! The plugin as each version of an engine calls it, and as their users misuse it.

mod engine;
mod faults;
mod options;
mod standalone;
mod swarm;

use weft_tests::testbed::{Testbed, eventually};

/// Waits until no network is left anywhere, nor anything of one.
async fn nothing_is_left(testbed: &Testbed) {
    for host in &testbed.hosts {
        eventually(&format!("nothing is left on {}", host.name), async || {
            let networks = host.client.networks(&Default::default()).await.ok()?;
            (networks.is_empty() && host.kernel().await.is_clean()).then_some(())
        })
        .await;
    }
}
