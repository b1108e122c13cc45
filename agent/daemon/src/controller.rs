//! The controller: this node's networks, endpoints and sandboxes.
//!
//! It turns API calls into requests to the [`Node`] state machine, and runs the driver operations
//! that the node asks for (`operations.rs`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use weft_api::Definition;
use weft_networkdb::ClaimId;
use weft_node::Node;
use weft_node::endpoints::{Call, Reply};

use crate::control::{Answer, ErrorKind, NetworkRef, resolve};
use crate::core::{Core, CoreHandle};
use crate::dns_state::DnsState;
use crate::errors::{driver_error, ipam_error, no_cluster, stopping, table_error};
use crate::identity::random_id as random;
use crate::locks::KeyedLocks;
use crate::overlay_driver::OverlayDriver;
use crate::registry::Registry;
use crate::supervisor::RequestTasks;
use crate::third_party::ThirdParty;

mod attachments;
mod bridge_guard;
mod cluster;
mod containers;
mod default_routes;
mod dispatch;
mod encryption;
mod endpoints;
pub(crate) mod engine;
mod events;
mod evict;
mod forget;
mod host;
mod hostnames;
mod keys;
mod locks;
mod networks;
mod operations;
mod refusals;
mod refused_claims;
mod releases;
mod restore;
mod sandboxes;
mod subnet_overlap;
mod tables;

pub use dispatch::Dispatcher;
pub(crate) use forget::only_named;
pub(crate) use hostnames::{containers, is_called};
pub use restore::RestoreOutcome;

/// How long the news of a network that another node has just made may take to come here.
const NEWS_UNDER_WAY_MAX: Duration = Duration::from_millis(200);

/// What the controller is told when it is made.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The node's label.
    pub name: String,
    /// Where others reach it.
    pub advertise: SocketAddr,
    /// This host's own address on the underlay.
    pub local_address: std::net::IpAddr,
    /// Pools a cluster is founded with.
    pub pools: weft_ipam::ClusterPools,
    /// UDP port of the tunnels.
    pub vxlan_port: u16,
    /// UDP port of encrypted tunnels.
    pub wireguard_port: u16,
    /// Networks that are made here are encrypted where nobody says otherwise.
    pub encrypted: bool,
    /// MTU of the interface that holds the advertised address at the start, in bytes.
    pub uplink_mtu: u32,
    /// Where durable state lives.
    pub data_dir: std::path::PathBuf,
    /// Where runtime files live.
    pub run_dir: std::path::PathBuf,
    /// The control socket.
    pub socket: std::path::PathBuf,
    /// What the resolver does for this host.
    pub names: weft_agent_client::config::Names,
    /// The plugin of a Docker Engine, if it is served.
    pub docker: Option<weft_agent_client::config::Docker>,
    /// Where it is kept what happens.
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
    tasks: RequestTasks,
    /// Notified when a network is defined or deleted, and when all definitions have been synced.
    defined: Notify,
    /// Wakes whoever cleans up behind engines.
    engines: Notify,
    /// When it was tried last whether this host can encrypt, and why it cannot.
    lack_of_encryption: tokio::sync::Mutex<Option<(Instant, Option<String>)>>,
    /// Wakes whoever tells the data path who is at the other ends of encrypted tunnels.
    tunnel_ends: Notify,
    /// Held while this node coordinates an eviction.
    evicting: tokio::sync::Mutex<()>,
    started: Instant,
    calls: crate::metrics::Calls,
    dns: DnsState,
    uplink_mtu: host::UplinkMtu,
}

impl Controller {
    /// Makes the controller. Nothing is restored yet; see [`Controller::restore`].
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
        Self {
            settings,
            core,
            registry,
            overlay,
            locks: KeyedLocks::default(),
            registrations: dispatch::Registrations::default(),
            third_party,
            tasks,
            defined: Notify::new(),
            engines: Notify::new(),
            tunnel_ends: Notify::new(),
            lack_of_encryption: tokio::sync::Mutex::default(),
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

    /// Runs work on the core.
    pub(crate) async fn core<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Core, Instant) -> T + Send + 'static,
    ) -> Answer<T> {
        self.core.with_core(work).await
    }

    /// Runs work on the node, which must be in a cluster.
    pub(crate) async fn node<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Node, Instant) -> T + Send + 'static,
    ) -> Answer<T> {
        self.core.with_node(work).await
    }

    /// Finds a network by id, prefix or name. What a node that has just started does not know may
    /// have been made while it was away, and the news of one that another node made a moment ago
    /// may be under way.
    pub(crate) async fn definition(&self, network: &NetworkRef) -> Answer<Definition> {
        let unknown = match self.definition_known(network).await {
            Err(error) if error.kind == ErrorKind::NotFound => error,
            known => return known,
        };
        self.facts_in_step().await?;
        let look = || async {
            match self.definition_known(network).await {
                Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
                known => known.map(Some),
            }
        };
        self.once_defined(NEWS_UNDER_WAY_MAX, look).await?.ok_or(unknown)
    }

    /// Looks again whenever a network becomes known, until there is what is looked for.
    async fn once_defined<T, F: Future<Output = Answer<Option<T>>>>(
        &self,
        patience: Duration,
        look: impl Fn() -> F,
    ) -> Answer<Option<T>> {
        let deadline = tokio::time::Instant::now() + patience;
        loop {
            // Listening starts before the look, so that what comes between is not missed.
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

    /// Makes a claim, and hears how it ended.
    async fn claim(
        &self,
        make: impl FnOnce(&mut Node, Instant) -> ClaimId + Send + 'static,
    ) -> Answer<weft_networkdb::Outcome> {
        let decided = self.core.call_later(move |core, answer, now| core.claim(make, answer, now));
        Ok(decided.await.map_err(|_| stopping())?.outcome)
    }

    /// Asks the node, and puts what it refuses into words.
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
