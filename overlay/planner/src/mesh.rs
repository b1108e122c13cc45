//! The kernel state of the paths to peers in the WireGuard namespace (ADR 102).
//!
//! The [`Layout`] follows from the membership. Path selection reads an [`Observation`], and sets
//! endpoints and routes with [`Change`]s.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weft_collections::SortedMap;

use crate::mtu::{MINIMUM_V6, WIREGUARD_V4, WIREGUARD_V6};
use crate::wireguard::PublicKey;

/// The WireGuard device for relayed traffic. Its UDP socket is inside the namespace.
pub const RELAY_DEVICE: &str = "wg1";
/// The UDP port of that device.
pub const RELAY_PORT: u16 = 51820;
/// The interval between keepalives, in seconds. NATs drop idle mappings after 20 s or more.
pub const KEEPALIVE_S: u16 = 10;
/// The network and prefix length of all path addresses.
pub const PATH_ADDRESSES: (Ipv4Addr, u8) = (Ipv4Addr::new(248, 0, 0, 0), 6);
/// The MTU inside WireGuard until a path is measured. It fits a link with IPv6's minimum.
pub const UNMEASURED_MTU: u32 = MINIMUM_V6 - WIREGUARD_V6;
/// Larger packets would cross the internet only as fragments.
const OUTER_MTU_MAX: u32 = 1500;
/// WireGuard pads packets to a multiple of this, but not beyond its device's MTU.
const PADDING: u32 = 16;

/// Whether an address is in [`PATH_ADDRESSES`].
pub fn is_path_address(address: IpAddr) -> bool {
    let (network, prefix) = PATH_ADDRESSES;
    matches!(address, IpAddr::V4(it) if (it.to_bits() ^ network.to_bits()) >> (32 - prefix) == 0)
}

/// Returns the largest MTU of a path through `wg0`, whose MTU allows for the headers of the family
/// of `vtep`.
pub fn path_mtu_max(vtep: IpAddr, device_mtu: u32, endpoint: Option<SocketAddr>) -> u32 {
    let overhead = |ip: IpAddr| if ip.is_ipv4() { WIREGUARD_V4 } else { WIREGUARD_V6 };
    let outer = OUTER_MTU_MAX.min(device_mtu + overhead(vtep));
    let room = outer.saturating_sub(overhead(endpoint.map_or(vtep, |it| it.ip())));
    fit(device_mtu, room)
}

/// Lowers an MTU so that its packets fit into `room` bytes after WireGuard has padded them.
pub const fn fit(mtu: u32, room: u32) -> u32 {
    if room >= mtu { mtu } else { room / PADDING * PADDING }
}

/// Returns the MTU of the relay device.
pub fn relay_device_mtu(device_mtu: u32) -> u32 {
    device_mtu.saturating_sub(WIREGUARD_V4).max(MINIMUM_V6)
}

/// The addresses, peers and routes that exist while the cluster has a mesh node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    /// The peers that form a mesh pair with this node.
    pub pairs: SortedMap<PublicKey, Pair>,
    /// The path addresses that belong to a peer of `wg0`, in addition to its tunnel address.
    pub allowed: SortedMap<PublicKey, Vec<Ipv4Addr>>,
    /// This node's path address for each path address of a peer.
    pub sources: SortedMap<Ipv4Addr, Ipv4Addr>,
    /// This node forwards packets between its peers.
    pub is_relay: bool,
    /// On a relay, the path address from which each peer sends the packets to forward.
    pub senders: SortedMap<PublicKey, Ipv4Addr>,
}

impl Layout {
    /// Whether the layout adds nothing to the namespace.
    pub const fn is_empty(&self) -> bool {
        self.pairs.is_empty() && !self.is_relay
    }
}

/// The peer of a mesh pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pair {
    /// The endpoint with which the WireGuard peer is created.
    pub endpoint: Option<SocketAddr>,
    /// When this changes, the WireGuard peer is re-created, which clears its handshake timestamp.
    pub epoch: u64,
    /// The peer is also a peer of the relay device.
    pub has_relays: bool,
}

/// The device of a peer's route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Device {
    /// `wg0`.
    Direct,
    /// [`RELAY_DEVICE`].
    Relayed,
}

impl Device {
    /// Returns the largest packet that fits a path which carries `path_mtu` bytes inside `wg0`.
    pub const fn room(self, path_mtu: u32) -> u32 {
        match self {
            Self::Direct => path_mtu,
            Self::Relayed => path_mtu.saturating_sub(WIREGUARD_V4) / PADDING * PADDING,
        }
    }
}

/// The route to a peer's tunnel address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerRoute {
    /// The output device.
    pub device: Device,
    /// In bytes.
    pub mtu: u32,
}

impl PeerRoute {
    /// Returns the route to `peer` over a path that carries `path_mtu` bytes inside `wg0`.
    pub fn new(peer: IpAddr, device: Device, path_mtu: u32) -> Self {
        let mtu = device.room(path_mtu);
        Self { device, mtu: if peer.is_ipv4() { mtu } else { mtu.max(MINIMUM_V6) } }
    }
}

/// The state of the devices and routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observation {
    /// The MTU of `wg0`, in bytes.
    pub mtu: u32,
    /// The peers of `wg0`.
    pub peers: SortedMap<PublicKey, ObservedPair>,
}

/// The state of one peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ObservedPair {
    /// The peer's endpoint on `wg0`, which WireGuard updates when the peer roams.
    pub endpoint: Option<SocketAddr>,
    /// `wg0` has completed a handshake with the peer, however long ago.
    pub has_handshake: bool,
    /// `wg0` sends keepalives to the peer.
    pub has_keepalive: bool,
    /// The relay device exists, and has the peer.
    pub can_be_relayed: bool,
    /// The path address that is the peer's endpoint on the relay device.
    pub relay: Option<Ipv4Addr>,
    /// The route to the peer's tunnel address.
    pub route: Option<PeerRoute>,
    /// The bytes that `wg0` has received from the peer.
    pub direct_received_bytes: u64,
    /// The bytes that both devices have sent to the peer.
    pub sent_bytes: u64,
}

impl ObservedPair {
    /// Anticipates the result of a change.
    pub const fn apply(&mut self, change: Change) {
        match change {
            Change::Endpoint { to, .. } => self.endpoint = Some(to),
            Change::Keepalive(is_on) => self.has_keepalive = is_on,
            Change::Relay(address) => self.relay = Some(address),
            Change::Route(route) => self.route = Some(route),
            Change::RemoveRoute => self.route = None,
            Change::RepeatHandshake => {}
        }
    }
}

/// A change of one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Sets the endpoint on `wg0`, unless the peer has roamed away from `observed`.
    Endpoint {
        /// The endpoint in the last [`Observation`].
        observed: Option<SocketAddr>,
        /// The new endpoint.
        to: SocketAddr,
    },
    /// Starts or stops the keepalives on `wg0`.
    Keepalive(bool),
    /// Sets the endpoint on the relay device to this path address.
    Relay(Ipv4Addr),
    /// Replaces the route.
    Route(PeerRoute),
    /// Removes the route, so that the default route and the device's MTU apply.
    RemoveRoute,
    /// Re-creates the peer unless it has completed a handshake. WireGuard would otherwise repeat
    /// a failed handshake only after five seconds.
    RepeatHandshake,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Endpoint { to, .. } => write!(f, "endpoint {to}"),
            Self::Keepalive(true) => f.write_str("keepalives on"),
            Self::Keepalive(false) => f.write_str("keepalives off"),
            Self::RemoveRoute => f.write_str("default route"),
            Self::RepeatHandshake => f.write_str("repeated handshake"),
            Self::Relay(address) => write!(f, "relayed endpoint {address}"),
            Self::Route(PeerRoute { device: Device::Direct, mtu }) => {
                write!(f, "direct route with MTU {mtu}")
            }
            Self::Route(PeerRoute { device: Device::Relayed, mtu }) => {
                write!(f, "relayed route with MTU {mtu}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paths_largest_packet_fits_the_uplink_and_the_internet_after_padding() {
        let (v4, v6) = ("192.0.2.1:1".parse().unwrap(), "[2001:db8::1]:1".parse().unwrap());
        let max = |vtep: SocketAddr, mtu, endpoint| path_mtu_max(vtep.ip(), mtu, Some(endpoint));
        assert_eq!([max(v4, 1440, v4), max(v4, 1432, v4), max(v4, 8941, v4)], [1440, 1432, 1440]);
        assert_eq!([max(v4, 1440, v6), max(v6, 1420, v6), max(v6, 1420, v4)], [1408, 1420, 1420]);
    }

    #[test]
    fn a_relayed_route_leaves_room_for_the_second_header() {
        let mtu = |peer: &str, path| PeerRoute::new(peer.parse().unwrap(), Device::Relayed, path);
        assert_eq!(mtu("0.128.0.1", 1440).mtu, 1376);
        assert_eq!(mtu("0.128.0.1", UNMEASURED_MTU).mtu, 1136);
        assert_eq!(mtu("fd00::1", UNMEASURED_MTU).mtu, MINIMUM_V6);
    }
}
