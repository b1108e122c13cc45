//! The calls to the eBPF programs that need the executor's sockets.

use std::time::Instant;

use weft_api::access::PortMapping;
use weft_planner::Planner;
use weft_planner::op::KernelOp;

use super::{AccessStatus, Executor, PolicyStatus};
use crate::bpf::desired::LocalVtep;
use crate::filters::{EngineSandboxes, Filters, Trigger};
use crate::firewall::forwarded_backends::Urgency;
use crate::kernel::error::NetlinkError;
use crate::programs::policy;
use crate::programs::return_path::{self, ReturnPath};

impl Executor {
    /// Returns the state of the eBPF programs.
    pub const fn filters(&self) -> &Filters {
        &self.filters
    }

    /// Returns the eBPF programs, to change their desired state.
    pub const fn filters_mut(&mut self) -> &mut Filters {
        &mut self.filters
    }

    /// Like [`Self::apply`], but also filters the ports of a container engine's endpoints.
    pub async fn apply_planned(
        &mut self,
        planner: &Planner,
        ops: Vec<KernelOp>,
    ) -> Vec<(usize, NetlinkError)> {
        self.filters.read_engine_addresses(planner, &ops);
        self.apply(ops).await
    }

    /// Updates all programs. Call it after executing the planner's operations.
    pub async fn sync_filters(&mut self, planner: &Planner) {
        self.filters.sync(&mut self.connections, planner).await;
    }

    /// Updates the policy filters on Docker's veths. Call it after [`Self::sync_filters`].
    pub async fn sync_engine_links(&mut self, sandboxes: &EngineSandboxes<'_>, trigger: Trigger) {
        self.filters.sync_engine_links(&mut self.connections, sandboxes, trigger).await;
    }

    /// Keeps room in the connection tables, ends connections to removed backends and ports,
    /// and retries failed updates of multihoming. Call it about once a second.
    pub async fn maintain(&mut self, planner: &Planner, now: Instant) {
        self.filters.maintain(planner, now);
        self.access.sync_backends(&mut self.connections, planner, Urgency::Gone).await;
        let tables = self.filters.policy_tables();
        self.access.sync_removed_ports(&mut self.connections, planner, &tables).await;
        self.retry_multihoming(planner).await;
    }

    /// Ends the connections that this host forwards to an address that another container has taken.
    /// Call it after each change, before [`Self::sync_access`].
    pub async fn sync_forwarded_backends(&mut self, planner: &Planner) {
        self.access.sync_backends(&mut self.connections, planner, Urgency::Replaced).await;
    }

    /// Starts the fast path, or disables it if `own` is `None`. Call it before the first operation:
    /// it removes the fast path of an earlier run.
    ///
    /// # Errors
    /// The kernel is older than 5.10, lacks a feature, or denies its use. Packets then take the
    /// bridge path, and [`Self::observe`] tries again.
    pub async fn start_fast_path(&mut self, own: Option<LocalVtep>) -> Result<(), NetlinkError> {
        self.filters.start_fast_path(&mut self.connections, own).await
    }

    /// Checks again which packets may take the fast path. Call it when the host's routes, routing
    /// rules, firewall or IPsec policies change.
    pub async fn refresh_fast_path(&mut self) {
        self.filters.refresh_fast_path(&mut self.connections).await;
    }

    /// Checks that this host can load the policy filter, unless it has no eBPF at all.
    ///
    /// # Errors
    /// The kernel refuses the program.
    pub async fn check_policies(&mut self) -> Result<PolicyStatus, NetlinkError> {
        let unavailable = self.filters.lifecycle(&policy::SPEC).unsupported().cloned();
        if unavailable.is_none() {
            self.filters.load(&mut self.connections, &policy::SPEC).await?;
        }
        Ok(PolicyStatus { unavailable, ..self.filters().policy_status() })
    }

    /// Applies the state from [`Planner::set_access`] to the kernel. Call it after executing the
    /// planner's operations. With `verify`, it also restores rules that other programs removed;
    /// [`Self::observe`] restores the filters.
    pub async fn sync_access(&mut self, planner: &Planner, verify: bool) {
        let accessed = planner.accessed_networks().map(|(network, _)| network.namespace.clone());
        self.filters.set_accessed(accessed.collect());
        if verify {
            self.filters.invalidate();
        }
        self.sync_filters(planner).await;
        let has_return_path = self.filters.lifecycle(&return_path::SPEC).has_filters();
        self.access.ensure(&mut self.connections, planner, has_return_path, verify).await;
        let (own, untracked) = (planner.local_address(), &mut self.netfilter.untracked);
        self.wireguard_source.apply(&mut self.connections, own, untracked).await;
    }

    /// Checks that this host can load the eBPF programs that route replies, and that these ports
    /// are free to publish.
    ///
    /// # Errors
    /// The eBPF programs cannot be loaded, or another program uses a port.
    pub async fn check_access(&mut self, ports: &[PortMapping]) -> Result<(), NetlinkError> {
        self.filters.load(&mut self.connections, &return_path::SPEC).await?;
        self.access.check_ports(&self.connections.host, ports)
    }

    /// Returns the status of exposed networks and published services on this host.
    pub fn access_status(&self) -> AccessStatus {
        let mut status = self.access.status.clone();
        let counters = self.filters.program().map(ReturnPath::counters);
        [status.evicted_flows, status.port_conflicts] = counters.unwrap_or_default();
        status.error = self.filters().return_path_error().or(status.error);
        status
    }
}
