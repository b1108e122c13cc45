//! Guards the VXLAN port while the cluster has an unencrypted network: against containers on the
//! host's own bridges, such as `docker0`, and against hosts that are not members.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weft_api::mesh::is_mesh_address;
use weft_api::{Definition, Vni};
use weft_collections::SortedSet;
use weft_datapath::firewall::senders::Senders;
use weft_networkdb::{Member, MemberState};
use weft_node::State;

use crate::core::{CoreHandle, Snapshot};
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
            let has_changed = move |it: &Snapshot| {
                seen.replace(it.revision()) != seen
                    && Rules::of(it.state(), is_members_only) != rules
            };
            drop(self.core.wait_for_snapshot(Duration::MAX, has_changed).await);
        }
    }

    /// Queues the current rules before all later kernel operations. `None` at shutdown.
    pub(crate) async fn update(&self) -> Option<Rules> {
        let rules = Rules::of(self.core.snapshot().await.ok()?.state(), self.is_members_only);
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
    fn of(state: Option<&State>, is_members_only: bool) -> Self {
        let senders = match state {
            Some(state) if is_members_only && state.knows_source_addresses() => {
                Senders::Members(addresses(state, |it| !it.state.is_gone() && it.id != state.id()))
            }
            Some(state) => {
                let forgotten = addresses(state, |member| member.state == MemberState::Forgotten);
                Senders::AllExcept(&forgotten - &addresses(state, |member| !member.state.is_gone()))
            }
            None if is_members_only => Senders::Members(BTreeSet::new()),
            None => Senders::default(),
        };
        let networks =
            || state.into_iter().flat_map(|it| it.definitions()).filter(|it| uses_host_vxlan(it));
        let vnis = || networks().flat_map(|network| &network.subnets).map(|it| it.vni).collect();
        Self { senders, vnis: networks().next().map(|_| vnis()) }
    }
}

fn addresses(state: &State, is_wanted: impl Fn(&Member) -> bool) -> BTreeSet<IpAddr> {
    let all = state.members().filter(|it| is_wanted(it)).flat_map(|it| state.source_addresses(it));
    // A packet with a mesh address can reach the host's namespace only if that source is forged.
    all.filter(|address| !address.is_unspecified() && !is_mesh_address(*address)).collect()
}

fn uses_host_vxlan(network: &Definition) -> bool {
    Definition::is_built_in(&network.driver) && !network.is_encrypted()
}
