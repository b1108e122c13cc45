//! Encrypted networks: which ones are, and who is at the other ends of their tunnels.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use weft_agent_client::network_options;
use weft_agent_diagnostics::doctor::encryption as judge;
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

/// How long a doctor waits until keys are agreed on. One that is not answered is tried again after
/// five seconds by the kernel.
const AGREEING_MAX: Duration = Duration::from_secs(2);
/// How long it counts what came of trying whether this host can encrypt.
const TRIED_FOR: Duration = Duration::from_secs(30);
/// Between two probes of the tunnels in use.
const PROBE_INTERVAL: Duration = Duration::from_secs(20);
/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Another member that takes part in an encrypted network.
struct Other {
    name: String,
    key: PublicKey,
    port: u16,
}

/// Finds who is to be reached by encrypted tunnels from here.
fn others_in_encrypted(node: &Node) -> BTreeMap<NodeId, Other> {
    let ends = ends::encrypted_ends(node);
    let used = node.db().definitions().filter(|network| {
        network.is_encrypted() && node.endpoints().of(network.id).any(|e| e.sandbox.is_some())
    });
    let attached = used.flat_map(|network| node.db().attached(network.id));
    let other = |id: NodeId| {
        let member = node.db().member(id).filter(|member| member.state == MemberState::Alive)?;
        let EncryptedEnd { key, port, .. } = *ends.get(&id)?;
        Some((id, Other { name: member.name.clone(), key: PublicKey::from_bytes(key), port }))
    };
    attached.filter(|id| *id != node.id()).filter_map(other).collect()
}

/// Tells whether the keys of a tunnel are still good.
fn is_agreed(tunnel: &EncryptedTunnel) -> bool {
    let at = tunnel.last_handshake_s;
    at.is_some_and(|at| UNIX_EPOCH + KEYS_MAX + Duration::from_secs(at) > SystemTime::now())
}

/// The release of the running kernel.
pub(super) fn release() -> String {
    let system = nix::sys::utsname::uname();
    system.map_or_else(|_| String::new(), |system| system.release().to_string_lossy().into_owned())
}

impl Controller {
    /// Settles whether a network that is asked for is encrypted. Who says nothing takes part in the
    /// one of that name as it is, and has a new one as this host is configured.
    pub(super) async fn settle_encryption(
        &self,
        mut request: NetworkCreate,
    ) -> Answer<NetworkCreate> {
        let said = network_options::settle_encryption(&mut request)?;
        let existing = self.definition_named(&request.name).await?;
        if let (Some(said), Some(existing)) = (said, &existing)
            && Definition::is_built_in(&existing.driver)
            && said != existing.is_encrypted()
        {
            let is = if said { "plain" } else { "encrypted" };
            let error = format!("network `{}` exists already and is {is}, for ever", existing.name);
            return Err(ControlError::conflict(error)
                .with_hint("take another name, or remove that network first"));
        }
        match said {
            Some(true) => {}
            // Releases before this one kept the option with the network.
            Some(false) => request.options.retain(|key, value| {
                let is_kept = existing.as_ref().is_some_and(|n| n.options.contains_key(key));
                is_kept || network_options::encryption(key, value) == network_options::Wish::Unsaid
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
                        tracing::debug!(%error, "in no cluster there is nobody to encrypt for");
                    }
                }
            }
        }
    }

    /// WireGuard ignores handshakes from a peer whose wall clock went back. Such a peer only gets a
    /// session if this host initiates one, even when its containers have nothing to send.
    async fn probe_encrypted_peers(&self) {
        let peers = self.node(|node, _| others_in_encrypted(node)).await.unwrap_or_default();
        if !peers.is_empty() {
            self.greet_tunnels(peers.values().map(|peer| peer.key).collect()).await;
        }
    }

    /// Tells the data path this node's keys, and the members that have some.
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

    /// Reads the encrypted tunnels to other members; none while no encrypted network is in use.
    pub(crate) async fn encrypted_tunnels(&self) -> BTreeMap<NodeId, EncryptedTunnel> {
        self.greet_tunnels(BTreeSet::new()).await
    }

    /// The same, and asks the members with these keys for new ones.
    async fn greet_tunnels(
        &self,
        greeted: BTreeSet<PublicKey>,
    ) -> BTreeMap<NodeId, EncryptedTunnel> {
        let peers = match self.overlay.encrypted_peers(greeted).await {
            Ok(peers) if !peers.is_empty() => peers,
            Ok(_) => return BTreeMap::new(),
            Err(error) => {
                tracing::warn!(%error, "encrypted tunnels were not read");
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

    /// Tells whether keys are agreed on with a member, and at which port it takes packets.
    pub(crate) async fn agrees_with(
        &self,
        member: NodeId,
        patience: Duration,
    ) -> (bool, Option<u16>) {
        let end = self.node(move |node, _| ends::encrypted_ends(node).get(&member).copied()).await;
        let Ok(Some(EncryptedEnd { key, port, .. })) = end else { return (false, None) };
        let deadline = Instant::now() + patience;
        loop {
            let tunnels = self.greet_tunnels(BTreeSet::from([PublicKey::from_bytes(key)])).await;
            if tunnels.get(&member).is_some_and(is_agreed) {
                return (true, Some(port));
            }
            if Instant::now() >= deadline {
                return (false, Some(port));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    async fn try_encryption(&self) -> Result<(), String> {
        // The port is ours while the device stands.
        let stands = namespace::is_pinned(self.settings.run_dir.join("netns").join(PLACE));
        let port = if stands { 0 } else { self.settings.wireguard_port };
        let tried = async { wireguard::try_out(&Namespace::current()?, port).await };
        tried.await.map_err(|error| error.to_string())
    }

    /// Tells why this host cannot encrypt, as it was found lately.
    pub(super) async fn lack_of_encryption(&self) -> Option<String> {
        let mut lately = self.lack_of_encryption.lock().await;
        match &*lately {
            Some((at, lack)) if at.elapsed() < TRIED_FOR => lack.clone(),
            Some(_) | None => {
                let lack = self.try_encryption().await.err();
                *lately = Some((Instant::now(), lack.clone()));
                lack
            }
        }
    }

    /// Looks whether this host can encrypt, and whether keys are agreed on with all members that
    /// take part in the encrypted networks which are in use here.
    pub(crate) async fn encryption_checks(&self, networks: &[NetworkResource]) -> Vec<Check> {
        let tried = self.try_encryption().await;
        let mut checks = vec![judge::ability(tried, &release(), networks)];
        checks.extend(judge::misled(networks));
        let Ok(others) = self.node(|node, _| others_in_encrypted(node)).await else {
            return checks;
        };
        let deadline = Instant::now() + AGREEING_MAX;
        let mut silent = others;
        while !silent.is_empty() {
            let keys = silent.values().map(|other| other.key).collect();
            let tunnels = self.greet_tunnels(keys).await;
            silent.retain(|id, _| !tunnels.get(id).is_some_and(is_agreed));
            if Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        checks.extend(silent.into_values().map(|other| judge::no_keys(&other.name, other.port)));
        checks
    }

    /// Tells the cluster how this host takes tunnels.
    pub(super) async fn publish_tunnel_end(&self) {
        let (port, encrypted) = (self.settings.vxlan_port, self.settings.wireguard_port);
        let published = self.core(move |core, now| {
            let key = *core.tunnel_keys()?.public.as_bytes();
            Some(ends::publish(core.node_mut()?, port, (key, encrypted), now))
        });
        if let Ok(Some(Err(error))) = published.await {
            tracing::warn!(%error, "the ends of tunnels were not told");
        }
    }
}
