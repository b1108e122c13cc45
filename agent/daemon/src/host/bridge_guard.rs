//! Guards the VXLAN port while the cluster has an unencrypted network: against containers on the
//! host's own bridges, such as `docker0`, and against the hosts of forgotten nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use weft_api::{Definition, Vni};
use weft_collections::SortedSet;
use weft_networkdb::MemberState;
use weft_node::Node;

use crate::core::CoreHandle;
use crate::definitions::Definitions;
use crate::overlay_driver::OverlayDriver;

/// How often to check the networks without a notification. Notifications are dropped when the event
/// dispatcher falls behind.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum interval between the checks that follow events of members and tables.
const EVENT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Guard {
    is_needed: bool,
    /// The last addresses of forgotten nodes, unless a current member has the address.
    removed: BTreeSet<IpAddr>,
    /// The VNIs of this node's unencrypted networks, if any host is blocked.
    vnis: SortedSet<Vni>,
}

impl Guard {
    fn of(node: &Node) -> Self {
        let db = node.db();
        let forgotten = db.members().filter(|member| member.state == MemberState::Forgotten);
        let mut removed: BTreeSet<IpAddr> = forgotten.map(|member| member.addr.ip()).collect();
        for member in db.members().filter(|member| !member.state.is_gone()) {
            removed.remove(&member.addr.ip());
        }
        removed.retain(|address| !address.is_unspecified());
        let networks = || db.definitions().filter(|network| uses_host_vxlan(network));
        let own = networks().filter(|network| !removed.is_empty() && db.is_attached(network.id));
        let vnis = own.flat_map(|network| &network.subnets).map(|subnet| subnet.vni).collect();
        Self { is_needed: networks().next().is_some(), removed, vnis }
    }
}

/// Updates the firewall rules as networks and members change. The rules stay when the agent stops.
pub(crate) async fn maintain(
    core: &CoreHandle,
    definitions: &Definitions,
    overlay: &OverlayDriver,
    mut events: watch::Receiver<()>,
) {
    let mut applied = None;
    loop {
        let changed = definitions.changed();
        let guard = core.with_core(|core, _| core.node().map(Guard::of).unwrap_or_default());
        let Ok(guard) = guard.await else { return };
        if applied.as_ref() != Some(&guard) {
            applied = Some(guard.clone());
            overlay.set_removed_hosts(guard.removed, guard.vnis).await;
            overlay.guard_bridges(guard.is_needed).await;
        }
        let event = async {
            sleep(EVENT_INTERVAL).await;
            events.changed().await
        };
        tokio::select! {
            () = changed => {}
            Ok(()) = event => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

fn uses_host_vxlan(network: &Definition) -> bool {
    Definition::is_built_in(&network.driver) && !network.is_encrypted()
}
