//! Selects this node's WireGuard port (ADR 105). The node's tunnel record stores it.

mod vpn;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use weft_agent_client::config::{Config, Layer, WIREGUARD_PORT, defaults};
use weft_node::{State, tunnel_ends};

use super::{Core, CoreHandle, mesh, quorum};

/// An operator sets a lower port to pass one site's firewall. Other hosts' servers may need it.
const FOLLOWED_MIN: u16 = 1024;
/// The start of Linux's default range of ephemeral ports.
const EPHEMERAL_MIN: u16 = 32_768;

/// This node's port, and why it has that one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WireguardPort {
    pub(crate) number: u16,
    origin: Origin,
    /// The ports of gossip and VXLAN.
    others: [u16; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The setting `wireguard_port`.
    Configured,
    /// An earlier agent has run containers on the port.
    Used,
    /// An earlier agent has only published the port.
    Published,
    /// A new node's port, until it has its inviter's record.
    Provisional,
    /// This agent has selected the port.
    Selected,
}

impl Default for WireguardPort {
    fn default() -> Self {
        Self { number: WIREGUARD_PORT, origin: Origin::Selected, others: [0; 2] }
    }
}

impl WireguardPort {
    /// Returns the ephemeral port that the agent's own sockets must leave free: this one, or the
    /// one that an inviter is most likely to have.
    pub(crate) const fn reserved(self) -> u16 {
        if self.number >= EPHEMERAL_MIN { self.number } else { vpn::PORT }
    }

    pub(crate) fn is_provisional(self) -> bool {
        self.origin == Origin::Provisional
    }

    fn with(self, number: Option<u16>, origin: Origin) -> Self {
        if self.origin == Origin::Configured {
            return self;
        }
        let mut numbers = number.into_iter().chain(WIREGUARD_PORT..u16::MAX);
        let number = numbers.find(|it| !self.others.contains(it)).unwrap_or(WIREGUARD_PORT);
        Self { number, origin, ..self }
    }

    /// Whether this is the port of most VPNs, and the node has never had a device on it.
    fn may_be_the_vpns(self, state: &State) -> bool {
        self.number == vpn::PORT
            && matches!(self.origin, Origin::Published | Origin::Selected)
            && !tunnel_ends::has_announced_device(state, state.id())
    }
}

/// Applies the setting, or else continues with the port in the node's tunnel record.
pub(crate) fn configure(core: &mut Core, config: &Config) {
    let port = WireguardPort { others: [config.port, config.vxlan_port], ..Default::default() };
    core.local.wireguard_port = match (config.wireguard_port, core.state()) {
        (Some(number), _) => WireguardPort { number, origin: Origin::Configured, ..port },
        (None, None) => port.with(None, Origin::Selected),
        (None, Some(state)) => {
            let mut networks =
                state.endpoints().all().filter_map(|it| state.definition(it.network));
            let is_used = networks.any(|network| network.is_encrypted());
            let origin = if is_used { Origin::Used } else { Origin::Published };
            port.with(tunnel_ends::published_port(state, state.id()), origin)
        }
    };
}

/// Selects the port of a new node: that of its inviter, so that the firewalls' rules fit it, or
/// else the default.
pub(crate) fn start_with(core: &mut Core, inviters_port: Option<u16>) {
    let followed = inviters_port.filter(|port| *port >= FOLLOWED_MIN && !vpn::needs(*port));
    core.local.wireguard_port = core.local.wireguard_port.with(followed, Origin::Selected);
    mesh::declare(core);
}

/// Leaves the port of a new direct node to [`follow_inviter`].
pub(super) fn await_inviter(core: &mut Core) {
    core.local.wireguard_port = core.local.wireguard_port.with(None, Origin::Provisional);
    mesh::declare(core);
}

/// Once a new node has the members' records, gives it the port of the first member among its join
/// addresses, or of any peer if NAT hides the inviter.
pub(crate) fn follow_inviter(core: &mut Core, now: Instant) {
    let is_due = |state: &&State| core.local.wireguard_port.is_provisional() && state.is_ready();
    let Some(state) = core.state().filter(is_due) else { return };
    let at = |seed: &SocketAddr| tunnel_ends::direct_peers(state).find(|it| it.addr == *seed);
    let peers = core.join_seeds.iter().filter_map(at).chain(tunnel_ends::direct_peers(state));
    let port = peers.into_iter().find_map(|peer| tunnel_ends::published_port(state, peer.id));
    start_with(core, port);
    quorum::publish(core, now);
}

/// Moves a node that has never used its port to the default one, if the host's VPN needs it.
/// `has_device` tests whether Weft's own device has the port.
pub(crate) fn yield_to_vpn(core: &mut Core, has_device: impl Fn() -> bool, now: Instant) {
    let port = core.local.wireguard_port;
    let Some(state) = core.state().filter(|state| port.may_be_the_vpns(state)) else { return };
    // A device's namespace exists before the device takes the port, so this order has no race.
    if !vpn::needs(port.number) || has_device() {
        return;
    }
    let (is_ready, moved) = (state.is_ready(), port.with(None, Origin::Selected));
    tracing::info!(port = moved.number, "WireGuard leaves UDP port {} to a VPN", port.number);
    core.local.wireguard_port = moved;
    mesh::declare(core);
    // A node that is still synchronising publishes its record afterwards.
    if is_ready {
        quorum::publish(core, now);
    }
}

/// Returns whether the host's VPN may be about to start on this node's port. That includes a VPN in
/// a container, whose configuration is out of sight.
pub(crate) fn awaits_vpn(port: WireguardPort, state: &State) -> bool {
    port.origin == Origin::Published && port.may_be_the_vpns(state) && vpn::may_yet_start()
}

/// Makes the port a setting if the host's VPN needs 51820. Release 0.6.0 reads only the setting, so
/// a rollback would otherwise take the VPN's port, or remove the containers' interfaces.
pub(crate) async fn store_for_rollback(core: &CoreHandle, config: Option<&Path>) {
    let (Some(config), Ok(snapshot)) = (config, core.snapshot().await) else { return };
    let WireguardPort { number, origin, .. } = snapshot.local.wireguard_port;
    let is_chosen = !matches!(origin, Origin::Configured | Origin::Provisional);
    if is_chosen && number != vpn::PORT && snapshot.uses_wireguard() && vpn::needs(vpn::PORT) {
        let setting = Layer { wireguard_port: Some(number), ..Layer::default() };
        if let Err(error) = defaults::update(config, setting) {
            tracing::warn!(%error, "set `wireguard_port = {number}` before a rollback");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_differs_from_those_of_gossip_and_vxlan() {
        let port = WireguardPort { others: [7951, 7952], ..WireguardPort::default() };
        assert_eq!(port.with(None, Origin::Selected).number, 7953);
        assert_eq!(port.with(Some(7952), Origin::Selected).number, 7953);
    }
}
