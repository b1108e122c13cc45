//! The executor's released methods for single eBPF programs.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use weft_api::NetworkId;
use weft_planner::Planner;
use weft_planner::op::KernelOp;
use weft_planner::publish::Protocol;
use weft_policy::Table;

use super::{BalancerStatus, DesiredServices, Executor, FlowRecord, PolicyStatus};
use crate::kernel::error::NetlinkError;
use crate::kernel::traffic::Traffic;
use crate::programs::fast_path::{LocalVtep, Status};

impl Executor {
    /// The former name of [`Self::start_fast_path`].
    ///
    /// # Errors
    /// The fast path cannot run on this host.
    pub async fn start_shortcut(&mut self, own: Option<LocalVtep>) -> Result<(), NetlinkError> {
        self.start_fast_path(own).await
    }

    /// Disables the fast path when the agent stops, so that all packets take the bridge path.
    pub fn rest_shortcut(&mut self) {
        self.filters.disable_fast_path();
    }

    /// The fast path's status; `None` if it is not running.
    pub fn shortcut(&self) -> Option<Status> {
        self.filters().fast_path_status()
    }

    /// The fast path's traffic to and from a host.
    pub fn shortcut_traffic(&self, host: IpAddr) -> Traffic {
        self.filters().fast_path_traffic(host)
    }

    /// Why the fast path failed to start, or why it carries only some packets.
    pub fn shortcut_failure(&self) -> Option<&str> {
        self.filters().fast_path_failure()
    }

    /// Records the IP addresses of the endpoints that `ops` hand to a container engine. Call it
    /// before [`Self::apply`], or the port filter ignores those endpoints.
    pub fn note_addresses(&mut self, planner: &Planner, ops: &[KernelOp]) {
        self.filters.read_engine_addresses(planner, ops);
    }

    /// Applies the state from [`Planner::set_access`] to the kernel. Call it after executing the
    /// planner's operations. With `verify`, it also restores rules and filters that other programs
    /// removed.
    pub async fn ensure_access(&mut self, planner: &Planner, verify: bool) {
        if verify {
            self.filters.maintain(planner, Instant::now());
            drop(self.observe().await);
        }
        self.sync_access(planner, verify).await;
    }

    /// Sets the compiled policies, which [`Self::ensure_policies`] applies. Set a network's table
    /// before its devices are created.
    pub fn set_policies(&mut self, tables: BTreeMap<NetworkId, Arc<Table>>) {
        self.filters.set_policies(tables);
    }

    /// Applies the policies to the kernel. Call it after executing the planner's operations. With
    /// `verify`, it also retries after a failure, and restores missing filters.
    pub async fn ensure_policies(&mut self, planner: &Planner, verify: bool) {
        if verify {
            self.filters.maintain(planner, Instant::now());
            drop(self.observe().await);
        }
        self.sync_filters(planner).await;
    }

    /// Returns the state of network policies.
    pub fn policy_status(&self) -> PolicyStatus {
        self.filters().policy_status()
    }

    /// Returns the flows that were opened or denied since the last call.
    pub fn take_flow_records(&mut self) -> Vec<FlowRecord> {
        self.filters().flow_records().map(|take| take()).unwrap_or_default()
    }

    /// Sets the services, which [`Self::ensure_services`] applies.
    pub fn set_services(&mut self, services: DesiredServices) {
        self.filters.set_services(services);
    }

    /// Applies the services to the kernel. Call it after executing the planner's operations.
    pub async fn ensure_services(&mut self, planner: &Planner) {
        self.sync_filters(planner).await;
    }

    /// Like [`Self::ensure_services`], but also restores filters and deletes unused entries.
    pub async fn verify_services(&mut self, planner: &Planner, now: Instant) {
        self.filters.maintain(planner, now);
        drop(self.observe().await);
        self.sync_filters(planner).await;
    }

    /// Returns the state of the eBPF load balancer.
    pub fn balancer_status(&self) -> BalancerStatus {
        self.filters().balancer_status()
    }

    /// Returns the backend that the eBPF load balancer chose for a flow from a local client to a
    /// virtual IP.
    pub fn service_backend(
        &self,
        network: NetworkId,
        protocol: Protocol,
        ends: (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        self.filters().service_backend(network, protocol, ends)
    }
}
