//! Keeps the tunnels' exemption from conntrack up to date.
//!
//! A tunnel that the host's firewall needs tracked stays tracked until its device or its peers
//! change. Otherwise each reload of the firewall could exempt the tunnel for a moment.

use crate::connections::Connections;
use crate::firewall::untracked::{Tunnels, WireguardFlows};

#[derive(Debug, Default)]
pub(super) struct Untracked {
    exempt: Tunnels,
    /// The last flows that were offered for an exemption.
    offered: Option<WireguardFlows>,
    /// False until the first change. The previous agent's exemption stays until then.
    owns_table: bool,
}

impl Untracked {
    pub(super) async fn set_vxlan_port(&mut self, sockets: &mut Connections, port: Option<u16>) {
        self.exempt.vxlan_port = port;
        self.apply(sockets).await;
    }

    pub(super) async fn set_wireguard(
        &mut self,
        sockets: &mut Connections,
        flows: Option<WireguardFlows>,
    ) {
        if self.offered != flows {
            self.offered.clone_from(&flows);
            self.exempt.wireguard = flows;
            self.apply(sockets).await;
        }
    }

    /// Makes the next update end the exemption of VXLAN.
    pub(super) const fn forget_vxlan_port(&mut self) {
        self.exempt.vxlan_port = None;
    }

    /// Repairs the exemption, and removes the parts that the host's firewall no longer permits,
    /// also if a saved ruleset has brought them back.
    pub(super) async fn verify(&mut self, sockets: &mut Connections) {
        if self.owns_table {
            self.apply(sockets).await;
        }
    }

    /// Only logs a failure, which the next scan retries.
    async fn apply(&mut self, sockets: &mut Connections) {
        self.owns_table = true;
        let applied = async {
            let host = sockets.host.try_clone()?;
            sockets.outside().await?.1.ensure_notrack(&host, &mut self.exempt).await
        };
        if let Err(error) = applied.await {
            tracing::warn!(%error, "cannot update the tunnels' conntrack exemption");
        }
    }
}
