//! Encrypted networks: decides whether a network is encrypted, and maintains the WireGuard peers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use weft_agent_client::network_options;
use weft_agent_diagnostics::doctor::encryption as judge;
use weft_agent_diagnostics::peer_messages::DoctorDepth;
use weft_agent_diagnostics::tunnels::ends::{self, EncryptedEnd};
use weft_api::control::{
    Check, ControlError, EncryptedTunnel, MemberState, NetworkCreate, NetworkResource,
};
use weft_api::{Definition, NodeId};
use weft_node::Node;
use weft_overlay::netlink::{Namespace, namespace, wireguard};
use weft_overlay::wireguard::{Encryption, KEYS_MAX, NAMESPACE as PLACE, PublicKey};

use super::Controller;
use crate::control::Answer;

/// How long `weft doctor` waits for WireGuard handshakes. The kernel retries an unanswered
/// handshake after five seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the result of the check for encryption support is cached.
const SUPPORT_CACHE_TTL: Duration = Duration::from_secs(30);
/// Interval between probes of the tunnels in use.
const PROBE_INTERVAL: Duration = Duration::from_secs(20);
/// Polling interval while waiting for a handshake.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A peer that is attached to an encrypted network.
struct EncryptedPeer {
    name: String,
    key: PublicKey,
    port: u16,
}

/// Returns the live peers that share an encrypted network with a local endpoint.
fn peers_in_encrypted_networks(node: &Node) -> BTreeMap<NodeId, EncryptedPeer> {
    let ends = ends::encrypted_ends(node);
    let used = node.db().definitions().filter(|network| {
        network.is_encrypted() && node.endpoints().of(network.id).any(|e| e.sandbox.is_some())
    });
    let attached = used.flat_map(|network| node.db().attached(network.id));
    let other = |id: NodeId| {
        let member = node.db().member(id).filter(|member| member.state == MemberState::Alive)?;
        let EncryptedEnd { key, port, .. } = *ends.get(&id)?;
        Some((
            id,
            EncryptedPeer { name: member.name.clone(), key: PublicKey::from_bytes(key), port },
        ))
    };
    attached.filter(|id| *id != node.id()).filter_map(other).collect()
}

/// Returns whether the tunnel's session keys are still valid.
fn has_session(tunnel: &EncryptedTunnel) -> bool {
    let at = tunnel.last_handshake_s;
    at.is_some_and(|at| UNIX_EPOCH + KEYS_MAX + Duration::from_secs(at) > SystemTime::now())
}

/// The release of the running kernel.
pub(super) fn release() -> String {
    let system = nix::sys::utsname::uname();
    system.map_or_else(|_| String::new(), |system| system.release().to_string_lossy().into_owned())
}

impl Controller {
    /// Decides whether the requested network is encrypted. If the request does not specify it, an
    /// existing network keeps its setting and a new one gets this host's default.
    pub(super) async fn settle_encryption(
        &self,
        mut request: NetworkCreate,
    ) -> Answer<NetworkCreate> {
        let requested = network_options::settle_encryption(&mut request)?;
        let existing = self.definition_named(&request.name).await?;
        if let (Some(requested), Some(existing)) = (requested, &existing)
            && Definition::is_built_in(&existing.driver)
            && requested != existing.is_encrypted()
        {
            let is = if requested { "unencrypted" } else { "encrypted" };
            let error = format!(
                "network `{}` already exists and is {is}, which cannot be changed",
                existing.name
            );
            return Err(ControlError::conflict(error)
                .with_hint("choose another name, or remove that network first"));
        }
        match requested {
            Some(true) => {}
            // Remove the option that disables encryption from the request. Keep the option only if
            // the existing network has it too, so that the settings still match: older releases
            // stored the option in the network's definition.
            Some(false) => request.options.retain(|key, value| {
                let is_kept = existing.as_ref().is_some_and(|n| n.options.contains_key(key));
                is_kept
                    || network_options::encryption(key, value)
                        == network_options::EncryptionRequest::Unsaid
            }),
            None if request.driver == Definition::OVERLAY
                && existing.map_or(self.settings.encrypted, |n| n.is_encrypted()) =>
            {
                Definition::ENCRYPTED_OVERLAY.clone_into(&mut request.driver);
            }
            None => {}
        }
        Ok(request)
    }

    /// Keeps the data path's WireGuard peers and their sessions current, until `stop`.
    pub(crate) async fn follow_tunnel_ends(&self, stop: CancellationToken) {
        let mut probes = tokio::time::interval(PROBE_INTERVAL);
        probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = probes.tick() => self.probe_encrypted_peers().await,
                () = self.tunnel_ends.notified() => {
                    if let Err(error) = self.renew_encryption().await {
                        tracing::debug!(%error, "not in a cluster; no WireGuard peers to set");
                    }
                }
            }
        }
    }

    /// Triggers a WireGuard handshake with each peer that shares an encrypted network with this
    /// node.
    ///
    /// WireGuard ignores handshakes from a peer whose wall clock went back. Such a peer only gets a
    /// session if this host initiates one, even when this host's containers have nothing to send.
    async fn probe_encrypted_peers(&self) {
        let peers =
            self.node(|node, _| peers_in_encrypted_networks(node)).await.unwrap_or_default();
        if !peers.is_empty() {
            self.probe_tunnels(peers.values().map(|peer| peer.key).collect()).await;
        }
    }

    /// Returns the id and name of each peer that shares an encrypted network with this node. A peer
    /// without a WireGuard session also gets a check that reports this. Sends no packet.
    pub(crate) async fn session_checks(&self) -> Vec<(NodeId, String, Option<Check>)> {
        let peers =
            self.node(|node, _| peers_in_encrypted_networks(node)).await.unwrap_or_default();
        let tunnels =
            if peers.is_empty() { BTreeMap::new() } else { self.encrypted_tunnels().await };
        let check = |(id, EncryptedPeer { name, port, .. })| {
            let has_session = tunnels.get(&id).is_some_and(has_session);
            let check = (!has_session).then(|| judge::no_keys(&name, port));
            (id, name, check)
        };
        peers.into_iter().map(check).collect()
    }

    /// Passes this node's WireGuard key and its peers to the data path.
    pub(crate) async fn renew_encryption(&self) -> Answer<()> {
        let port = self.settings.wireguard_port;
        let encryption = self.core(move |core, _| {
            let private = core.tunnel_keys()?.private.clone();
            let peers = ends::encrypted_peers(core.node()?);
            Some(Encryption { private, port, peers })
        });
        let encryption = encryption.await?.ok_or_else(super::no_cluster)?;
        self.overlay.set_encryption(encryption).await;
        Ok(())
    }

    /// Returns the state of the tunnels to peers. Empty while no encrypted network is in use.
    pub(crate) async fn encrypted_tunnels(&self) -> BTreeMap<NodeId, EncryptedTunnel> {
        self.probe_tunnels(BTreeSet::new()).await
    }

    /// Triggers a handshake with the peers that have these keys, and returns the state of all
    /// tunnels.
    async fn probe_tunnels(
        &self,
        probed: BTreeSet<PublicKey>,
    ) -> BTreeMap<NodeId, EncryptedTunnel> {
        let peers = match self.overlay.encrypted_peers(probed).await {
            Ok(peers) if !peers.is_empty() => peers,
            Ok(_) => return BTreeMap::new(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the encrypted tunnels");
                return BTreeMap::new();
            }
        };
        let ends = self.node(|node, _| ends::encrypted_ends(node)).await.unwrap_or_default();
        let tunnel = |(id, end): (NodeId, EncryptedEnd)| {
            let peer = peers.get(&PublicKey::from_bytes(end.key))?;
            let since = peer.last_handshake.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            Some((
                id,
                EncryptedTunnel {
                    endpoint: peer.endpoint,
                    last_handshake_s: since.map(|since| since.as_secs()),
                    received_bytes: peer.received_bytes,
                    sent_bytes: peer.sent_bytes,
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
        let end = self.node(move |node, _| ends::encrypted_ends(node).get(&member).copied()).await;
        let Ok(Some(EncryptedEnd { key, port, .. })) = end else { return (false, None) };
        let deadline = Instant::now() + timeout;
        loop {
            let tunnels = self.probe_tunnels(BTreeSet::from([PublicKey::from_bytes(key)])).await;
            if tunnels.get(&member).is_some_and(has_session) {
                return (true, Some(port));
            }
            if Instant::now() >= deadline {
                return (false, Some(port));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_encryption(&self) -> Result<(), String> {
        // If Weft's WireGuard device exists, it occupies the configured port. In that case, test
        // with port 0, which selects any free port.
        let stands = namespace::is_pinned(self.settings.run_dir.join("netns").join(PLACE));
        let port = if stands { 0 } else { self.settings.wireguard_port };
        let tried = async { wireguard::try_out(&Namespace::current()?, port).await };
        tried.await.map_err(|error| error.to_string())
    }

    /// Returns the reason why this host cannot encrypt, if any. The result is cached.
    pub(super) async fn encryption_error(&self) -> Option<String> {
        let mut cached = self.encryption_error.lock().await;
        match &*cached {
            Some((at, lack)) if at.elapsed() < SUPPORT_CACHE_TTL => lack.clone(),
            Some(_) | None => {
                let lack = self.try_encryption().await.err();
                *cached = Some((Instant::now(), lack.clone()));
                lack
            }
        }
    }

    /// Checks that this host supports encryption, and that it has a WireGuard session with every
    /// peer in the encrypted networks that it uses.
    pub(crate) async fn encryption_checks(
        &self,
        networks: &[NetworkResource],
        depth: DoctorDepth,
    ) -> Vec<Check> {
        let tried = match depth {
            DoctorDepth::Full => self.try_encryption().await,
            DoctorDepth::Quick if networks.iter().any(judge::is_encrypted) => {
                self.encryption_error().await.map_or(Ok(()), Err)
            }
            DoctorDepth::Quick => return judge::misled(networks),
        };
        let mut checks = vec![judge::ability(tried, &release(), networks)];
        checks.extend(judge::misled(networks));
        let Ok(others) = self.node(|node, _| peers_in_encrypted_networks(node)).await else {
            return checks;
        };
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let mut silent = others;
        while !silent.is_empty() {
            let keys = silent.values().map(|other| other.key).collect();
            let tunnels = self.probe_tunnels(keys).await;
            silent.retain(|id, _| !tunnels.get(id).is_some_and(has_session));
            if Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        checks.extend(silent.into_values().map(|other| judge::no_keys(&other.name, other.port)));
        checks
    }

    /// Publishes this host's tunnel ports and WireGuard public key to the cluster.
    pub(super) async fn publish_tunnel_end(&self) {
        let (port, encrypted) = (self.settings.vxlan_port, self.settings.wireguard_port);
        let published = self.core(move |core, now| {
            let key = *core.tunnel_keys()?.public.as_bytes();
            Some(ends::publish(core.node_mut()?, port, (key, encrypted), now))
        });
        if let Ok(Some(Err(error))) = published.await {
            tracing::warn!(%error, "cannot publish this host's tunnel endpoint");
        }
    }
}
