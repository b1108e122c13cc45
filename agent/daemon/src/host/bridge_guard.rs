//! Blocks containers on the host's own bridges, such as `docker0`, from sending to the VXLAN port
//! while the cluster has an unencrypted network.

use std::time::Duration;

use weft_api::Definition;

use crate::core::CoreHandle;
use crate::definitions::Definitions;
use crate::overlay_driver::OverlayDriver;

/// How often to check the networks without a notification. Notifications are dropped when the event
/// dispatcher falls behind.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Adds or removes the firewall rules that block containers on the host's own bridges from the
/// VXLAN port, as networks are created and deleted. The rules stay when the agent stops.
pub(crate) async fn maintain(
    core: &CoreHandle,
    definitions: &Definitions,
    overlay: &OverlayDriver,
) {
    let mut is_guarded = None;
    loop {
        let changed = definitions.changed();
        let is_needed = core.with_core(|core, _| {
            core.node().is_some_and(|node| node.db().definitions().any(uses_host_vxlan))
        });
        let Ok(is_needed) = is_needed.await else { return };
        if is_guarded.replace(is_needed) != Some(is_needed) {
            overlay.guard_bridges(is_needed).await;
        }
        let _ = tokio::time::timeout(POLL_INTERVAL, changed).await;
    }
}

fn uses_host_vxlan(network: &Definition) -> bool {
    Definition::is_built_in(&network.driver) && !network.is_encrypted()
}
