//! Passes the backends of all services from the catalog to the eBPF load balancer.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use weft_api::NetworkId;
use weft_datapath::executor::DesiredServices;
use weft_node::catalog::Catalog;

use crate::core::catalog::{CatalogHandle, Snapshot};
use crate::drivers::overlay_driver::OverlayDriver;

/// The interval for checking that the load balancer is still available.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What the load balancer has applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(super) revision: u64,
    /// The catalog was complete at `revision`.
    pub(super) is_complete: bool,
    /// The host has no eBPF load balancer, so the resolver must write nftables rules.
    pub(super) is_unavailable: bool,
}

/// Keeps the load balancer's backends up to date.
#[derive(Debug)]
pub(crate) struct Balancing {
    overlay: OverlayDriver,
    progress: watch::Sender<Progress>,
    applied: Catalog,
    services: DesiredServices,
    /// The networks with a local container. The load balancer is loaded only for those.
    local: BTreeSet<NetworkId>,
}

impl Balancing {
    pub(crate) fn new(overlay: OverlayDriver) -> Self {
        let (progress, applied, services, local) = Default::default();
        Self { overlay, progress, applied, services, local }
    }

    pub(crate) fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// Follows the catalog until the agent stops, which leaves the backends in the kernel.
    pub(crate) async fn run(mut self, mut catalog: CatalogHandle) {
        let mut check = interval(CHECK_INTERVAL);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut progress, mut is_check_due) = (Progress::default(), true);
        loop {
            let snapshot = catalog.borrow_and_update().clone();
            let has_changed = self.update(&snapshot) || progress.revision == 0;
            if has_changed {
                self.overlay.set_services(self.services.clone()).await;
            }
            if has_changed || is_check_due {
                let Some(status) = self.overlay.balancer_status().await else { return };
                progress.is_unavailable = status.unavailable.is_some();
            }
            progress.revision = snapshot.revision;
            progress.is_complete = self.services.is_complete;
            self.progress.send_if_modified(|last| std::mem::replace(last, progress) != progress);
            is_check_due = tokio::select! {
                Ok(()) = catalog.changed() => false,
                _ = check.tick(), if !self.services.backends.is_empty() => true,
                else => return,
            };
        }
    }

    /// Reads the networks that have changed. Returns whether the load balancer is affected.
    fn update(&mut self, Snapshot { node, catalog, .. }: &Snapshot) -> bool {
        let DesiredServices { backends, is_complete, recorded, keeping_udp_flows, .. } =
            &mut self.services;
        let (before, mut has_changed) = ((*is_complete, recorded.len()), false);
        *is_complete = catalog.is_complete();
        for id in catalog.changed_networks(&self.applied) {
            let network = catalog.network(id);
            let mut selected = backends.remove(&id).unwrap_or_default();
            let changes =
                network.backends_since(&self.applied.network(id), node.unwrap_or_default());
            for (address, all) in changes {
                let all = all.into_iter().flat_map(|one| &one.addresses).copied();
                let all = Some(BTreeSet::from_iter(all)).filter(|all| !all.is_empty());
                has_changed |= selected.remove(&address) != all;
                selected.extend(all.map(|all| (address, all)));
            }
            let keeping = network.containers().filter(|(_, one)| one.keeps_udp_flows());
            let keeping = BTreeSet::from_iter(keeping.flat_map(|(_, one)| &one.addresses).copied());
            has_changed |= keeping_udp_flows.remove(&id).unwrap_or_default() != keeping;
            keeping_udp_flows.extend((!keeping.is_empty()).then_some((id, keeping)));
            let is_local = network.containers().any(|(_, one)| Some(one.node) == *node);
            let is_new = if is_local { self.local.insert(id) } else { self.local.remove(&id) };
            if !selected.is_empty() {
                has_changed |= is_new;
                backends.insert(id, selected);
            }
            if !*is_complete {
                let named = network.containers().filter(|(_, one)| !one.names.is_empty());
                recorded.extend(named.flat_map(|(_, one)| &one.addresses).map(|ip| (id, *ip)));
            }
        }
        if *is_complete {
            recorded.clear();
        }
        self.applied = catalog.clone();
        has_changed || before != (*is_complete, recorded.len())
    }
}
