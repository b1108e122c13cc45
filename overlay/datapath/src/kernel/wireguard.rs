//! The WireGuard device for encrypted networks.
//!
//! The device is alone in its own namespace, but its UDP socket stays in the host's namespace,
//! where the device was created. VXLAN devices of encrypted networks send from the WireGuard
//! namespace, whose only route leads through the WireGuard device.

mod message;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::time::SystemTime;

use ipnetwork::IpNetwork;
use message::{Configurator, Configured, PeerChange};
use nix::errno::Errno;
use rtnetlink::LinkWireguard;
use weft_api::cidr::{default_prefix, unspecified};
use weft_planner::op::Route;
use weft_planner::wireguard::{DEVICE, Encryption, Found, KEYS_MAX, Peer, PublicKey, Wireguard};

use super::connection::Connection;
use super::error::NetlinkError;
use super::namespace::{self, Namespace, make_anonymous};
use super::route::{self, Entry, MAIN, Onlink};
use super::{address, link, sysctl};

/// The destination port of the empty datagrams that trigger handshakes. Nothing listens on this
/// port.
const DISCARD_PORT: u16 = 9;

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
/// dev wg0`.
pub(crate) async fn ensure(
    host: &mut Connection,
    place: &mut Place,
    wanted: &Wireguard,
    moved: &BTreeSet<PublicKey>,
) -> Result<(), NetlinkError> {
    let is_new = link::find(&mut place.connection, DEVICE).await?.is_none();
    if is_new {
        create(host, &place.namespace).await?;
    }
    let Wireguard { vtep, mtu, encryption } = wanted;
    link::set_mtu(&mut place.connection, DEVICE, *mtu).await?;
    let mut configurator = Configurator::open(&place.namespace).await?;
    configure(&mut configurator, encryption, moved).await?;
    let index = link::get(&mut place.connection, DEVICE).await?.index;
    let own = IpNetwork::from(*vtep);
    address::ensure_exactly(&mut place.connection, index, &[own]).await?;
    let up = link::set_up(&mut place.connection, DEVICE).await;
    up.map_err(|error| port_taken(error, encryption.port))?;
    route::replace(&mut place.connection, &default_route(index, *vtep)).await?;
    if is_new {
        // Trigger new handshakes, because peers still use the previous device's session keys.
        probe(&place.namespace, encryption.peers.values().map(|peer| peer.vtep))?;
    }
    Ok(())
}

fn port_taken(error: NetlinkError, port: u16) -> NetlinkError {
    if error.is(Errno::EADDRINUSE) { NetlinkError::WireguardPortTaken(port) } else { error }
}

async fn create(host: &mut Connection, namespace: &Namespace) -> Result<(), NetlinkError> {
    let device = LinkWireguard::new(DEVICE).setns_by_fd(namespace.as_fd().as_raw_fd());
    let doing = || format!("create WireGuard device `{DEVICE}`");
    let made = link::create(host, doing, device.build()).await;
    match made {
        Err(error) if error.is(Errno::EOPNOTSUPP) => Err(NetlinkError::NoWireguard),
        made => made,
    }
}

/// The namespace's default route, through the device.
fn default_route(index: u32, vtep: IpAddr) -> Entry {
    let to = default_prefix(vtep);
    Entry { route: Route { to, via: None }, link: index, table: MAIN, onlink: Onlink::No }
}

/// Applies only the differences, so that sessions with unchanged peers continue.
async fn configure(
    configurator: &mut Configurator,
    wanted: &Encryption,
    moved: &BTreeSet<PublicKey>,
) -> Result<(), NetlinkError> {
    let there = configurator.read().await?;
    if there.private.as_ref() != Some(&wanted.private) {
        configurator.set_private_key(&wanted.private).await?;
    }
    let mut changes = Vec::new();
    for key in there.peers.keys().filter(|key| !wanted.peers.contains_key(key)) {
        changes.push(PeerChange::Remove(*key));
    }
    for (key, peer) in &wanted.peers {
        let known = there.peers.get(key);
        let replace_address = known.is_none_or(|(state, _)| state.vtep != peer.vtep);
        let is_rotated = known.is_none_or(|(_, preshared)| *preshared != peer.preshared);
        let seek = moved.contains(key) || known.is_none();
        if replace_address || is_rotated || seek {
            changes.push(PeerChange::Set { key: *key, peer: peer.clone(), seek, replace_address });
        }
    }
    configurator.change(changes).await?;
    if there.port != wanted.port {
        let listens = configurator.listen(wanted.port).await;
        listens.map_err(|error| port_taken(error, wanted.port))?;
    }
    Ok(())
}

/// Makes the kernel start a handshake with each of these peers that has no working session.
pub(crate) async fn start_handshakes(
    namespace: &Namespace,
    peers: &BTreeSet<PublicKey>,
) -> Result<(), NetlinkError> {
    if peers.is_empty() {
        return Ok(());
    }
    let known = self::peers(namespace).await?;
    probe(namespace, peers.iter().filter_map(|key| Some(known.get(key)?.vtep)))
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

/// Reads the device; `None` if it is missing, down or has no default route.
pub(crate) async fn observe(place: &mut Place) -> Result<Option<Found>, NetlinkError> {
    let Some(device) = link::find(&mut place.connection, DEVICE).await? else { return Ok(None) };
    let addresses = address::list(&mut place.connection).await?;
    let own: Vec<_> = addresses.iter().filter(|(index, _)| *index == device.index).collect();
    let [(_, own)] = own[..] else { return Ok(None) };
    let routes = route::list(&mut place.connection).await?;
    let is_default_route =
        |entry: &Entry| entry.link == device.index && entry.route.to.prefix() == 0;
    if !device.up || !routes.iter().any(is_default_route) {
        return Ok(None);
    }
    let Configured { private, port, peers } =
        Configurator::open(&place.namespace).await?.read().await?;
    let Some(private) = private else { return Ok(None) };
    let has_session = |state: &PeerState| {
        let at = state.last_handshake;
        at.is_some_and(|at| at.elapsed().unwrap_or_default() < KEYS_MAX)
    };
    let silent = peers.iter().filter(|(_, (state, _))| !has_session(state)).map(|(key, _)| *key);
    let silent = silent.collect();
    let peers = peers.into_iter().map(|(key, (state, preshared))| {
        let unknown = SocketAddr::new(state.vtep, 0);
        let endpoint = state.endpoint.unwrap_or(unknown);
        (key, Peer { vtep: state.vtep, endpoint, preshared })
    });
    let encryption = Encryption { private, port, peers: peers.collect() };
    let device = Wireguard { vtep: own.ip(), mtu: device.mtu, encryption };
    Ok(Some(Found { device, silent }))
}

/// Reads the state of the device's peers: `wg show wg0`.
pub(crate) async fn peers(
    namespace: &Namespace,
) -> Result<BTreeMap<PublicKey, PeerState>, NetlinkError> {
    let there = Configurator::open(namespace).await?.read().await?;
    Ok(there.peers.into_iter().map(|(key, (state, _))| (key, state)).collect())
}

/// Checks that this host can encrypt, by creating a device in a temporary namespace.
///
/// # Errors
/// [`NetlinkError::NoWireguard`] if the kernel lacks WireGuard, and
/// [`NetlinkError::WireguardPortTaken`] if another program uses the port.
pub async fn try_out(host: &Namespace, port: u16) -> Result<(), NetlinkError> {
    let namespace = make_anonymous()?;
    create(&mut Connection::open(host).await?, &namespace).await?;
    Configurator::open(&namespace).await?.listen(port).await?;
    let up = link::set_up(&mut Connection::open(&namespace).await?, DEVICE).await;
    up.map_err(|error| port_taken(error, port))
}
