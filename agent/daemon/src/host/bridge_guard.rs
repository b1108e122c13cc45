//! Guards the VXLAN port while the cluster has an unencrypted network: against containers on the
//! host's own bridges, such as `docker0`, and against the hosts of forgotten nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weft_api::{Definition, Vni};
use weft_collections::SortedSet;
use weft_networkdb::MemberState;
use weft_node::Node;

use crate::core::{Core, CoreHandle};
use crate::drivers::overlay_driver::OverlayDriver;

#[derive(Debug, Default, PartialEq, Eq)]
struct Guard {
    is_needed: bool,
    /// The last addresses of forgotten nodes, unless a current member has the address.
    removed: BTreeSet<IpAddr>,
    /// The VNIs of this node's unencrypted networks, if any host is blocked.
    vnis: SortedSet<Vni>,
}

impl Guard {
    fn of(core: &Core) -> Self {
        let Some(db) = core.node().map(Node::db) else { return Self::default() };
        let forgotten = db.members().filter(|member| member.state == MemberState::Forgotten);
        let mut removed: BTreeSet<IpAddr> = forgotten.map(|member| member.addr.ip()).collect();
        for member in db.members().filter(|member| !member.state.is_gone()) {
            removed.remove(&member.addr.ip());
        }
        removed.retain(|address| !address.is_unspecified());
        let networks = || db.definitions().filter(|network| uses_host_vxlan(network));
        let own = networks().take_while(|_| !removed.is_empty()).filter(|it| db.is_attached(it.id));
        let vnis = own.flat_map(|network| &network.subnets).map(|subnet| subnet.vni).collect();
        Self { is_needed: networks().next().is_some(), removed, vnis }
    }
}

/// Updates the firewall rules as networks and members change. The rules stay when the agent stops.
pub(crate) async fn maintain(core: CoreHandle, overlay: OverlayDriver) {
    while let Ok(guard) = core.with_core(|core, _| Guard::of(core)).await {
        overlay.set_removed_hosts(guard.removed.clone(), guard.vnis.clone()).await;
        overlay.guard_bridges(guard.is_needed).await;
        let mut seen = None;
        let has_changed =
            move |core: &Core| seen.replace(core.revision()) != seen && Guard::of(core) != guard;
        drop(core.wait_until_core(Duration::MAX, has_changed).await);
    }
}

fn uses_host_vxlan(network: &Definition) -> bool {
    Definition::is_built_in(&network.driver) && !network.is_encrypted()
}
