//! The controller: this node's networks, endpoints and sandboxes.
//!
//! It turns API calls into requests to the [`Node`] state machine, and runs the driver operations
//! that the node asks for (`operations.rs`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use weft_api::Definition;
use weft_networkdb::ClaimId;
use weft_node::Node;
use weft_node::endpoints::{Call, Reply};

use crate::control::{Answer, ErrorKind, NetworkRef, resolve};
use crate::core::{Core, CoreHandle};
use crate::dns_state::DnsState;
use crate::enforcer::Enforcer;
use crate::errors::{driver_error, ipam_error, no_cluster, stopping, table_error};
use crate::identity::random_id as random;
use crate::locks::KeyedLocks;
use crate::overlay_driver::OverlayDriver;
use crate::registry::Registry;
use crate::supervisor::RequestTasks;
use crate::third_party::ThirdParty;

#[path = "attachments/ports.rs"]
mod attachment_ports;
#[path = "attachments.rs"]
mod attachments;
#[path = "host/bridge_guard.rs"]
mod bridge_guard;
#[path = "cluster.rs"]
mod cluster;
#[path = "endpoints/container_ids.rs"]
mod containers;
#[path = "operations/default_routes.rs"]
mod default_routes;
#[path = "dispatch.rs"]
mod dispatch;
#[path = "host/wireguard.rs"]
mod encryption;
#[path = "endpoints.rs"]
mod endpoints;
#[path = "engine.rs"]
pub(crate) mod engine;
#[path = "endpoints/events.rs"]
mod events;
#[path = "cluster/evict.rs"]
mod evict;
#[path = "cluster/forget.rs"]
mod forget;
#[path = "host/uplink.rs"]
mod host;
#[path = "containers.rs"]
mod hostnames;
#[path = "cluster/keys.rs"]
mod keys;
mod locks;
#[path = "networks.rs"]
mod networks;
#[path = "operations.rs"]
mod operations;
#[path = "requests/refusals.rs"]
mod refusals;
#[path = "requests/refused_proposals.rs"]
mod refused_claims;
#[path = "networks/version_check.rs"]
mod releases;
#[path = "restore.rs"]
mod restore;
#[path = "endpoints/sandboxes.rs"]
mod sandboxes;
#[path = "host/routing.rs"]
mod subnet_overlap;
#[path = "tables.rs"]
mod tables;

pub use dispatch::Dispatcher;
pub(crate) use forget::only_named;
pub(crate) use hostnames::{container_views, containers, is_called, with_reachability};
pub(crate) use networks::check_network_name;
pub use restore::RestoreOutcome;

/// How long to wait for the definition of a network that a peer has just created.
const DEFINITION_TIMEOUT: Duration = Duration::from_millis(200);

/// The controller's configuration.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The node's name.
    pub name: String,
    /// The address at which peers reach this node.
    pub advertise: SocketAddr,
    /// This host's own address on the underlay.
    pub local_address: std::net::IpAddr,
    /// The pools for a cluster that this node creates.
    pub pools: weft_ipam::ClusterPools,
    /// UDP port of the tunnels.
    pub vxlan_port: u16,
    /// UDP port of encrypted tunnels.
    pub wireguard_port: u16,
    /// Whether networks created on this node are encrypted by default.
    pub encrypted: bool,
    /// MTU at start-up of the interface that holds the advertised address, in bytes.
    pub uplink_mtu: u32,
    /// The directory for durable state.
    pub data_dir: std::path::PathBuf,
    /// The directory for runtime files.
    pub run_dir: std::path::PathBuf,
    /// The control socket.
    pub socket: std::path::PathBuf,
    /// The DNS settings for this host.
    pub names: weft_agent_client::config::Names,
    /// The Docker plugin's settings, if it is enabled.
    pub docker: Option<weft_agent_client::config::Docker>,
    /// The event journal.
    pub journal: crate::journal::Journal,
}

/// The controller; shared by the control API, the dispatcher and the start-up.
#[derive(Debug)]
pub struct Controller {
    settings: Settings,
    core: CoreHandle,
    registry: Arc<Registry>,
    overlay: OverlayDriver,
    locks: KeyedLocks<locks::LockKey>,
    registrations: dispatch::Registrations,
    third_party: ThirdParty,
    enforcer: Enforcer,
    tasks: RequestTasks,
    /// Notified when a network is defined or deleted, and when all definitions have been synced.
    defined: Notify,
    /// Wakes the garbage collection of Docker Engine resources.
    engines: Notify,
    /// The time of the last check for encryption support, and its error if it failed.
    encryption_error: tokio::sync::Mutex<Option<(Instant, Option<String>)>>,
    /// Wakes the task that updates the data path's WireGuard peers.
    tunnel_ends: Notify,
    /// Signals any change that may affect exposed networks, published services or policies: of
    /// their records, of members, of endpoints or of container labels.
    access_changes: watch::Sender<()>,
    /// Held while this node coordinates an eviction.
    evicting: tokio::sync::Mutex<()>,
    started: Instant,
    calls: crate::metrics::Calls,
    dns: DnsState,
    uplink_mtu: host::UplinkMtu,
}

impl Controller {
    /// Creates the controller without restoring any state; see [`Controller::restore`].
    pub fn new(
        settings: Settings,
        core: CoreHandle,
        registry: Arc<Registry>,
        overlay: OverlayDriver,
        now: Instant,
    ) -> Self {
        let uplink_mtu = host::UplinkMtu::new(settings.uplink_mtu);
        let tasks = RequestTasks::default();
        let third_party = ThirdParty::new(core.clone(), registry.clone(), tasks.clone());
        let journal = settings.journal.clone();
        let enforcer = Enforcer::new(core.clone(), overlay.clone(), journal, &settings.run_dir);
        Self {
            settings,
            core,
            registry,
            overlay,
            locks: KeyedLocks::default(),
            registrations: dispatch::Registrations::default(),
            third_party,
            enforcer,
            tasks,
            defined: Notify::new(),
            engines: Notify::new(),
            tunnel_ends: Notify::new(),
            access_changes: watch::Sender::default(),
            encryption_error: tokio::sync::Mutex::default(),
            evicting: tokio::sync::Mutex::default(),
            started: now,
            calls: crate::metrics::Calls::default(),
            dns: DnsState::default(),
            uplink_mtu,
        }
    }

    pub(crate) const fn dns(&self) -> &DnsState {
        &self.dns
    }

    pub(crate) const fn access_changes(&self) -> &watch::Sender<()> {
        &self.access_changes
    }

    pub(crate) const fn enforcer(&self) -> &Enforcer {
        &self.enforcer
    }

    pub(crate) const fn third_party(&self) -> &ThirdParty {
        &self.third_party
    }

    pub(crate) const fn tasks(&self) -> &RequestTasks {
        &self.tasks
    }

    pub(crate) const fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) const fn overlay(&self) -> &OverlayDriver {
        &self.overlay
    }

    /// The latency recorder for Docker and CNI calls.
    pub(crate) const fn calls(&self) -> &crate::metrics::Calls {
        &self.calls
    }

    /// Runs a closure on the core task.
    pub(crate) async fn core<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Core, Instant) -> T + Send + 'static,
    ) -> Answer<T> {
        self.core.with_core(work).await
    }

    /// Runs a closure on this node's state machine, the `Node`. Fails if this node is not in a
    /// cluster.
    pub(crate) async fn node<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Node, Instant) -> T + Send + 'static,
    ) -> Answer<T> {
        self.core.with_node(work).await
    }

    /// Finds a network by id, prefix or name. Waits briefly for an unknown network, which may have
    /// been created while this node was down, or by a peer a moment ago.
    pub(crate) async fn definition(&self, network: &NetworkRef) -> Answer<Definition> {
        let unknown = match self.definition_known(network).await {
            Err(error) if error.kind == ErrorKind::NotFound => error,
            known => return known,
        };
        self.wait_for_sync().await?;
        let look = || async {
            match self.definition_known(network).await {
                Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
                known => known.map(Some),
            }
        };
        self.once_defined(DEFINITION_TIMEOUT, look).await?.ok_or(unknown)
    }

    /// Repeats a lookup whenever the network definitions change, until it succeeds or times out.
    async fn once_defined<T, F: Future<Output = Answer<Option<T>>>>(
        &self,
        timeout: Duration,
        look: impl Fn() -> F,
    ) -> Answer<Option<T>> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            // Subscribe before the lookup, so that no change is missed.
            let defined = self.defined.notified();
            let found = look().await?;
            if found.is_some() || tokio::time::timeout_at(deadline, defined).await.is_err() {
                return Ok(found);
            }
        }
    }

    async fn definition_known(&self, network: &NetworkRef) -> Answer<Definition> {
        let network = network.clone();
        self.node(move |node, _| Self::resolved(node, &network)).await?
    }

    fn resolved(node: &Node, network: &NetworkRef) -> Answer<Definition> {
        resolve("network", network.as_str(), node.db().definitions(), |definition| {
            (definition.id.to_string(), definition.name.clone())
        })
        .cloned()
    }

    /// Submits a claim, a proposed cluster-wide change that peers must accept, and waits for its
    /// outcome.
    async fn claim(
        &self,
        make: impl FnOnce(&mut Node, Instant) -> ClaimId + Send + 'static,
    ) -> Answer<weft_networkdb::Outcome> {
        let decided = self.core.call_later(move |core, answer, now| core.claim(make, answer, now));
        Ok(decided.await.map_err(|_| stopping())?.outcome)
    }

    /// Sends a request to this node's state machine and waits for the reply. Converts a refusal
    /// into an API error.
    async fn ask(
        &self,
        ask: impl FnOnce(&mut Node, Call, Instant) + Send + 'static,
    ) -> Answer<Reply> {
        let asked = self.core.call_later(move |core, answer, now| core.ask(ask, answer, now));
        let dropped = |_| if self.core.has_ended() { stopping() } else { no_cluster() };
        match asked.await.map_err(dropped)? {
            Ok(reply) => Ok(reply),
            Err(refusal) => Err(self.refused(refusal).await),
        }
    }
}
