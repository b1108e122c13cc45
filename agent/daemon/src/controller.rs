//! The controller: this node's networks, endpoints and sandboxes.
//!
//! It turns API calls into requests to the [`Node`] state machine, and runs the driver operations
//! that the node asks for (`operations.rs`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use weft_api::control::ControlError;
use weft_api::driver::DriverError;
use weft_api::ipam::IpamError;
use weft_api::{Definition, Kind};
use weft_networkdb::ClaimId;
use weft_node::Node;
use weft_node::endpoints::{Call, Reply};

use crate::control::{Answer, ErrorKind, NetworkRef, resolve};
use crate::core::{Core, CoreHandle, Stopped};
use crate::overlay_driver::OverlayDriver;
use crate::registry::Registry;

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
mod foreign;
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
    locks: locks::KeyedLocks,
    registrations: dispatch::Registrations,
    foreign: foreign::Foreign,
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
    names: crate::names::Names,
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
        Self {
            settings,
            core,
            registry,
            overlay,
            locks: locks::KeyedLocks::default(),
            registrations: dispatch::Registrations::default(),
            foreign: foreign::Foreign::default(),
            defined: Notify::new(),
            engines: Notify::new(),
            tunnel_ends: Notify::new(),
            lack_of_encryption: tokio::sync::Mutex::default(),
            evicting: tokio::sync::Mutex::default(),
            started: now,
            calls: crate::metrics::Calls::default(),
            names: crate::names::Names::default(),
            uplink_mtu,
        }
    }

    /// What is known of names here.
    pub(crate) const fn names(&self) -> &crate::names::Names {
        &self.names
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
        self.core.call(work).await.map_err(stopped)
    }

    /// Runs work on the node, which must be in a cluster.
    pub(crate) async fn node<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Node, Instant) -> T + Send + 'static,
    ) -> Answer<T> {
        self.core(move |core, now| core.node_mut().map(|node| work(node, now)))
            .await?
            .ok_or_else(no_cluster)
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

    /// Returns the driver of a network.
    async fn driver_of(&self, definition: &Definition) -> Answer<crate::registry::NetworkDriver> {
        let found = self.registry.network(&definition.driver).await;
        found.map_err(|error| foreign::no_driver(&error, self))
    }

    /// Returns the IPAM driver of a network.
    async fn ipam_of(&self, definition: &Definition) -> Answer<crate::registry::IpamDriver> {
        let found = self.ipam_driver(&definition.ipam).await;
        found.map_err(|error| foreign::no_driver(&error, self))
    }

    /// Makes a claim, and hears how it ended.
    async fn claim(
        &self,
        make: impl FnOnce(&mut Node, Instant) -> ClaimId + Send + 'static,
    ) -> Answer<weft_networkdb::Outcome> {
        let decided = self.core.call_later(move |core, answer, now| core.claim(make, answer, now));
        Ok(decided.await.map_err(stopped)?.outcome)
    }

    /// Asks the node, and puts what it refuses into words.
    async fn ask(
        &self,
        ask: impl FnOnce(&mut Node, Call, Instant) + Send + 'static,
    ) -> Answer<Reply> {
        let asked = self.core.call_later(move |core, answer, now| core.ask(ask, answer, now));
        let dropped = |gone| if self.core.has_ended() { stopped(gone) } else { no_cluster() };
        match asked.await.map_err(dropped)? {
            Ok(reply) => Ok(reply),
            Err(refusal) => Err(self.refused(refusal).await),
        }
    }
}

fn stopped(_: Stopped) -> ControlError {
    ControlError::unavailable("the agent is stopping")
}

/// Draws what nobody else has.
fn random<const N: usize>() -> Answer<[u8; N]> {
    crate::identity::random().map_err(|error| ControlError::internal(error.to_string()))
}

fn no_cluster() -> ControlError {
    ControlError::unavailable("this node is in no cluster")
        .with_hint("`weft init` makes one, `weft join ADDR` joins one")
}

fn driver_error(error: DriverError) -> ControlError {
    ControlError::new(kind_of(error.kind()), error.to_string())
}

fn ipam_error(error: IpamError) -> ControlError {
    let hint = match &error {
        IpamError::NoAvailableIps => Some("detach endpoints, or use a network with a larger pool"),
        IpamError::IpAlreadyAllocated => Some("`weft endpoint ls` on each node shows who has it"),
        IpamError::IpOutOfRange => Some("take an address inside the network's subnet"),
        IpamError::PoolOverlap => Some("`weft network ls` shows the pools in use"),
        IpamError::InvalidAddressSpace
        | IpamError::InvalidPool
        | IpamError::InvalidSubPool
        | IpamError::NoIpReturned
        | IpamError::BadPool
        | IpamError::NoMoreSubnets
        | IpamError::Other(_) => None,
    };
    let control = ControlError::new(kind_of(error.kind()), error.to_string());
    ControlError { hint: hint.map(str::to_owned), ..control }
}

const fn kind_of(kind: Kind) -> ErrorKind {
    match kind {
        Kind::Forbidden => ErrorKind::Forbidden,
        Kind::NotFound => ErrorKind::NotFound,
        Kind::NotImplemented => ErrorKind::NotImplemented,
        Kind::InvalidParameter => ErrorKind::InvalidParameter,
        Kind::Unavailable => ErrorKind::Unavailable,
        Kind::Internal => ErrorKind::Internal,
    }
}

fn table_error(error: weft_networkdb::TableError) -> ControlError {
    use weft_networkdb::TableError as T;
    let kind = match &error {
        T::NotAttached(_) | T::NotOwner { .. } | T::RolledBack(_) | T::Deleted(_) => {
            ErrorKind::Forbidden
        }
        T::Exists { .. } => ErrorKind::Conflict,
        T::Absent { .. } => ErrorKind::NotFound,
        T::TooLarge { .. } | T::Reserved(_) => ErrorKind::InvalidParameter,
    };
    let hint = match &error {
        T::NotAttached(_) => "attach an endpoint or create an entry here first",
        T::NotOwner { .. } => {
            "delete it on the node that owns it; `weft table get --json` names it"
        }
        T::RolledBack(_) => "the node joins again by itself as a new one; try again then",
        T::Deleted(_) => "`weft network ls` shows the networks there are",
        T::Exists { .. } => "`weft table update` rewrites it",
        T::Absent { .. } => {
            "`weft table ls` shows the keys there are; `weft table create` makes one"
        }
        T::TooLarge { .. } => "keep large values elsewhere, and their place in the table",
        T::Reserved(_) => "write to a table of another name",
    };
    ControlError::new(kind, error.to_string()).with_hint(hint)
}
