//! Maintains the WireGuard peers of encrypted networks, and checks their sessions.

use std::collections::BTreeSet;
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
use weft_datapath::kernel::namespace::{self, Namespace};
use weft_datapath::kernel::wireguard::{self, Implementation};
use weft_node::State;
use weft_node::paths::Topology;
use weft_planner::wireguard::{Encryption, KEYS_MAX, NAMESPACE, PublicKey};

use super::MeshPaths;
use crate::control::Answer;
use crate::core::{CoreHandle, quorum};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::runtime::errors::no_cluster;
use crate::runtime::settings::Settings;

/// How long `weft doctor` waits for WireGuard handshakes. The kernel retries an unanswered
/// handshake after five seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the result of the check for encryption support is cached.
const SUPPORT_CACHE_TTL: Duration = Duration::from_secs(30);
/// Polling interval while waiting for a handshake, for which the kernel sends no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A peer that is attached to an encrypted network.
struct EncryptedPeer {
    name: String,
    key: PublicKey,
    port: u16,
}

/// Returns the live peers that share an encrypted network with a local endpoint, except those of
/// mesh pairs, whose paths have their own check.
fn peers_in_encrypted_networks(state: &State) -> SortedMap<NodeId, EncryptedPeer> {
    let ends = ends::encrypted_ends(state);
    let used = state.definitions().filter(|network| {
        network.is_encrypted() && state.endpoints().of(network.id).any(|e| e.sandbox.is_some())
    });
    let attached = used.flat_map(|network| state.attached(network.id));
    let other = |id: NodeId| {
        let member = state.member(id).filter(|member| member.state == MemberState::Alive)?;
        let EncryptedEnd { key, port, .. } = *ends.get(&id)?;
        let key = PublicKey::from_bytes(key);
        Some((id, EncryptedPeer { name: member.name.clone(), key, port }))
    };
    attached
        .filter(|id| *id != state.id() && state.peers().mesh_path(*id).is_none())
        .filter_map(other)
        .collect()
}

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

/// This host's end of the encrypted tunnels.
#[derive(Debug)]
pub(crate) struct WireGuard {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    /// The time of the last check for encryption support, and its error if it failed.
    pub(crate) support: tokio::sync::Mutex<Option<(Instant, Option<Unsupported>)>>,
    pub(crate) peers_changed: Notify,
    pub(crate) paths: Arc<MeshPaths>,
    /// Keeps an update of the peers from overtaking a newer one.
    pub(crate) updating: tokio::sync::Mutex<()>,
}

impl WireGuard {
    /// Keeps the data path's WireGuard peers current.
    pub(crate) async fn maintain(self: Arc<Self>) {
        loop {
            self.peers_changed.notified().await;
            if let Err(error) = self.update_peers().await {
                tracing::debug!(%error, "cannot set the WireGuard peers");
            }
        }
    }

    /// Passes this node's WireGuard key and its peers to the data path. If the cluster has a mesh
    /// node, the kernel has them on return.
    pub(crate) async fn update_peers(&self) -> Answer<()> {
        let _guard = self.updating.lock().await;
        let port = self.settings.wireguard_port;
        let read = self.core.with_core(move |core, _| {
            let (private, node) = (core.tunnel_keys()?.private.clone(), core.node()?);
            let peers = node.encrypted_peers();
            Some((
                Encryption { private, port, peers },
                Topology::of(node),
                core.local.settings.advertise.ip(),
            ))
        });
        let Some((encryption, topology, address)) = read.await? else {
            self.paths.set_topology(None);
            return Err(no_cluster());
        };
        let layout = topology.as_ref().map(|topology| topology.layout().clone());
        let applied = self.overlay.set_tunnels((address, encryption), layout).await;
        // The overlay task reports its failures. Only mesh gossip cannot wait for a repair.
        let applied = applied.or_else(|error| if topology.is_some() { Err(error) } else { Ok(()) });
        self.paths.set_topology(topology);
        applied
            .map_err(|error| AgentError::unavailable(format!("cannot set up WireGuard: {error}")))
    }

    /// Returns the state of the tunnels to peers. Empty while no encrypted network is in use.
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
        let keys = [(member, PublicKey::from_bytes(key))].into_iter().collect();
        (self.await_sessions(keys, timeout).await.is_empty(), Some(port))
    }

    /// Triggers handshakes with these peers, and returns at once those that have no session yet.
    pub(crate) async fn without_session(&self, mut peers: Vec<NodeId>) -> Answer<Vec<NodeId>> {
        let ends = self.core.read(ends::encrypted_ends).await?;
        let key = |id: &NodeId| Some((*id, PublicKey::from_bytes(ends.get(id)?.key)));
        let keys = peers.iter().filter_map(key).collect();
        let silent = self.await_sessions(keys, Duration::ZERO).await;
        peers.retain(|id| silent.contains_key(id) || !ends.contains_key(id));
        Ok(peers)
    }

    /// Triggers handshakes with these peers. Returns those that have no session after `timeout`.
    async fn await_sessions(
        &self,
        mut silent: SortedMap<NodeId, PublicKey>,
        timeout: Duration,
    ) -> SortedMap<NodeId, PublicKey> {
        let deadline = Instant::now() + timeout;
        while !silent.is_empty() {
            let tunnels = self.probe_tunnels(silent.values().copied().collect()).await;
            silent.retain(|id, _| !tunnels.get(id).is_some_and(has_session));
            if silent.is_empty() || Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        silent
    }

    /// Returns whether a new network is encrypted unless its request says otherwise.
    pub(crate) async fn encrypts_by_default(&self) -> Answer<bool> {
        Ok(self.core.snapshot().await?.cluster_encrypts() || self.settings.encrypted)
    }

    /// Tests whether this host can encrypt.
    pub(crate) async fn try_encryption(&self) -> Result<(), Unsupported> {
        // If Weft's WireGuard device exists, it occupies the configured port. In that case, test
        // with port 0, which selects any free port.
        let exists = namespace::is_pinned(self.pin());
        let port = if exists { 0 } else { self.settings.wireguard_port };
        let tried = async { wireguard::try_out(&Namespace::current()?, port).await };
        tried.await?;
        // The test starts no device of `wireguard-go`, so it misses some failures.
        let failure = if exists { self.overlay.wireguard_failure().await } else { None };
        failure.map_or(Ok(()), |text| Err(Unsupported { obstacle: Obstacle::Kernel, text }))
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

    /// Checks that this host supports encryption, and that it has a WireGuard session with every
    /// peer in the encrypted networks that it uses.
    pub(crate) async fn checks(
        &self,
        networks: &[NetworkResource],
        depth: DoctorDepth,
    ) -> Vec<Finding> {
        let tried = match depth {
            DoctorDepth::Full => self.try_encryption().await,
            DoctorDepth::Quick if networks.iter().any(rules::is_encrypted) => {
                self.support_error().await.map_or(Ok(()), Err)
            }
            DoctorDepth::Quick => {
                let paths = self.core.read(paths::checks).await;
                return [rules::ignored_encryption(networks), paths.unwrap_or_default()].concat();
            }
        };
        let is_unsupported = tried.is_err();
        let mut checks = vec![rules::host_support(tried, &kernel_release(), networks)];
        checks.extend(rules::ignored_encryption(networks));
        if is_unsupported {
            // The hint of a failed handshake would blame the firewall.
            return checks;
        }
        let read = |state: &State| (peers_in_encrypted_networks(state), paths::checks(state));
        let (peers, paths) = self.core.read(read).await.unwrap_or_default();
        checks.extend(paths);
        let keys = peers.iter().map(|(id, peer)| (*id, peer.key)).collect();
        let silent = self.await_sessions(keys, HANDSHAKE_TIMEOUT).await;
        checks.extend(silent.keys().map(|id| rules::no_keys(&peers[id].name, peers[id].port)));
        checks
    }

    /// Publishes this host's tunnel ports and WireGuard public key to the cluster.
    pub(crate) async fn publish_tunnel_end(&self) {
        // This fails only while the agent stops.
        drop(self.core.with_core(quorum::publish).await);
    }

    /// Schedules an update of the data path's WireGuard peers.
    pub(crate) fn wake(&self) {
        self.peers_changed.notify_one();
    }
}
