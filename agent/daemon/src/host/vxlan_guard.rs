//! Guards the VXLAN port while the cluster has an unencrypted network: against containers on the
//! host's own bridges, such as `docker0`, and against hosts that are not members.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weft_api::{Definition, Vni};
use weft_collections::SortedSet;
use weft_datapath::firewall::senders::Senders;
use weft_networkdb::{MemberState, NetworkDb};
use weft_node::Node;

use crate::core::{Core, CoreHandle};
use crate::drivers::overlay_driver::OverlayDriver;

/// Keeps the firewall rules up to date. The rules stay when the agent stops.
#[derive(Debug, Clone)]
pub(crate) struct VxlanGuard {
    pub(crate) core: CoreHandle,
    pub(crate) overlay: OverlayDriver,
    /// The setting `vxlan_members_only`.
    pub(crate) is_members_only: bool,
}

impl VxlanGuard {
    /// Updates the rules as networks and members change.
    pub(crate) async fn maintain(self) {
        let is_members_only = self.is_members_only;
        while let Some(rules) = self.update().await {
            let mut seen = None;
            let has_changed = move |core: &Core| {
                seen.replace(core.revision()) != seen && Rules::of(core, is_members_only) != rules
            };
            drop(self.core.wait_until_core(Duration::MAX, has_changed).await);
        }
    }

    /// Queues the current rules before all later kernel operations. `None` if the agent is stopping.
    pub(crate) async fn update(&self) -> Option<Rules> {
        let is_members_only = self.is_members_only;
        let rules = self.core.with_core(move |core, _| Rules::of(core, is_members_only));
        let rules = rules.await.ok()?;
        self.overlay.guard_vxlan(rules.senders.clone(), rules.vnis.clone()).await;
        Some(rules)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    senders: Senders,
    /// The VNIs of all unencrypted networks, so that a VNI is protected before its device exists.
    /// `None` if the cluster has no such network.
    vnis: Option<SortedSet<Vni>>,
}

impl Rules {
    fn of(core: &Core, is_members_only: bool) -> Self {
        let db = core.node().map(Node::db);
        let senders = match db {
            Some(db) if is_members_only => {
                db.peer_addresses().map_or_else(|| all_but_forgotten(db), Senders::Members)
            }
            Some(db) => all_but_forgotten(db),
            None if is_members_only => Senders::Members(BTreeSet::new()),
            None => Senders::default(),
        };
        let networks =
            || db.into_iter().flat_map(NetworkDb::definitions).filter(|it| uses_host_vxlan(it));
        let vnis = || networks().flat_map(|network| &network.subnets).map(|it| it.vni).collect();
        Self { senders, vnis: networks().next().map(|_| vnis()) }
    }
}

/// Excludes the last addresses of forgotten nodes, unless a current member has the address.
fn all_but_forgotten(db: &NetworkDb) -> Senders {
    let forgotten = db.members().filter(|member| member.state == MemberState::Forgotten);
    let mut removed: BTreeSet<IpAddr> = forgotten.map(|member| member.addr.ip()).collect();
    for member in db.members().filter(|member| !member.state.is_gone()) {
        removed.remove(&member.addr.ip());
    }
    removed.retain(|address| !address.is_unspecified());
    Senders::AllExcept(removed)
}

fn uses_host_vxlan(network: &Definition) -> bool {
    Definition::is_built_in(&network.driver) && !network.is_encrypted()
}
