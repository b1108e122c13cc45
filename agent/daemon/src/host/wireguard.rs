//! Maintains the WireGuard peers of encrypted networks, and checks their sessions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::sync::Notify;
use weft_agent_client::encryption::WireguardKind;
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::encryption::{self as rules, Obstacle, Unsupported};
use weft_agent_diagnostics::doctor::paths;
use weft_agent_diagnostics::peer_messages::DoctorDepth;
use weft_agent_prober::tunnels::ends::{self, EncryptedEnd};
use weft_api::NodeId;
use weft_api::control::{AgentError, EncryptedTunnel, MemberState, NetworkResource};
use weft_collections::SortedMap;
use weft_datapath::executor::WireguardFailure;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::{self, Namespace};
use weft_datapath::kernel::wireguard::{self, Implementation};
use weft_node::paths::Topology;
use weft_node::{State, encryption, mesh};
use weft_planner::wireguard::{Encryption, KEYS_MAX, NAMESPACE, PublicKey};

use super::TunnelPaths;
use crate::control::Answer;
use crate::core::{Core, CoreHandle, Snapshot, quorum, wireguard_port};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::runtime::errors::no_cluster;
use crate::runtime::settings::Settings;

/// How long `weft doctor` waits for the paths' measurements, which may need a second handshake.
const TEST_TIMEOUT: Duration = Duration::from_secs(3);
/// In a larger cluster, `weft doctor --cluster` tests only the paths that do not answer.
const QUICK_TESTS_MAX: usize = 12;
/// The interval between the attempts of a host that cannot create its device.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long the result of the check for encryption support is cached.
const SUPPORT_CACHE_TTL: Duration = Duration::from_secs(30);
/// Polling interval while waiting for a handshake, for which the kernel sends no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether the tunnel's session keys are still valid.
fn has_session(tunnel: &EncryptedTunnel) -> bool {
    let at = tunnel.last_handshake_s;
    at.is_some_and(|at| UNIX_EPOCH + KEYS_MAX + Duration::from_secs(at) > SystemTime::now())
}

/// The release of the running kernel.
pub(crate) fn kernel_release() -> String {
    let system = nix::sys::utsname::uname();
    system.map_or_else(|_| String::new(), |system| system.release().to_string_lossy().into_owned())
}

/// What the data path needs for the encrypted tunnels.
struct Tunnels {
    /// This node's tunnel address.
    address: IpAddr,
    encryption: Encryption,
    /// Whether the cluster uses WireGuard.
    is_needed: bool,
    /// `None` unless the host is to have its device now.
    topology: Option<Topology>,
}

impl Tunnels {
    /// Returns `None` outside a cluster.
    fn of(core: &mut Core, has_device: impl Fn() -> bool, now: Instant) -> Option<Self> {
        wireguard_port::follow_inviter(core, now);
        wireguard_port::yield_to_vpn(core, &has_device, now);
        let (snapshot, node) = (core.snapshot(), core.node()?);
        let is_needed = snapshot.uses_wireguard();
        let waits = (snapshot.local.wireguard_port.is_provisional() || awaits_vpn(&snapshot))
            && !mesh::is_active(node)
            && !has_device();
        let (port, peers) = (core.local.wireguard_port.number, node.encrypted_peers());
        Some(Self {
            address: core.local.settings.advertise.ip(),
            encryption: Encryption { private: core.tunnel_keys()?.private.clone(), port, peers },
            is_needed,
            topology: (is_needed && !waits).then(|| Topology::of(node)).flatten(),
        })
    }
}

/// Returns whether an idle host leaves its port free for now. An operator's command does not wait.
fn awaits_vpn(snapshot: &Snapshot) -> bool {
    snapshot.state().is_some_and(|state| {
        wireguard_port::awaits_vpn(snapshot.local.wireguard_port, state)
            && encryption::unfinished(state).is_empty()
    })
}

/// This host's end of the encrypted tunnels.
#[derive(Debug)]
pub(crate) struct WireGuard {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    /// The time of the last check for encryption support, and its error if it failed.
    pub(crate) support: tokio::sync::Mutex<Option<(Instant, Option<Unsupported>)>>,
    pub(crate) peers_changed: Notify,
    pub(crate) paths: Arc<TunnelPaths>,
    /// The cluster needs a device that this host does not have yet. The lock keeps an update of the
    /// peers from overtaking a newer one.
    pub(crate) lacks_device: tokio::sync::Mutex<bool>,
}

impl WireGuard {
    /// Keeps the data path's WireGuard peers current.
    pub(crate) async fn maintain(self: Arc<Self>) {
        loop {
            let retry =
                if *self.lacks_device.lock().await { RETRY_INTERVAL } else { Duration::MAX };
            drop(tokio::time::timeout(retry, self.peers_changed.notified()).await);
            if let Err(error) = self.update_peers().await {
                tracing::debug!(%error, "cannot set the WireGuard peers");
            }
        }
    }

    /// Passes this node's WireGuard key and its peers to the data path. If the cluster uses
    /// WireGuard, the kernel has them on return.
    pub(crate) async fn update_peers(&self) -> Answer<()> {
        let mut lacks_device = self.lacks_device.lock().await;
        let (pin, has_failed) = (self.pin(), self.overlay.wireguard_failure().await.is_some());
        let has_device = namespace::is_pinned(&pin);
        let works = move || !has_failed && namespace::is_pinned(&pin);
        let read = self.core.with_core(move |core, now| Tunnels::of(core, works, now));
        let Some(Tunnels { address, encryption, is_needed, topology }) = read.await? else {
            *lacks_device = false;
            self.paths.set_topology(None);
            // An update that began before the node left may have followed the removal.
            drop(self.overlay.release_wireguard().await);
            return Err(no_cluster());
        };
        let has_mesh_pair = topology.as_ref().is_some_and(|it| !it.layout().is_empty());
        // A test would take the port from an attach, so it only precedes a repeated attempt.
        let is_hopeless = *lacks_device && !has_device && self.support_error().await.is_some();
        let mut topology = topology.filter(|_| has_mesh_pair || !is_hopeless);
        let layout = topology.as_ref().map(|topology| topology.layout().clone());
        let applied = self.overlay.set_tunnels((address, encryption), layout).await;
        // Remove only what this call has created. Running containers may need an earlier device,
        // before the planner knows of them.
        if let Err(error) = &applied
            && !has_device
            && !has_mesh_pair
            && topology.take().is_some()
        {
            if !*lacks_device {
                tracing::warn!(%error, "cannot set up WireGuard; will retry");
            }
            drop(self.overlay.release_wireguard().await);
        }
        let lacks = is_needed && topology.is_none();
        if !std::mem::replace(&mut *lacks_device, lacks) && lacks {
            // Starts the retries.
            self.wake();
        }
        self.paths.set_topology(topology);
        applied
            .or_else(|error| if has_mesh_pair { Err(error) } else { Ok(()) })
            .map_err(|error| AgentError::unavailable(format!("cannot set up WireGuard: {error}")))
    }

    /// Like [`Self::try_encryption`], but first leaves the port to a VPN that has started since the
    /// last update, and afterwards creates a device that was missing.
    pub(crate) async fn prepare(&self) -> Result<(), Unsupported> {
        // An update fails only outside a cluster, or for a cause that the test finds.
        drop(self.update_peers().await);
        let tried = self.try_encryption().await;
        *self.support.lock().await = Some((Instant::now(), tried.clone().err()));
        if *self.lacks_device.lock().await {
            drop(self.update_peers().await);
        }
        tried
    }

    /// Returns this node's UDP port.
    pub(crate) async fn port(&self) -> Answer<u16> {
        Ok(self.core.snapshot().await?.local.wireguard_port.number)
    }

    /// Returns the state of the tunnels to peers. Empty while the host has no device.
    pub(crate) async fn tunnels(&self) -> SortedMap<NodeId, EncryptedTunnel> {
        self.probe_tunnels(BTreeSet::new()).await
    }

    /// Returns the bytes that this node has forwarded as a relay, by sender.
    pub(crate) async fn forwarded_bytes(&self) -> Vec<(NodeId, u64)> {
        let counted = self.overlay.forwarded_bytes().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the counters of relayed traffic");
            Vec::new()
        });
        if counted.is_empty() {
            return Vec::new();
        }
        let counted: SortedMap<_, _> = counted.into_iter().collect();
        let ends = self.core.read(ends::encrypted_ends).await;
        let bytes = |(id, end): (NodeId, EncryptedEnd)| {
            Some((id, *counted.get(&PublicKey::from_bytes(end.key))?))
        };
        ends.unwrap_or_default().into_iter().filter_map(bytes).collect()
    }

    /// Triggers a handshake with the peers that have these keys, and returns the state of all
    /// tunnels.
    async fn probe_tunnels(
        &self,
        probed: BTreeSet<PublicKey>,
    ) -> SortedMap<NodeId, EncryptedTunnel> {
        let read =
            tokio::try_join!(self.overlay.encrypted_peers(probed), self.overlay.relayed_peers());
        let (peers, relayed) = match read {
            Ok(read) if !read.0.is_empty() => read,
            Ok(_) => return SortedMap::new(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the encrypted tunnels");
                return SortedMap::new();
            }
        };
        let ends = self.core.read(ends::encrypted_ends).await.unwrap_or_default();
        let tunnel = |(id, end): (NodeId, EncryptedEnd)| {
            let key = PublicKey::from_bytes(end.key);
            let peer = peers.get(&key)?;
            let both = || [peer].into_iter().chain(relayed.get(&key));
            let last = both().filter_map(|it| it.last_handshake).max();
            let since = last.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            Some((
                id,
                EncryptedTunnel {
                    endpoint: peer.endpoint,
                    last_handshake_s: since.map(|since| since.as_secs()),
                    received_bytes: both().map(|it| it.received_bytes).sum(),
                    sent_bytes: both().map(|it| it.sent_bytes).sum(),
                },
            ))
        };
        ends.into_iter().filter_map(tunnel).collect()
    }

    /// Waits for a WireGuard session with a peer. Returns whether there is one, and the peer's
    /// port.
    pub(crate) async fn wait_for_session(
        &self,
        member: NodeId,
        timeout: Duration,
    ) -> (bool, Option<u16>) {
        let end =
            self.core.read(move |state| ends::encrypted_ends(state).get(&member).copied()).await;
        let Ok(Some(EncryptedEnd { key, port, .. })) = end else { return (false, None) };
        // The session of a mesh pair outlives its path.
        let is_cut =
            move |state: &State| state.peers().mesh_path(member).is_some_and(|it| !it.has_path());
        if self.core.read(is_cut).await.unwrap_or_default() {
            return (false, Some(port));
        }
        let (keys, deadline) =
            (BTreeSet::from([PublicKey::from_bytes(key)]), Instant::now() + timeout);
        while !self.probe_tunnels(keys.clone()).await.get(&member).is_some_and(has_session) {
            if Instant::now() >= deadline {
                return (false, Some(port));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        (true, Some(port))
    }

    /// Returns whether a new network is encrypted unless its request says otherwise.
    pub(crate) async fn encrypts_by_default(&self) -> Answer<bool> {
        Ok(self.core.snapshot().await?.cluster_encrypts() || self.settings.encrypted == Some(true))
    }

    /// Tests whether this host can encrypt.
    pub(crate) async fn try_encryption(&self) -> Result<(), Unsupported> {
        let tried_on = async |port| wireguard::try_out(&Namespace::current()?, port).await;
        if !self.has_device() {
            let port = self.port().await.unwrap_or_default();
            match tried_on(port).await {
                // Weft's own device may have taken the port meanwhile.
                Err(NetlinkError::WireguardPortTaken(_)) if self.has_device() => {}
                tried => return Ok(tried?),
            }
        }
        // The device occupies its port, so this selects any free one.
        tried_on(0).await?;
        match self.overlay.wireguard_failure().await {
            None => Ok(()),
            Some(WireguardFailure::PortTaken(port)) => {
                Err(NetlinkError::WireguardPortTaken(port).into())
            }
            Some(WireguardFailure::Unusable(text)) => {
                Err(Unsupported { obstacle: Obstacle::Kernel, text })
            }
        }
    }

    /// Returns whether the host has the device's namespace.
    pub(crate) fn has_device(&self) -> bool {
        namespace::is_pinned(self.pin())
    }

    fn pin(&self) -> PathBuf {
        self.settings.run_dir.join("netns").join(NAMESPACE)
    }

    /// Returns what encrypts this host's traffic; `None` while there is no WireGuard device.
    pub(crate) async fn implementation(&self) -> Answer<Option<WireguardKind>> {
        let found = wireguard::implementation(&self.pin()).await.map_err(|error| {
            AgentError::internal(format!("cannot read the WireGuard device: {error}"))
        })?;
        Ok(found.map(|implementation| match implementation {
            Implementation::Kernel => WireguardKind::Kernel,
            Implementation::Userspace => WireguardKind::WireguardGo,
        }))
    }

    /// Returns the reason why this host cannot encrypt, if any. The result is cached.
    pub(crate) async fn support_error(&self) -> Option<Unsupported> {
        let mut cached = self.support.lock().await;
        match &*cached {
            Some((at, error)) if at.elapsed() < SUPPORT_CACHE_TTL => error.clone(),
            Some(_) | None => {
                let error = self.try_encryption().await.err();
                *cached = Some((Instant::now(), error.clone()));
                error
            }
        }
    }

    /// Checks that a host outside a cluster could create or join one with default settings.
    pub(crate) async fn check_before_join(&self, depth: DoctorDepth) -> Option<Finding> {
        if depth == DoctorDepth::Quick || self.settings.declines_encryption() {
            return None;
        }
        Some(rules::before_join(&self.try_encryption().await.err()?, &kernel_release()))
    }

    /// Checks that this host supports encryption, and that large packets reach each peer.
    pub(crate) async fn checks(
        &self,
        networks: &[NetworkResource],
        depth: DoctorDepth,
    ) -> Answer<Vec<Finding>> {
        let is_used = self.core.snapshot().await?.uses_wireguard();
        let mut checks = rules::ignored_encryption(networks);
        let tried = match depth {
            DoctorDepth::Full => self.prepare().await,
            DoctorDepth::Quick if is_used => self.support_error().await.map_or(Ok(()), Err),
            DoctorDepth::Quick => return Ok(checks),
        };
        // Without a device, the hint of a silent path would blame the firewall.
        let tests_paths = is_used && tried.is_ok() && !*self.lacks_device.lock().await;
        checks.insert(0, rules::host_support(tried, &kernel_release(), networks, is_used));
        if tests_paths {
            checks.extend(self.core.read(paths::checks).await?);
            checks.extend(self.direct_path_checks(depth).await?);
        }
        Ok(checks)
    }

    async fn direct_path_checks(&self, depth: DoctorDepth) -> Answer<Vec<Finding>> {
        let state = self.core.state().await?;
        let mut peers = ends::expected_direct_peers(&state);
        let mut measured = SortedMap::new();
        if depth == DoctorDepth::Quick && peers.len() > QUICK_TESTS_MAX {
            let known = |id: &NodeId| Some((*id, state.peers().path_status(*id)?.clone()));
            measured.extend(peers.iter().filter_map(known).filter(|(_, it)| it.mtu.is_some()));
        }
        let unknown = Vec::from_iter(peers.iter().copied().filter(|id| !measured.contains_key(id)));
        measured.extend(self.paths.test(&unknown, Instant::now(), TEST_TIMEOUT).await);
        // Another check reports the peers that have failed meanwhile.
        let state = self.core.state().await?;
        peers.retain(|id| state.member(*id).is_some_and(|it| it.state == MemberState::Alive));
        let check = |id: NodeId| paths::direct_check(&state, id, measured.get(&id));
        Ok(peers.into_iter().filter_map(check).collect())
    }

    /// Publishes this host's tunnel ports and WireGuard public key to the cluster.
    pub(crate) async fn publish_tunnel_end(&self) {
        // This fails only while the agent stops.
        drop(self.core.with_core(quorum::publish).await);
        self.wake();
    }

    /// Schedules an update of the data path's WireGuard peers.
    pub(crate) fn wake(&self) {
        self.peers_changed.notify_one();
    }
}
