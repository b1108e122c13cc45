//! Finds the WireGuard peers to which the host's routes would send from another address, and offers
//! the flows of the other peers for an exemption from conntrack.

use std::net::IpAddr;

use weft_api::mesh::is_mesh_pair;
use weft_planner::wireguard::Wireguard;

use super::untracked::Untracked;
use crate::connections::Connections;
use crate::firewall::untracked::WireguardFlows;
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
    pub(super) async fn apply(
        &mut self,
        sockets: &mut Connections,
        own: IpAddr,
        untracked: &mut Untracked,
    ) {
        if std::mem::replace(&mut self.is_applied, true) {
            return;
        }
        let mut direct = Vec::new();
        let applied = async {
            let (host, firewall) = sockets.outside().await?;
            let mut diverted = Vec::new();
            for peer in self.peers.iter().filter(|peer| peer.is_ipv4() == own.is_ipv4()) {
                let source = route::resolve(host, *peer, None).await?.and_then(|it| it.source);
                match source {
                    Some(source) if source == own => direct.push(*peer),
                    Some(_) => diverted.push(*peer),
                    None => {}
                }
            }
            wireguard::set_source(firewall, (own, self.port), &diverted).await
        };
        if let Err(error) = applied.await {
            tracing::warn!(%error, "cannot set the source address of WireGuard's packets");
        }
        untracked.set_wireguard(sockets, WireguardFlows::new((own, self.port), direct)).await;
    }
}
