//! The built-in overlay driver: a typed interface to the planner, which computes the kernel
//! operations, and the executor, which applies them. `contract.rs` implements libnetwork's `Driver`
//! contract on top of this interface.
//!
//! One task owns the planner and the executor. The task plans all queued requests and applies the
//! plan as one batch, so peers that appear together are programmed together. A call returns when
//! its operations are applied. A join that fails partway is rolled back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{Notify, mpsc, oneshot};
use weft_api::driver::DriverError;
use weft_api::error::Error;
use weft_api::{Definition, EndpointId, NetworkId, Vni};
use weft_collections::SortedSet;
use weft_datapath::firewall::senders::Senders;
use weft_datapath::kernel::traffic::{Traffic, TunnelTraffic};
use weft_planner::op::Limits;
use weft_planner::publish::PublishedPort;
use weft_planner::{Addresses, ContainerEnd, PlanError, SyncState};

mod announcements;
mod contract;
mod error;
pub mod options;
pub mod portmap;
mod programs;
mod status;
pub mod task;
mod wireguard;

use error::OverlayError;
use portmap::PortBinding;
use task::{Completion, netlink_error, refuse};
pub use task::{DataPathStatus, OverlayTask, Vanished};
use weft_agent_diagnostics::trace::side::Kernel;

pub use weft_node::NETWORK_TYPE;

/// Capacity of the overlay task's request queue. While it is full, updates about remote endpoints
/// wait in the core's event queue.
const REQUESTS_QUEUED_MAX: usize = 4096;

/// A request to the overlay task.
enum Request {
    /// Runs a closure that changes or reads the task's desired state.
    Plan(Plan),
    /// Runs a closure that waits for the kernel.
    Run(Run),
    Join {
        network: NetworkId,
        endpoint: EndpointId,
        sandbox_key: String,
        far: ContainerEnd,
        answer: Reply<Vec<u8>>,
    },
}

/// A closure that changes the overlay task's desired state, which queues kernel operations. If the
/// closure returns a `Completion`, the task runs it after those operations are applied.
type Plan = Box<dyn FnOnce(&mut OverlayTask) -> Option<Completion> + Send>;

type Run = Box<dyn FnOnce(&mut OverlayTask) -> BoxFuture<'_, ()> + Send>;

type Reply<T> = oneshot::Sender<Result<T, OverlayError>>;

/// A handle to the overlay task. Cheap to clone.
#[derive(Debug, Clone)]
pub struct OverlayDriver {
    requests: mpsc::Sender<Request>,
    /// The driver's name, as returned through libnetwork's `Driver` interface.
    network_type: &'static str,
    /// Signals that a change of a peer table is queued. Later requests see its effect.
    pub(crate) peer_changes: Arc<Notify>,
    /// Signals that [`Self::clear`] has ended.
    pub(crate) cleared: Arc<Notify>,
}

impl OverlayDriver {
    /// Creates the handle and its task.
    pub fn new(
        planner: weft_planner::Planner,
        executor: weft_datapath::executor::Executor,
        reconcile_every: Duration,
        vanished: mpsc::Sender<Vanished>,
    ) -> (Self, OverlayTask) {
        let (requests, receiver) = mpsc::channel(REQUESTS_QUEUED_MAX);
        (
            Self {
                requests,
                network_type: NETWORK_TYPE,
                peer_changes: Arc::default(),
                cleared: Arc::default(),
            },
            OverlayTask::new(planner, executor, receiver, reconcile_every, vanished),
        )
    }

    /// Returns a handle to the same task under the encrypted driver's name.
    #[must_use]
    pub fn encrypted(&self) -> Self {
        Self { network_type: Definition::ENCRYPTED_OVERLAY, ..self.clone() }
    }

    /// Signals that the endpoints from before the agent's restart are restored. The periodic repair
    /// of kernel state waits for this signal, because it would otherwise delete the devices of
    /// endpoints that are not restored yet.
    pub async fn set_restored(&self) {
        self.submit(OverlayTask::end_restoring).await;
    }

    /// Sets the endpoints whose restore is being retried. The repair keeps their kernel objects.
    pub(crate) async fn set_unrestored(&self, endpoints: Vec<(NetworkId, EndpointId)>) {
        self.submit(move |task| task.unrestored = endpoints).await;
    }

    /// Sets whether this node has the records of all remote endpoints. Only then may the repair of
    /// kernel state delete entries that match no record.
    pub async fn set_synced(&self, complete: bool) {
        let sync_state = if complete { SyncState::Complete } else { SyncState::Partial };
        self.submit(move |task| task.sync_state = sync_state).await;
    }

    /// Sets the addresses of the unreachable and the live members. The repair of kernel state keeps
    /// unknown forwarding entries that point to an unreachable member, because this node may lack
    /// the records of that member's endpoints.
    pub(crate) async fn set_members(&self, unreachable: BTreeSet<IpAddr>, alive: BTreeSet<IpAddr>) {
        self.submit(move |task| task.unreachable.set(unreachable, &alive)).await;
    }

    /// Keeps a network's devices in the kernel after its last endpoint leaves.
    pub async fn retain_network(&self, network: NetworkId) {
        self.submit(move |task| {
            if let Err(error) = task.planner.retain_network(network) {
                tracing::debug!(%error, "cannot retain network");
            }
        })
        .await;
    }

    /// Undoes [`Self::retain_network`]. If no endpoint of the network is in a sandbox, removes the
    /// network's devices before it returns. Does nothing for a network of another driver.
    pub async fn release_network(&self, network: NetworkId) {
        if let Err(error) = self.plan(move |task| task.planner.release_network(network)).await {
            tracing::debug!(%network, %error, "cannot release network");
        }
    }

    /// Updates the uplink's MTU, in bytes.
    pub async fn set_uplink_mtu(&self, mtu: u32) {
        self.submit(move |task| task.planner.set_uplink_mtu(mtu)).await;
    }

    /// Guards the VXLAN port, and accepts packets for `vnis` only from `senders`. With `None`, the
    /// port is guarded only while this host has networks.
    pub(crate) async fn guard_vxlan(&self, senders: Senders, vnis: Option<SortedSet<Vni>>) {
        let guard: Run = Box::new(|task| Box::pin(task.guard_vxlan(senders, vnis)));
        // The task is gone when the agent stops.
        let _ = self.requests.send(Request::Run(guard)).await;
    }

    /// Reads the sources of the tunnel probes that were recently rejected.
    pub(crate) async fn rejected_senders(&self) -> Result<BTreeSet<IpAddr>, DriverError> {
        let read = self.query(|task| Box::pin(task.executor.rejected_senders()));
        read.await?.map_err(|error| netlink_error(&error).into())
    }

    /// Reads the tunnel traffic counters of the networks in use here, selected by VNI.
    ///
    /// # Errors
    /// The kernel query fails.
    pub async fn tunnel_traffic(
        &self,
        networks: Vec<(NetworkId, Vec<Vni>)>,
    ) -> Result<BTreeMap<NetworkId, TunnelTraffic>, DriverError> {
        let read =
            self.query(|it| Box::pin(async move { it.executor.tunnel_traffic(&networks).await }));
        read.await?.map_err(|error| netlink_error(&error).into())
    }

    /// Reads the traffic to and from each of these hosts in unencrypted networks.
    ///
    /// # Errors
    /// The agent is stopping.
    pub async fn traffic_by_host(
        &self,
        hosts: BTreeSet<IpAddr>,
    ) -> Result<BTreeMap<IpAddr, Traffic>, DriverError> {
        self.query(|task| Box::pin(async move { task.traffic_by_host(&hosts).await })).await
    }

    /// Returns the data path's status, or `None` if the agent is stopping.
    pub async fn status(&self) -> Option<DataPathStatus> {
        self.call(|task| task.describe()).await
    }

    /// Reads a network's kernel state, and its differences from the desired state.
    ///
    /// # Errors
    /// The kernel query fails, or the agent is starting.
    pub async fn inspect(&self, network: NetworkId) -> Result<Kernel, DriverError> {
        let look = move |reply| {
            Request::Plan(Box::new(move |_| Some(Completion::Inspect(network, reply))))
        };
        self.ask(look).await
    }

    /// Adds a network to the driver's desired state.
    ///
    /// # Errors
    /// The network is rejected, or the devices through which this host forwards into it cannot be
    /// created. The call can then be repeated.
    pub(crate) async fn make_network(&self, network: Box<Definition>) -> Result<(), OverlayError> {
        self.request(|answer| {
            Request::Plan(Box::new(move |task| match task.planner.create_network(&network) {
                Ok(()) => Some(Completion::MakeNetwork(network.id, answer)),
                Err(error) => refuse(plan_error(error), answer),
            }))
        })
        .await
    }

    /// Removes a network that has no endpoints.
    ///
    /// # Errors
    /// The network is unknown or has endpoints, or its kernel state cannot be fully removed.
    pub async fn end_network(&self, network: NetworkId) -> Result<(), DriverError> {
        self.plan(move |task| task.planner.delete_network(network)).await
    }

    /// Adds an endpoint to the driver's desired state.
    ///
    /// # Errors
    /// The endpoint is rejected, for example because another endpoint has its addresses.
    pub async fn make_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        addresses: Addresses,
        limits: Limits,
    ) -> Result<(), DriverError> {
        self.plan(move |task| {
            task.planner.create_endpoint(network, endpoint, addresses)?;
            task.planner.limit(network, endpoint, limits)
        })
        .await
    }

    /// Removes an endpoint that has no sandbox.
    ///
    /// # Errors
    /// The endpoint is unknown or in a sandbox.
    pub async fn end_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), DriverError> {
        self.plan(move |task| task.planner.delete_endpoint(network, endpoint)).await
    }

    /// Joins an endpoint to a sandbox, or hands its interface to an engine that will. Returns the
    /// peer record for the other nodes. A join that fails is rolled back.
    pub(crate) async fn join_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        sandbox_key: String,
        far: ContainerEnd,
    ) -> Result<Vec<u8>, OverlayError> {
        self.request(|answer| Request::Join { network, endpoint, sandbox_key, far, answer }).await
    }

    /// Sets the static routes of an endpoint that this driver has placed in its sandbox.
    pub(crate) async fn set_routes(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        routes: Vec<weft_planner::op::Route>,
    ) -> Result<(), DriverError> {
        let error = PlanError::NotJoined(endpoint);
        self.plan(move |it| {
            it.planner.set_routes(network, endpoint, routes).then_some(()).ok_or(error)
        })
        .await
    }

    /// Removes an endpoint from its sandbox.
    ///
    /// # Errors
    /// The endpoint has no sandbox, or its kernel state cannot be fully removed.
    pub async fn leave_sandbox(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), DriverError> {
        self.plan(move |task| {
            task.joined.remove(&endpoint);
            task.planner.leave(network, endpoint)
        })
        .await
    }

    /// Publishes host ports for an endpoint, replacing its previous ones.
    pub(crate) async fn publish_ports(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        bindings: Vec<PortBinding>,
    ) -> Result<(), OverlayError> {
        self.request(|answer| {
            let plan =
                move |task: &mut OverlayTask| task.plan_ports(network, endpoint, bindings, answer);
            Request::Plan(Box::new(plan))
        })
        .await
    }

    /// Removes all published ports of an endpoint.
    ///
    /// # Errors
    /// The endpoint is unknown.
    pub async fn unpublish(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), DriverError> {
        self.plan(move |task| task.planner.unpublish(network, endpoint)).await
    }

    /// Returns an endpoint's published ports.
    ///
    /// # Errors
    /// The endpoint is unknown.
    pub async fn published(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<Vec<PublishedPort>, DriverError> {
        let read = self.call(move |task| {
            task.planner.published(network, endpoint).map(|ports| ports.iter().copied().collect())
        });
        read.await.ok_or_else(stopping)?.map_err(plan_error)
    }

    /// Removes all networks and endpoints, and returns once their kernel state is gone.
    pub async fn clear(&self) {
        let clear = |task: &mut OverlayTask| {
            task.joined.clear();
            task.unrestored.clear();
            task.planner.clear();
            Ok(())
        };
        if let Err(error) = self.plan(clear).await {
            tracing::warn!(%error, "cannot remove all network state from the kernel");
        }
        self.cleared.notify_waiters();
    }

    /// Changes the desired state, and returns when the resulting kernel operations are applied.
    /// A rejected change fails at once.
    async fn plan(
        &self,
        change: impl FnOnce(&mut OverlayTask) -> Result<(), PlanError> + Send + 'static,
    ) -> Result<(), DriverError> {
        self.ask(|answer| {
            Request::Plan(Box::new(move |task| match change(task) {
                Ok(()) => Some(Completion::Reply(answer)),
                Err(error) => refuse(plan_error(error), answer),
            }))
        })
        .await
    }

    /// Sends a change to the task without waiting for its result.
    async fn submit(&self, change: impl FnOnce(&mut OverlayTask) + Send + 'static) {
        let plan = move |task: &mut OverlayTask| {
            change(task);
            None
        };
        // The task is gone when the agent stops.
        let _ = self.requests.send(Request::Plan(Box::new(plan))).await;
    }

    /// Runs `work` on the task. Returns `None` if the agent is stopping.
    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut OverlayTask) -> T + Send + 'static,
    ) -> Option<T> {
        let (answer, result) = oneshot::channel();
        self.submit(move |task| drop(answer.send(work(task)))).await;
        result.await.ok()
    }

    /// Like [`Self::call`], for work that waits for the kernel.
    async fn query<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut OverlayTask) -> BoxFuture<'_, T> + Send + 'static,
    ) -> Result<T, DriverError> {
        self.ask(|answer: Reply<T>| {
            Request::Run(Box::new(|task| {
                Box::pin(async move { drop(answer.send(Ok(work(task).await))) })
            }))
        })
        .await
    }

    async fn ask<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, DriverError> {
        Ok(self.request(request).await?)
    }

    async fn request<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, OverlayError> {
        let (answer, result) = oneshot::channel();
        self.requests.send(request(answer)).await.map_err(|_| stopping())?;
        result.await.map_err(|_| stopping())?
    }
}

fn stopping() -> DriverError {
    Error::unavailable("the agent is stopping").into()
}

/// Converts an error of the planner, which computes kernel operations, to a `DriverError`.
pub(crate) fn plan_error(error: PlanError) -> DriverError {
    match error {
        PlanError::NoNetwork(id) => DriverError::NoNetwork(id.to_string()),
        PlanError::NoEndpoint(id) => DriverError::NoEndpoint(id.to_string()),
        PlanError::EndpointExists(id) => DriverError::EndpointExists(id.to_string()),
        PlanError::NetworkBusy { network, .. } => {
            DriverError::ActiveEndpoints { name: network.to_string(), id: network.to_string() }
        }
        error @ (PlanError::NetworkExists(_)
        | PlanError::VniTaken { .. }
        | PlanError::NameTaken(..)
        | PlanError::EndpointJoined(_)
        | PlanError::NotJoined(_)
        | PlanError::AddressIsGateway(_)
        | PlanError::AddressTaken { .. }
        | PlanError::MacTaken { .. }
        | PlanError::InterfaceTaken { .. }
        | PlanError::NoWayOut(_)) => Error::forbidden(error).into(),
        error @ PlanError::NoKeys(_) => Error::unavailable(error).into(),
        error @ (PlanError::NoSubnet(_)
        | PlanError::PoolsOverlap(..)
        | PlanError::GatewayOutside { .. }
        | PlanError::MtuTooLarge { .. }
        | PlanError::MtuTooSmall { .. }
        | PlanError::NoAddress(_)
        | PlanError::AddressOutside { .. }
        | PlanError::TwoSegments(..)
        | PlanError::WrongFamily(_)
        | PlanError::BadMac(_)
        | PlanError::BadInterfaceName(_)
        | PlanError::CannotPublish { .. }
        | PlanError::TooManyPorts(..)) => Error::invalid_parameter(error).into(),
    }
}
