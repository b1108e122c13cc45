//! Reports the data path's status, per-peer traffic and differences from the desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_agent_diagnostics::trace::side::Kernel;
use weft_api::NetworkId;
use weft_api::driver::DriverError;
use weft_api::error::Error;
use weft_datapath::kernel::traffic::Traffic;
use weft_planner::names;
use weft_planner::op::KernelOp;

use super::{DataPathStatus, OverlayTask, netlink_error};

/// How long per-peer counting continues after the counters were read. It is twice the five minutes
/// after which Prometheus treats a series as stale.
const COUNTED_FOR: Duration = Duration::from_secs(600);

impl OverlayTask {
    /// Reads a network's kernel state without changing it. All earlier requests have been applied,
    /// so any difference from the desired state was caused by another program.
    pub(super) async fn inspect(&mut self, network: NetworkId) -> Result<Kernel, DriverError> {
        if self.restoring.is_some() {
            return Err(Error::unavailable("the agent is starting").into());
        }
        let mut observed = self.executor.observe().await.map_err(|e| netlink_error(&e))?;
        let mut amiss = self.planner.reconcile(&observed, self.sync_state).ops;
        let name = names::namespace(network);
        amiss.retain(|op| concerns(op, &name));
        let there = observed.namespaces.remove(&name).unwrap_or_default();
        Ok(Kernel { there, amiss, is_unattended: false })
    }

    pub(in super::super) fn describe(&self) -> DataPathStatus {
        let mut status = self.status.clone();
        status.dropped_announcements = self.announcements.dropped();
        let counters = self.planner.counters();
        status.refused = [
            ("misdirected", counters.misdirected),
            ("malformed", counters.malformed),
            ("out_of_place", counters.out_of_place),
            ("overflow", counters.overflow),
        ]
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| (name.to_owned(), count))
        .collect();
        status.conflicts = self.planner.conflicts();
        status.shortcut = self.executor.filters().fast_path_status();
        status.shortcut_failure =
            self.executor.filters().fast_path_failure().map(ToOwned::to_owned);
        status
    }

    pub(in super::super) async fn traffic_by_host(
        &mut self,
        hosts: &BTreeSet<IpAddr>,
    ) -> BTreeMap<IpAddr, Traffic> {
        self.counts_until = Some(Instant::now() + COUNTED_FOR);
        self.executor.traffic_by_host(hosts, self.planner.host().vxlan_port).await
    }

    pub(super) async fn stop_idle_counting(&mut self) {
        if self.counts_until.take_if(|until| *until <= Instant::now()).is_some() {
            self.executor.stop_counting().await;
        }
    }
}

/// Returns whether an operation creates an object on the network's packet path.
fn concerns(op: &KernelOp, network: &str) -> bool {
    match op {
        KernelOp::EnsureNamespace { name: namespace }
        | KernelOp::EnsureBridge { namespace, .. }
        | KernelOp::EnsureVxlan { namespace, .. }
        | KernelOp::EnsureEndpoint { namespace, .. }
        | KernelOp::EnsureHanded { namespace, .. }
        | KernelOp::EnsureLimits { namespace, .. }
        | KernelOp::EnsureWayOut { namespace, .. }
        | KernelOp::ReplaceFdb { namespace, .. }
        | KernelOp::ReplaceNeighbour { namespace, .. } => namespace == network,
        KernelOp::EnsureWireguard { .. } => true,
        KernelOp::RemoveNamespace { .. }
        | KernelOp::RemoveWireguard
        | KernelOp::RemoveWayOut { .. }
        | KernelOp::EnsurePublished { .. }
        | KernelOp::RemovePublished { .. }
        | KernelOp::RemoveLink { .. }
        | KernelOp::RemoveFdb { .. }
        | KernelOp::RemoveNeighbour { .. }
        | KernelOp::Announce { .. } => false,
    }
}
