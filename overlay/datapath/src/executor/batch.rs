//! Shares the checks of the host's rules among the operations of one batch.
//!
//! Each check reads the links or rules of all networks. A check for each network would make the
//! cost of a restore quadratic. If another program changes a rule during the batch, the kernel's
//! notification starts a repair.

use weft_planner::op::{Egress, KernelOp};

use super::bridge_guard::Target;
use super::repair::changes_egress;
use crate::connections::Connections;
use crate::kernel::error::NetlinkError;
use crate::observe::{self, ObservedHost};
use crate::routing::egress::HostRules;

/// What the batch's earlier operations have established.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// The tunnel endpoint that is guarded against the host's bridges.
    pub(super) guarded: Option<Target>,
    /// The VXLAN port whose exemption from conntrack is up to date.
    pub(super) untracked: Option<u16>,
    has_egress: bool,
    host: Option<ObservedHost>,
}

impl Batch {
    /// Forgets everything if an operation can remove rules that all networks share.
    pub(super) fn before(&mut self, op: &KernelOp) {
        let removes_egress = changes_egress(op) && !matches!(op, KernelOp::EnsureWayOut { .. });
        if removes_egress || matches!(op, KernelOp::RemoveNamespace { .. }) {
            *self = Self::default();
        }
    }

    /// Reads the host's rules for the second egress link, because the first one adds the shared
    /// rules, and most batches have no second one.
    pub(super) async fn host_rules(
        &mut self,
        sockets: &mut Connections,
        egress: &Egress,
    ) -> Result<HostRules, NetlinkError> {
        if std::mem::replace(&mut self.has_egress, true) && self.host.is_none() {
            let namespace = sockets.host.try_clone()?;
            let (connection, firewall) = sockets.outside().await?;
            self.host = Some(observe::host(&namespace, connection, firewall).await?);
        }
        let pools = egress.pools.iter().copied().collect();
        let exist = self.host.as_ref().is_some_and(|it| it.has_rules(&egress.host_link, &pools));
        Ok(if exist { HostRules::Complete } else { HostRules::Unknown })
    }
}
