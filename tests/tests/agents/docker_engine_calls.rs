//! The Docker plugin with the calls of each engine version, and with user mistakes.

pub(crate) mod engine;
mod engine_29;
mod faults;
mod options;
mod slow_start;
mod socket_proxy;
mod standalone;
mod swarm;
mod waiting;

use weft_tests::testbed::{Testbed, eventually};

/// Waits until no host has a network or a kernel object left.
async fn nothing_is_left(testbed: &Testbed) {
    for host in &testbed.hosts {
        eventually(&format!("nothing is left on {}", host.name), async || {
            let networks = host.client.networks(&Default::default()).await.ok()?;
            (networks.is_empty() && host.kernel().await.is_clean()).then_some(())
        })
        .await;
    }
}
