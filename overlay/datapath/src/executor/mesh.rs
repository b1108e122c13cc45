//! Keeps the kernel state of the paths to peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weft_collections::SortedMap;
use weft_planner::mesh::{Change, Layout, Observation, RELAY_DEVICE};
use weft_planner::wireguard::{PublicKey, Wireguard};

use super::Executor;
use crate::connections::Connections;
use crate::firewall::{Firewall, relay};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::Namespace;
use crate::kernel::wireguard::{self, PeerState, Place, mesh};

#[derive(Debug, Default)]
pub(super) struct Mesh {
    /// Empty unless the cluster has a mesh node.
    layout: Layout,
    /// The peers whose epoch has changed since the device was last configured.
    resets: Vec<PublicKey>,
    /// The endpoints in the last observation of `wg0`. A replaced device starts with them, because
    /// peers behind NAT would keep using their old sessions for 15 s.
    endpoints: SortedMap<PublicKey, SocketAddr>,
    /// The planned device.
    pub(super) device: Option<Wireguard>,
    /// The namespace may have the relay's counters.
    is_counting: bool,
}

impl Mesh {
    /// Creates or updates `wg0`, and applies the layout.
    pub(super) async fn ensure(
        &mut self,
        host: &Namespace,
        place: &mut Place,
        device: &Wireguard,
        moved: &BTreeSet<PublicKey>,
    ) -> Result<(), NetlinkError> {
        let had_device = self.device.replace(device.clone()).is_some();
        let reset = mesh::reset_peers(place, &std::mem::take(&mut self.resets)).await;
        let mut layout = self.layout.clone();
        for (key, pair) in &mut layout.pairs {
            pair.endpoint = self.endpoints.get(key).copied().or(pair.endpoint);
        }
        // Path selection starts the first device's handshakes, in an order that peers agree on.
        if wireguard::ensure(host, place, device, (moved, &layout)).await? && had_device {
            wireguard::greet_direct_peers(place, device)?;
        }
        let ensured = mesh::ensure(place, device, &self.layout).await;
        self.count_forwarded(&place.namespace).await;
        ensured.and(reset)
    }

    /// Relaying works without the counters, so a failure is only logged.
    async fn count_forwarded(&mut self, namespace: &Namespace) {
        let senders: Vec<_> = self.layout.senders.values().copied().collect();
        if !std::mem::replace(&mut self.is_counting, !senders.is_empty()) && senders.is_empty() {
            return;
        }
        let counted = async { relay::count(&mut Firewall::open(namespace).await?, senders).await };
        if let Err(error) = counted.await {
            tracing::warn!(%error, "cannot count the relayed traffic");
        }
    }

    /// Repairs the layout. Call it while `wg0` is intact.
    pub(super) async fn verify(&self, connections: &mut Connections) {
        let Some(device) = self.device.as_ref().filter(|_| !self.layout.is_empty()) else { return };
        let repaired = async {
            let Some(place) = connections.wireguard().await? else { return Ok(()) };
            wireguard::ensure_path_addresses(place, &self.layout).await?;
            mesh::ensure(place, device, &self.layout).await
        };
        if let Err(error) = repaired.await {
            tracing::warn!(%error, "cannot repair the paths to mesh nodes");
            connections.reset_after(&error);
        }
    }
}

impl Executor {
    /// Sets the layout that the next WireGuard operation applies. Returns whether it has changed.
    pub fn set_mesh_layout(&mut self, layout: Layout) -> bool {
        let before = std::mem::replace(&mut self.mesh.layout, layout);
        for (key, pair) in &self.mesh.layout.pairs {
            if before.pairs.get(key).is_some_and(|before| before.epoch != pair.epoch) {
                self.mesh.resets.push(*key);
            }
        }
        let Mesh { layout, resets, endpoints, .. } = &mut self.mesh;
        endpoints.retain(|key, _| layout.pairs.contains_key(key) && !resets.contains(key));
        before != self.mesh.layout
    }

    /// Reads the state of the paths to the peers.
    ///
    /// # Errors
    /// When the kernel query fails.
    pub async fn observe_paths(&mut self) -> Result<Observation, NetlinkError> {
        let place = self.connections.wireguard().await?;
        let Some(place) = place.filter(|_| self.mesh.device.is_some()) else {
            return Ok(Observation::default());
        };
        let observed = mesh::observe(place).await;
        let observed = observed.inspect_err(|error| self.connections.reset_after(error))?;
        let pairs = self.mesh.layout.pairs.keys();
        let endpoints = pairs.filter_map(|key| Some((*key, observed.peers.get(key)?.endpoint?)));
        self.mesh.endpoints.extend(endpoints);
        Ok(observed)
    }

    /// Reads the state of the relay device's peers.
    ///
    /// # Errors
    /// When the kernel query fails.
    pub async fn relayed_peers(&mut self) -> Result<BTreeMap<PublicKey, PeerState>, NetlinkError> {
        match self.connections.wireguard().await?.filter(|_| !self.mesh.layout.is_empty()) {
            Some(place) => wireguard::peers_of(place, RELAY_DEVICE).await,
            None => Ok(BTreeMap::new()),
        }
    }

    /// Reads the bytes that this node has forwarded as a relay, by sender.
    ///
    /// # Errors
    /// When the kernel query fails.
    pub async fn forwarded_bytes(&mut self) -> Result<Vec<(PublicKey, u64)>, NetlinkError> {
        let place = self.connections.wireguard().await?.filter(|_| self.mesh.is_counting);
        let Some(place) = place else { return Ok(Vec::new()) };
        let counted = relay::read(&mut Firewall::open(&place.namespace).await?).await?;
        let senders = self.mesh.layout.senders.iter();
        Ok(senders.filter_map(|(key, ip)| Some((*key, *counted.get(&IpAddr::V4(*ip))?))).collect())
    }

    /// Changes the endpoints and routes of peers.
    ///
    /// # Errors
    /// When the kernel refuses a change.
    pub async fn change_paths(
        &mut self,
        changes: &[(PublicKey, Change)],
    ) -> Result<(), NetlinkError> {
        let place = self.connections.wireguard().await?;
        let Some((place, device)) = place.zip(self.mesh.device.as_ref()) else { return Ok(()) };
        let changed = mesh::change(place, device, changes).await;
        changed.inspect_err(|error| self.connections.reset_after(error))
    }
}
