//! VXLAN devices. Each is placed in a network's namespace, but its UDP socket stays in the
//! namespace where it was created.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_route::link::{InfoData, InfoVxlan};
use rtnetlink::{LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVxlan};
use weft_api::Vni;
use weft_planner::op::{Flooded, Origin, Vxlan};

use super::connection::Connection;
use super::error::NetlinkError;
use super::link::{self, Link};
use super::namespace::Namespace;

/// The link group that marks VXLAN devices that flood ARP and NDP but no other broadcast. The value
/// is "wa" in ASCII.
pub(crate) const ADDRESS_FLOOD_GROUP: u32 = 0x7761;

/// Creates or repairs a VXLAN device, attaches it to its bridge and sets it up. A device with
/// different immutable settings is replaced, and loses its entries.
///
/// `ip link add NAME netns NETWORK mtu BYTES type vxlan id VNI dstport PORT local VTEP nolearning
/// proxy`, then inside `ip link set NAME master BRIDGE up; bridge link set dev NAME learning off`.
///
/// MAC learning is off and there is no default destination, so the device drops unknown unicast,
/// broadcast and multicast frames. `proxy` makes the device answer ARP and neighbour discovery from
/// its neighbour entries. A device that floods has no `proxy`, and copies such frames to a list of
/// hosts instead.
///
/// # Errors
/// [`NetlinkError::Refused`] with EEXIST when another device has the VNI.
pub async fn ensure(
    host: &mut Connection,
    network: &mut Connection,
    namespace: &Namespace,
    wanted: &Vxlan,
) -> Result<(), NetlinkError> {
    ensure_from((host, None), network, namespace, wanted, ()).await
}

/// Like `ensure`, but also for encrypted networks. `origin` is the connection to the namespace from
/// which the device sends, and `wireguard` is the WireGuard namespace, if it exists.
pub(crate) async fn ensure_from(
    (origin, wireguard): (&mut Connection, Option<&Namespace>),
    network: &mut Connection,
    namespace: &Namespace,
    wanted: &Vxlan,
    filters: impl link::PrepareLink,
) -> Result<(), NetlinkError> {
    let mut found = link::find(network, &wanted.name).await?;
    if let Some(present) = &found {
        present.expect_kind("vxlan")?;
        let encrypted = origin_number(network, wireguard).await?;
        if !Shape::of(present, encrypted).is_some_and(|shape| shape.serves(wanted)) {
            link::remove(network, &wanted.name).await?;
            found = None;
        }
    }
    if found.is_none() {
        create(origin, namespace, wanted).await?;
        // Adding the qdisc for eBPF filters later would drop packets. The device also works on a
        // kernel that lacks the qdisc.
        let index = link::get(network, &wanted.name).await?.index;
        drop(super::tc::ensure_qdisc(network, index, super::tc::Qdisc::Clsact).await);
    }
    filters.prepare(network, &wanted.name).await?;
    let bridge = link::get(network, &wanted.bridge).await?;
    if let Some(present) = found
        && present.up
        && present.mtu == wanted.mtu
        && present.master == Some(bridge.index)
    {
        return Ok(());
    }
    finish(network, wanted, bridge.index).await
}

async fn create(
    origin: &mut Connection,
    namespace: &Namespace,
    wanted: &Vxlan,
) -> Result<(), NetlinkError> {
    let device = LinkVxlan::new(&wanted.name, wanted.vni.into())
        .port(wanted.port)
        .learning(false)
        .proxy(!wanted.is_flooding())
        .link_group(if wanted.floods == Flooded::Addresses { ADDRESS_FLOOD_GROUP } else { 0 })
        .mtu(wanted.mtu)
        .setns_by_fd(namespace.as_fd().as_raw_fd());
    // The outer UDP checksum stays on, over IPv6 too: it lets the receiver merge segments (GRO).
    let device = match wanted.local {
        IpAddr::V4(local) => device.local(local),
        IpAddr::V6(local) => device.local6(local),
    };
    let doing = || format!("create VXLAN device `{}` with VNI {}", wanted.name, wanted.vni);
    link::create(origin, doing, device.build()).await
}

async fn finish(network: &mut Connection, wanted: &Vxlan, bridge: u32) -> Result<(), NetlinkError> {
    let base = LinkMessageBuilder::<LinkUnspec>::new().name(&wanted.name);
    link::set(network, &wanted.name, base.mtu(wanted.mtu).controller(bridge)).await?;
    let index = link::get(network, &wanted.name).await?.index;
    let port = LinkBridgePort::new(index).learning(false).isolated(false);
    link::change_kind(network, &wanted.name, port.build()).await?;
    link::set_up(network, &wanted.name).await
}

/// Returns the id (nsid) by which a network's namespace refers to the WireGuard namespace. VXLAN
/// devices that send through WireGuard report this id. The kernel assigns the id when it first
/// reports such a device.
pub(crate) async fn origin_number(
    network: &mut Connection,
    wireguard: Option<&Namespace>,
) -> Result<Option<i32>, NetlinkError> {
    let Some(namespace) = wireguard else { return Ok(None) };
    // The kernel reports a negative namespace id until some link refers to that namespace.
    Ok(link::number_of(network, namespace).await?.filter(|number| *number >= 0))
}

/// The immutable settings of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) vni: u32,
    pub(crate) port: u16,
    pub(crate) local: Option<IpAddr>,
    pub(crate) origin: Origin,
    learning: bool,
    floods: Flooded,
}

impl Shape {
    /// Decodes a VXLAN device's settings; `None` for another kind of link. `encrypted` is the id of
    /// the WireGuard namespace, from [`origin_number`].
    pub(crate) fn of(link: &Link, encrypted: Option<i32>) -> Option<Self> {
        let Some(InfoData::Vxlan(infos)) = &link.data else { return None };
        let is_encrypted = encrypted.is_some() && link.peer_namespace == encrypted;
        let origin = if is_encrypted { Origin::Wireguard } else { Origin::Host };
        let floods = match link.group {
            ADDRESS_FLOOD_GROUP => Flooded::Addresses,
            _ => Flooded::Everything,
        };
        let mut shape = Self { vni: 0, port: 0, local: None, origin, learning: true, floods };
        for info in infos {
            match info {
                InfoVxlan::Id(vni) => shape.vni = *vni,
                InfoVxlan::Port(port) => shape.port = *port,
                InfoVxlan::Local(ip) => shape.local = Some(IpAddr::V4(*ip)),
                InfoVxlan::Local6(ip) => shape.local = Some(IpAddr::V6(*ip)),
                InfoVxlan::Learning(on) => shape.learning = *on,
                InfoVxlan::Proxy(true) => shape.floods = Flooded::Nothing,
                _ => {}
            }
        }
        Some(shape)
    }

    fn serves(&self, wanted: &Vxlan) -> bool {
        let same = self.vni == u32::from(wanted.vni)
            && self.port == wanted.port
            && self.local == Some(wanted.local)
            && self.origin == wanted.origin
            && self.floods == wanted.floods;
        same && self.is_ours()
    }

    /// Whether MAC learning is off, as on all of Weft's VXLAN devices.
    pub(crate) fn is_ours(&self) -> bool {
        !self.learning
    }
}

/// Decodes a device; `None` if it is of another kind, down or misconfigured.
pub(crate) fn observed(link: &Link, bridge: &str, encrypted: Option<i32>) -> Option<Vxlan> {
    let shape = Shape::of(link, encrypted).filter(Shape::is_ours)?;
    if !link.up {
        return None;
    }
    Some(Vxlan {
        name: link.name.clone(),
        vni: Vni::new(shape.vni).ok()?,
        port: shape.port,
        local: shape.local?,
        mtu: link.mtu,
        bridge: bridge.to_owned(),
        origin: shape.origin,
        floods: shape.floods,
    })
}
