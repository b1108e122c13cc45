//! The overlay driver's calls for the eBPF programs and for host access.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weft_agent_client::views::EbpfMaps;
use weft_api::access::PortMapping;
use weft_api::control::AgentError;
use weft_api::driver::DriverError;
use weft_api::{EndpointId, Mac, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::executor::{
    AccessStatus, BalancerStatus, DesiredServices, Eviction, Executor, FlowRecord, PolicyStatus,
    TableKind,
};
use weft_datapath::filters::{FlowReader, ProgramStatus, Trigger};
use weft_datapath::kernel::error::NetlinkError;
use weft_node::endpoints::{Endpoint, PlacedBy};
use weft_planner::FailedHosts;
use weft_planner::access::Access;
use weft_planner::publish::{Protocol, PublishedPort};
use weft_policy::Table;

use super::task::Departure;
use super::{OverlayDriver, OverlayTask};
use crate::runtime::errors::driver_error;

impl OverlayDriver {
    /// Sets the exposed networks and published services, and returns once the kernel has the new
    /// state.
    pub(crate) async fn set_access(&self, access: Access) -> Result<(), DriverError> {
        self.plan(move |task| {
            task.planner.set_access(access);
            task.executor.filters_mut().invalidate();
            task.is_access_outdated = true;
            Ok(())
        })
        .await
    }

    /// Checks that this host can load the eBPF programs that route replies, and can open these
    /// ports.
    pub(crate) async fn check_access(&self, ports: Vec<PortMapping>) -> Result<(), AgentError> {
        let checked =
            self.query(|task| Box::pin(async move { task.executor.check_access(&ports).await }));
        checked.await.map_err(driver_error)?.map_err(|error| {
            if matches!(error, NetlinkError::PortTaken { .. }) {
                return AgentError::conflict(error.to_string()).with_hint(
                    "if a container has this port in `ports:` or `-p`, remove it there; otherwise \
                     stop the program that `ss -lntup` shows on that node, or use another port",
                );
            }
            AgentError::forbidden(error.to_string()).with_hint(
                "exposed networks and published services need eBPF on every node, and the agent \
                 needs permission to bind the published ports",
            )
        })
    }

    /// Sets the hosts whose backends cannot be reached.
    pub(crate) async fn set_failed_hosts(&self, hosts: FailedHosts) {
        self.submit(move |task| {
            task.planner.set_failed_hosts(hosts);
            task.executor.filters_mut().invalidate();
            task.is_access_outdated = true;
        })
        .await;
    }

    /// Returns the last eviction from each connection table.
    pub(crate) async fn evictions(&self) -> Vec<(TableKind, Eviction)> {
        self.read(|executor| executor.filters().evictions()).await.unwrap_or_default()
    }

    /// Returns the status, or `None` if the agent is stopping.
    pub(crate) async fn access_status(&self) -> Option<AccessStatus> {
        self.read(Executor::access_status).await
    }

    /// Sets the compiled policies, and returns once the kernel has them.
    pub(crate) async fn set_policies(&self, tables: BTreeMap<NetworkId, Arc<Table>>) {
        self.apply(move |task| task.executor.filters_mut().set_policies(tables)).await;
    }

    /// Returns once the veths that Docker has created so far have their policy filters.
    pub(crate) async fn filter_engine_links(&self) {
        self.apply(|task| task.engine_trigger = Trigger::LinkEvent).await;
    }

    /// Drops all packets of a container on `docker_gwbridge`, until [`Self::reopen_engine_link`].
    pub(crate) async fn close_engine_link(&self, id: String, mac: Mac, sandbox_key: String) {
        let departure = move || Departure { mac, sandbox_key, since: std::time::Instant::now() };
        self.apply(move |task| drop(task.departures.insert(id, departure()))).await;
    }

    pub(crate) async fn reopen_engine_link(&self, id: String) {
        self.submit(move |task| drop(task.departures.remove(&id))).await;
    }

    /// Sets the networks whose containers lose Docker's veths if Weft detaches them.
    pub(crate) async fn set_guarded(&self, networks: SortedSet<NetworkId>) {
        self.submit(move |task| task.guarded = networks).await;
    }

    /// Records that the engine regards an endpoint as connected to its container.
    pub(crate) async fn note_connected(&self, endpoint: &Endpoint) {
        let sandbox = endpoint.sandbox.as_ref().filter(|it| it.placed_by == PlacedBy::Engine);
        let Some(key) = sandbox.map(|it| it.key.clone()) else { return };
        let (id, network) = (endpoint.id, endpoint.network);
        self.submit(move |task| drop(task.connected.insert(id, (network, key)))).await;
    }

    /// Records that the engine itself is removing an endpoint, and handles the other interfaces.
    pub(crate) async fn expect_leave(&self, endpoint: EndpointId) {
        self.submit(move |task| drop(task.connected.remove(&endpoint))).await;
    }

    /// Returns the ports that Weft publishes for those of these endpoints that it has restored.
    pub(crate) async fn ports_of(
        &self,
        network: NetworkId,
        endpoints: Vec<EndpointId>,
    ) -> SortedMap<EndpointId, Vec<PublishedPort>> {
        let ports = self.call(move |task| {
            let ports = endpoints.into_iter().filter_map(|id| {
                Some((id, task.planner.published(network, id).ok()?.iter().copied().collect()))
            });
            ports.collect()
        });
        ports.await.unwrap_or_default()
    }

    /// Checks that this host can load the policy filter, unless it has no eBPF at all.
    pub(crate) async fn check_policies(&self) -> Result<PolicyStatus, AgentError> {
        let checked = self.query(|task| Box::pin(task.executor.check_policies()));
        checked.await.map_err(driver_error)?.map_err(|error| {
            AgentError::internal(error.to_string())
                .with_hint("fix the cause and try again; policies need Linux 5.10 or later")
        })
    }

    /// Returns the status, which is empty if the agent is stopping.
    pub(crate) async fn policy_status(&self) -> PolicyStatus {
        self.read(|executor| executor.filters().policy_status()).await.unwrap_or_default()
    }

    /// Returns the flows that were opened or denied since the last call.
    pub(crate) async fn take_flow_records(&self) -> Vec<FlowRecord> {
        let Some(take) = self.read(|executor| executor.filters().flow_records()).await.flatten()
        else {
            return Vec::new();
        };
        tokio::task::spawn_blocking(take).await.unwrap_or_default()
    }

    /// Runs `work` on a blocking thread, unless no network on this host has a policy.
    pub(crate) async fn with_flow_reader<T: Send + 'static>(
        &self,
        work: impl FnOnce(FlowReader) -> T + Send + 'static,
    ) -> Option<T> {
        let reader = self.read(|executor| executor.filters().flow_reader()).await??;
        tokio::task::spawn_blocking(move || work(reader)).await.ok()
    }

    /// Sets the backends of all services, and returns once the kernel has them.
    pub(crate) async fn set_services(&self, services: DesiredServices) {
        self.apply(move |task| task.executor.filters_mut().set_services(services)).await;
    }

    /// Returns the status, or `None` if the agent is stopping.
    pub(crate) async fn balancer_status(&self) -> Option<BalancerStatus> {
        self.read(|executor| executor.filters().balancer_status()).await
    }

    /// Returns the backend of the flow between a local client and a virtual IP.
    pub(crate) async fn service_backend(
        &self,
        network: NetworkId,
        protocol: Protocol,
        ends: (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        self.read(move |it| it.filters().service_backend(network, protocol, ends)).await?
    }

    /// Returns the state of each eBPF program.
    pub(crate) async fn programs(&self) -> Vec<ProgramStatus> {
        self.read(|executor| executor.filters().status()).await.unwrap_or_default()
    }

    /// Returns the memory and the limits of the eBPF maps.
    pub(crate) async fn ebpf_maps(&self) -> EbpfMaps {
        let maps = self.read(|executor| {
            let filters = executor.filters();
            let (capacities, programs) = (filters.capacities(), filters.status());
            EbpfMaps {
                bytes: filters.map_bytes(),
                max_connections: capacities.connections,
                max_flows: capacities.flows,
                max_backends: capacities.backends,
                refused_resizes: programs.into_iter().flat_map(|it| it.refused_resizes).collect(),
            }
        });
        maps.await.unwrap_or_default()
    }

    /// Returns `None` if the agent is stopping.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Executor) -> T + Send + 'static,
    ) -> Option<T> {
        self.call(move |task| read(&task.executor)).await
    }

    /// Returns once the kernel has the change, or the agent is stopping.
    async fn apply(&self, change: impl FnOnce(&mut OverlayTask) + Send + 'static) {
        let planned = self.plan(move |task| {
            change(task);
            Ok(())
        });
        drop(planned.await);
    }
}
