//! The built-in overlay driver: the planner and the executor behind typed calls. `contract.rs` puts
//! libnetwork's `Driver` contract in front of them, for whoever speaks that.
//!
//! One task owns both. It takes every request that waits, plans them all, and carries the plan out
//! in one go: peers that appear together travel to the kernel together. A call returns when its
//! operations are carried out; a join that fails half-way is undone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use weft_api::driver::DriverError;
use weft_api::error::Error;
use weft_api::{Definition, EndpointId, NetworkId, Vni};
use weft_overlay::netlink::traffic::{Traffic, Tunnelled};
use weft_overlay::netlink::wireguard::PeerState;
use weft_overlay::op::Limits;
use weft_overlay::publish::PublishedPort;
use weft_overlay::wireguard::{Encryption, PublicKey};
use weft_overlay::{Addresses, FarEnd, Knowledge, PlanError};

mod announcements;
mod contract;
pub mod options;
pub mod portmap;
mod status;
pub mod task;

use portmap::PortBinding;
pub use task::{DataPathStatus, OverlayTask, Vanished};
use task::{Then, settle};
use weft_agent_diagnostics::trace::side::Kernel;

pub use weft_node::NETWORK_TYPE;

/// Requests that may wait for the task; peers beyond it wait in the core's news.
const REQUESTS_QUEUED_MAX: usize = 4096;

/// What the task is asked.
enum Request {
    /// To plan something, or to tell what it knows.
    Plan(Plan),
    Join {
        network: NetworkId,
        endpoint: EndpointId,
        sandbox_key: String,
        far: FarEnd,
        answer: Answer<Vec<u8>>,
    },
    /// Whether the cluster has an unencrypted network.
    GuardBridges(bool),
    EncryptedPeers {
        greeted: BTreeSet<PublicKey>,
        answer: Answer<BTreeMap<PublicKey, PeerState>>,
    },
    TrafficByHost {
        hosts: BTreeSet<IpAddr>,
        answer: Answer<BTreeMap<IpAddr, Traffic>>,
    },
    TunnelTraffic {
        networks: Vec<(NetworkId, Vec<Vni>)>,
        answer: Answer<BTreeMap<NetworkId, Tunnelled>>,
    },
}

/// Works on the task's state. What it returns waits for the operations that it planned.
type Plan = Box<dyn FnOnce(&mut OverlayTask) -> Option<Then> + Send>;

type Answer<T> = oneshot::Sender<Result<T, DriverError>>;

/// The callers' side: cheap to clone.
#[derive(Debug, Clone)]
pub struct OverlayDriver {
    requests: mpsc::Sender<Request>,
    /// What it is called by those who speak libnetwork's contract.
    network_type: &'static str,
}

impl OverlayDriver {
    /// Makes the driver's two sides.
    pub fn new(
        planner: weft_overlay::Planner,
        executor: weft_overlay::netlink::Executor,
        reconcile_every: Duration,
        vanished: mpsc::Sender<Vanished>,
    ) -> (Self, OverlayTask) {
        let (requests, receiver) = mpsc::channel(REQUESTS_QUEUED_MAX);
        (
            Self { requests, network_type: NETWORK_TYPE },
            OverlayTask::new(planner, executor, receiver, reconcile_every, vanished),
        )
    }

    /// The same driver for encrypted networks, under their name.
    #[must_use]
    pub fn encrypted(&self) -> Self {
        Self { network_type: Definition::ENCRYPTED_OVERLAY, ..self.clone() }
    }

    /// Says that the endpoints of an earlier start are joined again. Until then nothing is compared
    /// with the kernel: what is not joined yet would be taken for a stray.
    pub async fn set_restored(&self) {
        self.tell(OverlayTask::end_restoring).await;
    }

    /// Tells whether all peers are known by now, so that entries nobody named may be removed.
    pub async fn set_synced(&self, complete: bool) {
        let knowledge = if complete { Knowledge::Complete } else { Knowledge::Partial };
        self.tell(move |task| task.knowledge = knowledge).await;
    }

    /// Keeps a network that is built, though its last endpoint leaves.
    pub async fn keep(&self, network: NetworkId) {
        self.tell(move |task| {
            if let Err(error) = task.planner.keep(network) {
                tracing::debug!(%error, "network is not kept");
            }
        })
        .await;
    }

    /// Ends [`OverlayDriver::keep`]; returns when a network that nothing is joined to is taken
    /// down. One of another driver is let alone.
    pub async fn let_go(&self, network: NetworkId) {
        if let Err(error) = self.plan(move |task| task.planner.let_go(network)).await {
            tracing::debug!(%network, %error, "network was not let go");
        }
    }

    /// Says that the uplink has another MTU, in bytes.
    pub async fn set_uplink_mtu(&self, mtu: u32) {
        self.tell(move |task| task.planner.set_uplink_mtu(mtu)).await;
    }

    /// Sets whether the VXLAN port is closed to the host's bridges even without a local endpoint.
    pub(crate) async fn guard_bridges(&self, is_needed: bool) {
        // The task is gone when the agent stops.
        let _ = self.requests.send(Request::GuardBridges(is_needed)).await;
    }

    /// Takes this node's keys for encrypted networks, and the members that have some.
    pub async fn set_encryption(&self, encryption: Encryption) {
        self.tell(move |task| task.planner.set_encryption(encryption)).await;
    }

    /// Reads what this host's encrypted tunnels know of the other ends; nothing while no encrypted
    /// network is in use here. Those that are to be greeted are asked for keys.
    ///
    /// # Errors
    /// The kernel refused to tell.
    pub async fn encrypted_peers(
        &self,
        greeted: BTreeSet<PublicKey>,
    ) -> Result<BTreeMap<PublicKey, PeerState>, DriverError> {
        self.ask(|answer| Request::EncryptedPeers { greeted, answer }).await
    }

    /// Reads what went through the tunnels of networks that are in use here, by their VNIs.
    ///
    /// # Errors
    /// The kernel refused to tell.
    pub async fn tunnel_traffic(
        &self,
        networks: Vec<(NetworkId, Vec<Vni>)>,
    ) -> Result<BTreeMap<NetworkId, Tunnelled>, DriverError> {
        self.ask(|answer| Request::TunnelTraffic { networks, answer }).await
    }

    /// Reads what came from each of these hosts and went there, in plain networks.
    ///
    /// # Errors
    /// The agent is stopping.
    pub async fn traffic_by_host(
        &self,
        hosts: BTreeSet<IpAddr>,
    ) -> Result<BTreeMap<IpAddr, Traffic>, DriverError> {
        self.ask(|answer| Request::TrafficByHost { hosts, answer }).await
    }

    /// Reads how the data path is; nothing when the agent is stopping.
    pub async fn status(&self) -> Option<DataPathStatus> {
        let (answer, result) = oneshot::channel();
        self.tell(move |task| drop(answer.send(task.describe()))).await;
        result.await.ok()
    }

    /// Reads what the kernel has of a network, and what of it is not as planned.
    ///
    /// # Errors
    /// The kernel refused to tell, or the agent is starting.
    pub async fn look(&self, network: NetworkId) -> Result<Kernel, DriverError> {
        let look =
            move |looker| Request::Plan(Box::new(move |_| Some(Then::Look(network, looker))));
        self.ask(look).await
    }

    /// Makes a network known.
    ///
    /// # Errors
    /// The planner refuses it, as one that is known.
    pub async fn make_network(&self, definition: Box<Definition>) -> Result<(), DriverError> {
        self.plan(move |task| task.planner.create_network(&definition)).await
    }

    /// Forgets a network without endpoints.
    ///
    /// # Errors
    /// It is unknown or has endpoints, or something of it stays in the kernel.
    pub async fn end_network(&self, network: NetworkId) -> Result<(), DriverError> {
        self.plan(move |task| task.planner.delete_network(network)).await
    }

    /// Makes an endpoint known.
    ///
    /// # Errors
    /// The planner refuses it, as one whose addresses another one has.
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

    /// Forgets an endpoint that is in no sandbox.
    ///
    /// # Errors
    /// It is unknown or in a sandbox.
    pub async fn end_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), DriverError> {
        self.plan(move |task| task.planner.delete_endpoint(network, endpoint)).await
    }

    /// Puts an endpoint into a sandbox, or hands it over to an engine that will. Returns what the
    /// other nodes are to be told.
    ///
    /// # Errors
    /// The planner or the kernel refuses it; then nothing of it is left.
    pub async fn enter(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        sandbox_key: String,
        far: FarEnd,
    ) -> Result<Vec<u8>, DriverError> {
        self.ask(|answer| Request::Join { network, endpoint, sandbox_key, far, answer }).await
    }

    /// Takes an endpoint out of its sandbox.
    ///
    /// # Errors
    /// It is in none, or something of it stays in the kernel.
    pub async fn exit(&self, network: NetworkId, endpoint: EndpointId) -> Result<(), DriverError> {
        self.plan(move |task| {
            task.joined.remove(&endpoint);
            task.planner.leave(network, endpoint)
        })
        .await
    }

    /// Leads ports of this host to an endpoint; no other ones than these.
    ///
    /// # Errors
    /// One is taken, or cannot be led there.
    pub async fn publish(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        bindings: Vec<PortBinding>,
    ) -> Result<(), DriverError> {
        self.ask(|answer| {
            let plan =
                move |task: &mut OverlayTask| task.plan_ports(network, endpoint, bindings, answer);
            Request::Plan(Box::new(plan))
        })
        .await
    }

    /// Leads no port of this host to an endpoint.
    ///
    /// # Errors
    /// It is unknown.
    pub async fn unpublish(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), DriverError> {
        self.plan(move |task| task.planner.unpublish(network, endpoint)).await
    }

    /// Returns the ports of this host that lead to an endpoint.
    ///
    /// # Errors
    /// It is unknown.
    pub async fn published(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<Vec<PublishedPort>, DriverError> {
        let (answer, result) = oneshot::channel();
        let read = move |task: &mut OverlayTask| {
            let published = task.planner.published(network, endpoint);
            drop(answer.send(published.map(|ports| ports.iter().copied().collect())));
        };
        self.tell(read).await;
        result.await.map_err(|_| stopping())?.map_err(plan_error)
    }

    /// Forgets all networks and endpoints; returns when nothing of them is left.
    pub async fn clear(&self) {
        let clear = |task: &mut OverlayTask| {
            task.joined.clear();
            task.planner.clear();
            Ok(())
        };
        if let Err(error) = self.plan(clear).await {
            tracing::warn!(%error, "something of the networks was left");
        }
    }

    /// Plans a change, and returns when its operations are carried out.
    async fn plan(
        &self,
        change: impl FnOnce(&mut OverlayTask) -> Result<(), PlanError> + Send + 'static,
    ) -> Result<(), DriverError> {
        self.ask(|answer| Request::Plan(Box::new(move |task| settle(change(task), answer)))).await
    }

    /// Tells the task something that nobody waits for.
    async fn tell(&self, change: impl FnOnce(&mut OverlayTask) + Send + 'static) {
        let plan = move |task: &mut OverlayTask| {
            change(task);
            None
        };
        // The task is gone when the agent stops.
        let _ = self.requests.send(Request::Plan(Box::new(plan))).await;
    }

    async fn ask<T>(&self, request: impl FnOnce(Answer<T>) -> Request) -> Result<T, DriverError> {
        let (answer, result) = oneshot::channel();
        self.requests.send(request(answer)).await.map_err(|_| stopping())?;
        result.await.map_err(|_| stopping())?
    }
}

fn stopping() -> DriverError {
    Error::unavailable("the agent is stopping").into()
}

/// Puts a planner's refusal into the contract's words.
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
