//! Finds the WireGuard peers to which the host's routes would send from another address.

use std::net::IpAddr;

use weft_api::mesh::is_mesh_pair;
use weft_planner::wireguard::Wireguard;

use crate::connections::Connections;
use crate::firewall::wireguard;
use crate::kernel::route;

#[derive(Debug, Default)]
pub(super) struct WireguardSource {
    port: u16,
    peers: Vec<IpAddr>,
    /// Whether the rules are for these peers.
    is_applied: bool,
}

impl WireguardSource {
    pub(super) fn of(device: Option<&Wireguard>) -> Self {
        let Some(Wireguard { vtep, encryption, .. }) = device else { return Self::default() };
        let direct = encryption.peers.values().filter(|peer| !is_mesh_pair(*vtep, peer.vtep));
        let peers = direct.map(|peer| peer.endpoint.ip()).collect();
        Self { port: encryption.port, peers, is_applied: false }
    }

    /// `own` is the host's address on the underlay.
    pub(super) async fn apply(&mut self, sockets: &mut Connections, own: IpAddr) {
        if std::mem::replace(&mut self.is_applied, true) {
            return;
        }
        let applied = async {
            let (host, firewall) = sockets.outside().await?;
            let mut diverted = Vec::new();
            for peer in self.peers.iter().filter(|peer| peer.is_ipv4() == own.is_ipv4()) {
                let source = route::resolve(host, *peer, None).await?.and_then(|it| it.source);
                if source.is_some_and(|source| source != own) {
                    diverted.push(*peer);
                }
            }
            wireguard::set_source(firewall, (own, self.port), &diverted).await
        };
        if let Err(error) = applied.await {
            tracing::warn!(%error, "cannot set the source address of WireGuard's packets");
        }
    }
}
