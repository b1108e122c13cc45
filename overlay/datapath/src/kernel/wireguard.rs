//! The WireGuard device for encrypted networks.
//!
//! The device is alone in its own namespace, but its UDP socket stays in the host's namespace,
//! where the device was created. VXLAN devices of encrypted networks send from the WireGuard
//! namespace, whose only route leads through the WireGuard device.
//!
//! If the kernel has no WireGuard, the device is the TUN device of a `wireguard-go` process.

mod config;
mod device;
pub(crate) mod mesh;
mod netlink;
mod process;
mod uapi;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind::AddrInUse;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ipnetwork::IpNetwork;
use nix::errno::Errno;
use weft_api::cidr::{default_prefix, unspecified};
use weft_api::mesh::is_mesh_pair;
use weft_planner::mesh::{KEEPALIVE_S, Layout, RELAY_DEVICE};
use weft_planner::op::Route;
use weft_planner::wireguard::{DEVICE, Encryption, Found, KEYS_MAX, Peer, PublicKey, Wireguard};

use self::config::{Configurator, Configured, ConfiguredPeer, PeerChange, PeerUpdate};
pub use self::device::Implementation;
use super::connection::Connection;
use super::error::NetlinkError;
use super::namespace::{self, Namespace, make_anonymous};
use super::route::{self, Entry, MAIN, Onlink};
use super::{address, link, sysctl};

/// The destination port of the empty datagrams that trigger handshakes. Nothing listens on this
/// port.
const DISCARD_PORT: u16 = 9;

/// Returns the control socket that a killed `wireguard-go` of this namespace leaves behind.
pub fn process_socket(namespace: &Namespace) -> PathBuf {
    process::Process::of(namespace, DEVICE).socket()
}

/// The WireGuard namespace, and a netlink socket in it.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) namespace: Namespace,
    pub(crate) connection: Connection,
}

/// The state of a WireGuard peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerState {
    /// The peer's tunnel address.
    pub vtep: IpAddr,
    /// The peer's UDP endpoint, as configured or as last seen.
    pub endpoint: Option<SocketAddr>,
    /// The time of the last handshake.
    pub last_handshake: Option<SystemTime>,
    /// Bytes received from the peer.
    pub received_bytes: u64,
    /// Bytes sent to the peer.
    pub sent_bytes: u64,
}

impl Place {
    pub(crate) async fn open(path: &Path) -> Result<Self, NetlinkError> {
        let namespace = Namespace::open(path)?;
        let connection = Connection::open(&namespace).await?;
        Ok(Self { namespace, connection })
    }
}

/// Creates the namespace: `ip netns add weft-wireguard`.
pub(crate) fn make_place(path: &Path) -> Result<(), NetlinkError> {
    let made = namespace::make_pinned(path)?;
    // Disable duplicate address detection, during which early packets would be dropped. The device
    // gets the host's own address, so there is no duplicate to find.
    let settings = [("ipv6/conf/all/accept_dad", "0"), ("ipv6/conf/default/accept_dad", "0")];
    match sysctl::write_all(&made, &settings.map(|(key, value)| (key.to_owned(), value))) {
        Err(error) if !error.is(Errno::ENOENT) => Err(error),
        // The host has no IPv6.
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Creates or updates the device: `ip link add wg0 netns weft-wireguard type wireguard`, then
/// inside `wg set wg0 ...; ip address add VTEP dev wg0; ip link set wg0 up; ip route add default
/// dev wg0`. Returns whether the device is new.
pub(crate) async fn ensure(
    host: &Namespace,
    place: &mut Place,
    wanted: &Wireguard,
    (moved, layout): (&BTreeSet<PublicKey>, &Layout),
) -> Result<bool, NetlinkError> {
    let Wireguard { vtep, mtu, encryption } = wanted;
    let (device, is_new) = device::ensure(host, place, DEVICE, *mtu).await?;
    let mut configurator = Configurator::open(&place.namespace, &device).await?;
    configure(&mut configurator, wanted, moved, layout).await?;
    let index = device.index;
    let own = IpNetwork::from(*vtep);
    address::ensure_exactly(&mut place.connection, index, &[own]).await?;
    let up = link::set_up(&mut place.connection, &device.name).await;
    up.map_err(|error| port_taken(error, encryption.port))?;
    route::replace(&mut place.connection, &default_route(index, *vtep)).await?;
    Ok(is_new)
}

/// Starts the handshakes of a device that replaces another, whose sessions the peers still use.
/// Keepalives do that for mesh pairs.
pub(crate) fn greet_direct_peers(place: &Place, device: &Wireguard) -> Result<(), NetlinkError> {
    let peers = device.encryption.peers.values().map(|peer| peer.vtep);
    probe(&place.namespace, peers.filter(|peer| !is_mesh_pair(device.vtep, *peer)))
}

fn port_taken(error: NetlinkError, port: u16) -> NetlinkError {
    if error.is(Errno::EADDRINUSE) { NetlinkError::WireguardPortTaken(port) } else { error }
}

/// Removes the devices, and frees the UDP port.
pub(crate) async fn remove(place: &mut Place) -> Result<(), NetlinkError> {
    device::remove(place, RELAY_DEVICE).await.and(device::remove(place, DEVICE).await)
}

/// The namespace's default route, through the device.
fn default_route(index: u32, vtep: IpAddr) -> Entry {
    let to = default_prefix(vtep);
    Entry { route: Route { to, via: None }, link: index, table: MAIN, onlink: Onlink::No }
}

/// Applies only the differences, so that sessions with unchanged peers continue.
async fn configure(
    configurator: &mut Configurator,
    Wireguard { vtep, encryption: wanted, .. }: &Wireguard,
    moved: &BTreeSet<PublicKey>,
    layout: &Layout,
) -> Result<(), NetlinkError> {
    let there = configurator.read().await?;
    if there.private.as_ref() != Some(&wanted.private) {
        configurator.set_private_key(&wanted.private).await?;
    }
    // The port comes first, because `wireguard-go` starts a handshake as soon as it has a peer, and
    // would miss the reply. Outdated peers must go even if the port is in use.
    let listens =
        if there.port == wanted.port { Ok(()) } else { configurator.listen(wanted.port).await };
    let mut changes = Vec::new();
    for key in there.peers.keys().filter(|key| !wanted.peers.contains_key(key)) {
        changes.push(PeerChange::Remove(*key));
    }
    for (key, peer) in &wanted.peers {
        let known = there.peers.get(key);
        let mut update = PeerUpdate::new(*key, &peer.preshared);
        update.set_allowed(known, peer.vtep, layout);
        if !is_mesh_pair(*vtep, peer.vtep) {
            let is_new = known.is_none_or(|known| known.vtep() != peer.vtep);
            update.endpoint = (is_new || moved.contains(key)).then_some(peer.endpoint);
            update.keepalive_s = known.filter(|known| known.keepalive_s > 0).map(|_| 0);
        } else if known.is_none_or(|known| known.endpoint.is_none()) {
            update.endpoint = layout.pairs.get(key).and_then(|pair| pair.endpoint);
            update.keepalive_s = update.endpoint.map(|_| KEEPALIVE_S);
        }
        if update.has_changes() || known.is_none_or(|known| known.preshared != peer.preshared) {
            changes.push(PeerChange::Set(update));
        }
    }
    configurator.change(changes).await?;
    listens.map_err(|error| port_taken(error, wanted.port))
}

/// Restores the path addresses among the peers' allowed IPs, which [`observe`] does not report.
pub(crate) async fn ensure_path_addresses(
    place: &mut Place,
    layout: &Layout,
) -> Result<(), NetlinkError> {
    let device = device::find(place, DEVICE).await?;
    let device = device.ok_or_else(|| NetlinkError::NoLink(DEVICE.to_owned()))?;
    let mut configurator = Configurator::open(&place.namespace, &device).await?;
    let there = configurator.read().await?;
    let changes = there.peers.iter().filter_map(|(key, known)| {
        let mut update = PeerUpdate::new(*key, &known.preshared);
        update.set_allowed(Some(known), known.vtep(), layout);
        update.has_changes().then_some(PeerChange::Set(update))
    });
    configurator.change(changes.collect()).await
}

/// Makes WireGuard start a handshake with each of these peers that has no working session.
pub(crate) async fn start_handshakes(
    place: &mut Place,
    peers: &BTreeSet<PublicKey>,
) -> Result<(), NetlinkError> {
    if peers.is_empty() {
        return Ok(());
    }
    let known = self::peers(place).await?;
    probe(&place.namespace, peers.iter().filter_map(|key| Some(known.get(key)?.vtep)))
}

/// Sends an empty datagram to each tunnel address, to make WireGuard check the session. If data
/// stays unanswered for 15 s, WireGuard starts a new handshake. A keepalive would not have that
/// effect.
fn probe(
    namespace: &Namespace,
    vteps: impl Iterator<Item = IpAddr> + Send,
) -> Result<(), NetlinkError> {
    namespace::visit(namespace, || {
        for vtep in vteps {
            // Ignore a send error. Callers check whether a handshake happened, and probe again if
            // not.
            let _ = UdpSocket::bind((unspecified(vtep), 0))
                .and_then(|socket| socket.send_to(&[], (vtep, DISCARD_PORT)));
        }
    })
}

/// Reads the device; `None` if it is missing, down, unusable or has no default route.
pub(crate) async fn observe(place: &mut Place) -> Result<Option<Found>, NetlinkError> {
    let Some(device) = device::find(place, DEVICE).await? else { return Ok(None) };
    let addresses = address::list(&mut place.connection).await?;
    let own: Vec<_> = addresses.iter().filter(|(index, _)| *index == device.index).collect();
    let [(_, own)] = own[..] else { return Ok(None) };
    let routes = route::list(&mut place.connection).await?;
    let is_default_route =
        |entry: &Entry| entry.link == device.index && entry.route.to.prefix() == 0;
    if !device.up || !routes.iter().any(is_default_route) {
        return Ok(None);
    }
    let configured = device::read(&place.namespace, &device).await?;
    let Some(Configured { private: Some(private), port, peers }) = configured else {
        return Ok(None);
    };
    let has_session = |peer: &ConfiguredPeer| {
        let at = peer.last_handshake;
        at.is_some_and(|at| at.elapsed().unwrap_or_default() < KEYS_MAX)
    };
    let silent = peers.iter().filter(|(_, peer)| !has_session(peer)).map(|(key, _)| *key);
    let silent = silent.collect();
    let peers = peers.into_iter().map(|(key, peer)| {
        let vtep = peer.vtep();
        let endpoint = peer.endpoint.unwrap_or(SocketAddr::new(vtep, 0));
        (key, Peer { vtep, endpoint, preshared: peer.preshared })
    });
    let encryption = Encryption { private, port, peers: peers.collect() };
    let device = Wireguard { vtep: own.ip(), mtu: device.mtu, encryption };
    Ok(Some(Found { device, silent }))
}

/// Reads the state of the device's peers: `wg show wg0`. Empty if there is no device.
pub(crate) async fn peers(
    place: &mut Place,
) -> Result<BTreeMap<PublicKey, PeerState>, NetlinkError> {
    peers_of(place, DEVICE).await
}

pub(crate) async fn peers_of(
    place: &mut Place,
    name: &str,
) -> Result<BTreeMap<PublicKey, PeerState>, NetlinkError> {
    let Some(device) = device::find(place, name).await? else {
        return Ok(BTreeMap::new());
    };
    let there = Configurator::open(&place.namespace, &device).await?.read().await?;
    let state = |peer: &ConfiguredPeer| PeerState {
        vtep: peer.vtep(),
        endpoint: peer.endpoint,
        last_handshake: peer.last_handshake,
        received_bytes: peer.received_bytes,
        sent_bytes: peer.sent_bytes,
    };
    Ok(there.peers.iter().map(|(key, peer)| (*key, state(peer))).collect())
}

/// Returns the implementation of the device in the namespace pinned at `pin`, if there is a device.
///
/// # Errors
/// When the kernel query fails.
pub async fn implementation(pin: &Path) -> Result<Option<Implementation>, NetlinkError> {
    match Place::open(pin).await {
        Ok(mut place) => {
            Ok(device::find(&mut place, DEVICE).await?.as_ref().map(Implementation::of))
        }
        Err(NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Checks that this host can encrypt, with the kernel's WireGuard or with `wireguard-go`.
///
/// # Errors
/// [`NetlinkError::NoWireguard`] if the host has neither, and
/// [`NetlinkError::WireguardPortTaken`] if another program uses the port.
pub async fn try_out(host: &Namespace, port: u16) -> Result<(), NetlinkError> {
    match try_kernel(host, port).await {
        Err(NetlinkError::NoWireguard) => try_userspace(host, port).await,
        tried => tried,
    }
}

/// Creates one of the kernel's devices in a temporary namespace.
async fn try_kernel(host: &Namespace, port: u16) -> Result<(), NetlinkError> {
    let namespace = make_anonymous()?;
    device::create_in_kernel(host, &namespace, DEVICE).await?;
    let mut connection = Connection::open(&namespace).await?;
    let device = link::get(&mut connection, DEVICE).await?;
    Configurator::open(&namespace, &device).await?.listen(port).await?;
    link::set_up(&mut connection, DEVICE).await.map_err(|error| port_taken(error, port))?;
    // The kernel deletes a namespace in the background, so the port would stay in use for a while.
    link::remove(&mut connection, DEVICE).await
}

/// Starts no device, because its process would remain if the agent were killed meanwhile.
async fn try_userspace(host: &Namespace, port: u16) -> Result<(), NetlinkError> {
    process::check_installation().await?;
    let bind = |ip: IpAddr| UdpSocket::bind((ip, port)).err().map(|error| error.kind());
    let families = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let is_taken = namespace::visit(host, || families.map(bind).contains(&Some(AddrInUse)))?;
    if is_taken { Err(NetlinkError::WireguardPortTaken(port)) } else { Ok(()) }
}
