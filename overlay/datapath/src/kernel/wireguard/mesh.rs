//! The routes to peers, and the path addresses and the relay device of mesh pairs (ADR 102).
//!
//! The relay device's UDP socket is inside the namespace, so its packets leave through `wg0`. The
//! namespace still has no link on which plaintext could leave.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use ipnetwork::{IpNetwork, Ipv4Network};
use weft_api::mesh::is_mesh_pair;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::mesh::{
    Change, Device, KEEPALIVE_S, Layout, Observation, ObservedPair, PATH_ADDRESSES, PeerRoute,
    RELAY_DEVICE, RELAY_PORT, UNMEASURED_MTU, relay_device_mtu,
};
use weft_planner::wireguard::{DEVICE, PublicKey, Wireguard};

use super::config::{Configurator, Configured, ConfiguredPeer, PeerChange, PeerUpdate};
use super::{Place, device};
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::route::{self, LinkRoute};
use crate::kernel::{address, sysctl};

const LOOPBACK: &str = "lo";
/// Keepalives give the relay device a session before it is needed. Otherwise both ends would start
/// a handshake at the same failure, and WireGuard resolves that collision only after 5 s.
const RELAY_KEEPALIVE_S: u16 = 25;
/// A peer with a younger session has no use for a reset.
const RECENT_HANDSHAKE: Duration = Duration::from_secs(5);

/// One WireGuard device, with its configuration at the time of opening.
struct OpenDevice {
    link: Link,
    configurator: Configurator,
    configured: Configured,
}

impl OpenDevice {
    async fn open(place: &mut Place, name: &str) -> Result<Option<Self>, NetlinkError> {
        let Some(link) = device::find(place, name).await? else { return Ok(None) };
        let mut configurator = Configurator::open(&place.namespace, &link).await?;
        let configured = configurator.read().await?;
        Ok(Some(Self { link, configurator, configured }))
    }

    fn peer(&self, key: &PublicKey) -> Option<&ConfiguredPeer> {
        self.configured.peers.get(key)
    }
}

/// Removes these peers from both devices unless they have just completed a handshake. Their next
/// handshake is then accepted even if their clock went back.
pub(crate) async fn reset_peers(place: &mut Place, keys: &[PublicKey]) -> Result<(), NetlinkError> {
    for name in [DEVICE, RELAY_DEVICE].into_iter().filter(|_| !keys.is_empty()) {
        let Some(mut device) = OpenDevice::open(place, name).await? else { continue };
        let is_stale = |peer: &ConfiguredPeer| {
            let age = peer.last_handshake.and_then(|at| at.elapsed().ok());
            age.is_none_or(|age| age > RECENT_HANDSHAKE)
        };
        let stale = keys.iter().filter(|key| device.peer(key).is_some_and(is_stale));
        let changes = stale.map(|key| PeerChange::Remove(*key)).collect();
        device.configurator.change(changes).await?;
    }
    Ok(())
}

/// Makes the namespace match `layout`, and keeps the endpoints and routes that path selection has
/// set. `wg0` must be up. An empty layout removes everything.
pub(crate) async fn ensure(
    place: &mut Place,
    wanted: &Wireguard,
    layout: &Layout,
) -> Result<(), NetlinkError> {
    let loopback = link::get(&mut place.connection, LOOPBACK).await?;
    if !loopback.up && layout.is_empty() {
        // The namespace has never had a layout.
        return ensure_routes(place, wanted, layout).await;
    }
    if !loopback.up {
        link::set_up(&mut place.connection, LOOPBACK).await?;
    }
    let localhost = IpNetwork::new(Ipv4Addr::LOCALHOST.into(), 8).expect("the prefix is valid");
    let sources: SortedSet<_> = layout.sources.values().copied().collect();
    let mut addresses = address::list(&mut place.connection).await?.into_iter().collect::<Vec<_>>();
    addresses.retain(|(index, it)| *index == loopback.index && it.is_ipv6());
    let own = sources.into_iter().map(|source| IpAddr::from(source).into());
    let kept = addresses.into_iter().map(|(_, address)| address).chain([localhost]);
    let addresses: Vec<_> = own.chain(kept).collect();
    address::ensure_exactly(&mut place.connection, loopback.index, &addresses).await?;
    // Direct paths work without the relay device, so they get their routes even if it fails.
    let relayed = ensure_relay_device(place, wanted, layout).await;
    let mut links = vec!["all".to_owned()];
    for name in [DEVICE, RELAY_DEVICE] {
        links.extend(device::find(place, name).await?.map(|link| link.name));
    }
    sysctl::write_all(&place.namespace, &settings(layout, &links))?;
    ensure_routes(place, wanted, layout).await.and(relayed)
}

/// A peer's packets can arrive on either device, and a relay forwards out of the device on which a
/// packet has arrived.
fn settings(layout: &Layout, links: &[String]) -> Vec<(String, &'static str)> {
    let mut all = vec![("ipv4/ip_forward".to_owned(), if layout.is_relay { "1" } else { "0" })];
    for link in links {
        let keys = ["rp_filter", "send_redirects", "accept_redirects"];
        all.extend(keys.map(|key| (format!("ipv4/conf/{link}/{key}"), "0")));
    }
    all
}

async fn ensure_relay_device(
    place: &mut Place,
    Wireguard { mtu, encryption, .. }: &Wireguard,
    layout: &Layout,
) -> Result<(), NetlinkError> {
    let is_relayed = |key: &PublicKey| {
        encryption.peers.contains_key(key) && layout.pairs.get(key).is_some_and(|it| it.has_relays)
    };
    if !layout.pairs.keys().any(is_relayed) {
        return device::remove(place, RELAY_DEVICE).await;
    }
    let outer = place.namespace.try_clone()?;
    device::ensure(&outer, place, RELAY_DEVICE, relay_device_mtu(*mtu)).await?;
    let opened = OpenDevice::open(place, RELAY_DEVICE).await?;
    let OpenDevice { link, mut configurator, configured } =
        opened.ok_or_else(|| NetlinkError::NoLink(RELAY_DEVICE.to_owned()))?;
    if configured.private.as_ref() != Some(&encryption.private) {
        configurator.set_private_key(&encryption.private).await?;
    }
    if configured.port != RELAY_PORT {
        configurator.listen(RELAY_PORT).await?;
    }
    let gone = configured.peers.keys().filter(|key| !is_relayed(key));
    let mut changes: Vec<_> = gone.map(|key| PeerChange::Remove(*key)).collect();
    for (key, peer) in encryption.peers.iter().filter(|(key, _)| is_relayed(key)) {
        let known = configured.peers.get(key);
        let allowed = known.is_none_or(|it| it.vtep() != peer.vtep).then(|| vec![peer.vtep.into()]);
        if allowed.is_some() || known.is_some_and(|known| known.preshared != peer.preshared) {
            let update = PeerUpdate { allowed, ..PeerUpdate::new(*key, &peer.preshared) };
            changes.push(PeerChange::Set(update));
        }
    }
    configurator.change(changes).await?;
    if link.up { Ok(()) } else { link::set_up(&mut place.connection, &link.name).await }
}

/// The new peer of a mesh pair gets a direct route whose MTU fits every path. The peer of a direct
/// pair keeps its route, which exists only for a narrow path.
async fn ensure_routes(
    place: &mut Place,
    wanted: &Wireguard,
    layout: &Layout,
) -> Result<(), NetlinkError> {
    let link = device::find(place, DEVICE).await?;
    let link = link.ok_or_else(|| NetlinkError::NoLink(DEVICE.to_owned()))?.index;
    let present = route::list_static(&mut place.connection).await?;
    let mut present: SortedMap<_, _> = present.into_iter().map(|it| (it.to, it)).collect();
    let mut routes = Vec::new();
    if layout.is_relay {
        let all =
            Ipv4Network::new(PATH_ADDRESSES.0, PATH_ADDRESSES.1).expect("the prefix is valid");
        routes.push(LinkRoute { to: all.into(), link, source: None, mtu: None });
    }
    for (&remote, &local) in &layout.sources {
        let to = IpAddr::from(remote).into();
        routes.push(LinkRoute { to, link, source: Some(local.into()), mtu: None });
    }
    for (key, pair) in &layout.pairs {
        let Some(peer) = wanted.encryption.peers.get(key) else { continue };
        let selected = present.get(&IpNetwork::from(peer.vtep)).copied();
        let selected = selected.filter(|route| route.link == link || pair.has_relays);
        let mtu = PeerRoute::new(peer.vtep, Device::Direct, UNMEASURED_MTU.min(wanted.mtu)).mtu;
        routes.push(selected.unwrap_or(peer_route(wanted, peer.vtep, link, mtu)));
    }
    let direct = wanted.encryption.peers.values().filter(|it| !is_mesh_pair(wanted.vtep, it.vtep));
    let narrow = direct.filter_map(|peer| present.get(&IpNetwork::from(peer.vtep)));
    routes.extend(narrow.filter(|route| route.link == link));
    for route in routes {
        if present.remove(&route.to) != Some(route) {
            route::replace_on_link(&mut place.connection, &route).await?;
        }
    }
    for route in present.values().filter(|route| route.to.prefix() > 0) {
        route::remove(&mut place.connection, &route.entry()).await?;
    }
    Ok(())
}

fn peer_route(own: &Wireguard, peer: IpAddr, link: u32, mtu: u32) -> LinkRoute {
    LinkRoute { to: peer.into(), link, source: Some(own.vtep), mtu: Some(mtu) }
}

/// Reads the state of the peers.
pub(crate) async fn observe(place: &mut Place) -> Result<Observation, NetlinkError> {
    // A device stays down while another program has its port.
    let Some(direct) = OpenDevice::open(place, DEVICE).await?.filter(|it| it.link.up) else {
        return Ok(Observation::default());
    };
    let relayed = OpenDevice::open(place, RELAY_DEVICE).await?;
    let routes = route::list_static(&mut place.connection).await?;
    let routes: SortedMap<_, _> = routes.into_iter().map(|it| (it.to, it)).collect();
    let pair = |(key, peer): (&PublicKey, &ConfiguredPeer)| {
        let inner = relayed.as_ref().and_then(|it| it.peer(key));
        let route = routes.get(&IpNetwork::from(peer.vtep())).and_then(|route| {
            let is_direct = route.link == direct.link.index;
            let device = if is_direct { Device::Direct } else { Device::Relayed };
            Some(PeerRoute { device, mtu: route.mtu? })
        });
        let relay = inner.and_then(|inner| match inner.endpoint? {
            SocketAddr::V4(endpoint) => Some(*endpoint.ip()),
            SocketAddr::V6(_) => None,
        });
        let observed = ObservedPair {
            endpoint: peer.endpoint,
            has_handshake: peer.last_handshake.is_some(),
            has_keepalive: peer.keepalive_s > 0,
            can_be_relayed: inner.is_some(),
            relay,
            route,
            direct_received_bytes: peer.received_bytes,
            sent_bytes: peer.sent_bytes + inner.map_or(0, |inner| inner.sent_bytes),
        };
        (*key, observed)
    };
    let peers = direct.configured.peers.iter().map(pair).collect();
    Ok(Observation { mtu: direct.link.mtu, peers })
}

/// Applies the changes of path selection. It never adds a peer, so a late change cannot undo a
/// removal.
pub(crate) async fn change(
    place: &mut Place,
    wanted: &Wireguard,
    changes: &[(PublicKey, Change)],
) -> Result<(), NetlinkError> {
    let Some(mut direct) = OpenDevice::open(place, DEVICE).await? else { return Ok(()) };
    let mut relayed = OpenDevice::open(place, RELAY_DEVICE).await?;
    let (mut of_direct, mut of_relayed, mut routes) = (Vec::new(), Vec::new(), Vec::new());
    let mut removed_routes = Vec::new();
    for (key, change) in changes {
        let Some(peer) = direct.peer(key) else { continue };
        let inner = relayed.as_ref().filter(|device| device.peer(key).is_some());
        let mut update = PeerUpdate::new(*key, &peer.preshared);
        match *change {
            Change::Endpoint { observed, to } => {
                update.endpoint = (peer.endpoint == observed).then_some(to);
                of_direct.push(PeerChange::Set(update));
            }
            Change::Keepalive(is_on) => {
                update.keepalive_s = Some(if is_on { KEEPALIVE_S } else { 0 });
                of_direct.push(PeerChange::Set(update));
            }
            Change::Relay(address) => {
                update.endpoint = Some((address, RELAY_PORT).into());
                update.keepalive_s = Some(RELAY_KEEPALIVE_S);
                of_relayed.extend(inner.map(|_| PeerChange::Set(update)));
            }
            Change::Route(PeerRoute { device, mtu }) => {
                let device = if device == Device::Direct { Some(&direct) } else { inner };
                routes.extend(device.map(|it| peer_route(wanted, peer.vtep(), it.link.index, mtu)));
            }
            Change::RemoveRoute => {
                let (to, link) = (peer.vtep().into(), direct.link.index);
                removed_routes.push(LinkRoute { to, link, source: None, mtu: None }.entry());
            }
            Change::RepeatHandshake if peer.last_handshake.is_none() => {
                (update.endpoint, update.allowed) = (peer.endpoint, Some(peer.allowed.clone()));
                of_direct.extend([PeerChange::Remove(*key), PeerChange::Set(update)]);
            }
            Change::RepeatHandshake => {}
        }
    }
    direct.configurator.change(of_direct).await?;
    if let Some(relayed) = &mut relayed {
        relayed.configurator.change(of_relayed).await?;
    }
    for route in routes {
        route::replace_on_link(&mut place.connection, &route).await?;
    }
    for route in removed_routes {
        route::remove(&mut place.connection, &route).await?;
    }
    Ok(())
}
