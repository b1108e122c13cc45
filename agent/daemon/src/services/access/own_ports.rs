//! The ports of Weft itself. No service may publish them, even while Weft has not bound them.

use std::net::SocketAddr;

use weft_api::access::PortMapping;
use weft_api::control::AgentError;
use weft_node::{State, tunnel_ends};

use crate::control::Answer;
use crate::runtime::settings::Settings;

/// This node's ports.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnPorts {
    gossip: u16,
    vxlan: u16,
    /// `None` until [`Self::in_cluster`].
    wireguard: Option<u16>,
    pub(crate) metrics: Option<SocketAddr>,
}

impl OwnPorts {
    pub(crate) const fn new(settings: &Settings) -> Self {
        let (vxlan, wireguard) = (settings.vxlan_port, None);
        Self { gossip: settings.advertise.port(), vxlan, wireguard, metrics: None }
    }

    /// Adds the WireGuard port, which depends on the cluster.
    pub(crate) fn in_cluster(self, state: &State) -> Self {
        Self { wireguard: tunnel_ends::own_port(state), ..self }
    }

    /// Fails if Weft needs the host port of a mapping.
    pub(crate) fn check(self, mapping: &PortMapping) -> Answer<()> {
        let PortMapping { port, is_udp, .. } = *mapping;
        let is_metrics = self.metrics.is_some_and(|at| {
            let mut own = *mapping;
            (own.address, own.port) = (Some(at.ip()).filter(|ip| !ip.is_unspecified()), at.port());
            mapping.overlaps(&own)
        });
        let (purpose, setting) = match is_udp {
            _ if port == self.gossip => ("gossip", "port"),
            true if port == self.vxlan => ("VXLAN", "vxlan_port"),
            true if Some(port) == self.wireguard => ("WireGuard", "wireguard_port"),
            false if is_metrics => ("metrics", "metrics"),
            true | false => return Ok(()),
        };
        let hint = format!("use another port, or change `{setting}` in the agent's configuration");
        Err(AgentError::conflict(format!("port {port} is Weft's {purpose} port")).with_hint(hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metrics_port_is_reserved_only_on_its_address() {
        let metrics = "127.0.0.1:9464".parse().ok();
        let own = OwnPorts { gossip: 7950, vxlan: 4789, wireguard: Some(7951), metrics };
        let all = ["9464:80", "127.0.0.1:9464:80", "192.0.2.1:9464:80", "9464:80/udp"];
        let is_free = all.map(|mapping| own.check(&mapping.parse().unwrap()).is_ok());
        assert_eq!(is_free, [false, false, true, true]);
    }
}
