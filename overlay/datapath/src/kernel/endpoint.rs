//! The veth pair between an endpoint's sandbox and its bridge.
//!
//! The container end is created in the sandbox, or in the host's namespace for a container engine
//! to move. In the host's namespace, Weft recognises the container end by its name and
//! [`HANDED_GROUP`], and leaves any other link of that name alone.

pub(crate) mod mtu;
pub(crate) mod peer_namespaces;

use weft_api::Mac;
use weft_planner::names;
use weft_planner::op::{EndpointLink, EngineLink, HandOver};

use self::peer_namespaces::PeerNamespaces;
use super::connection::Connection;
use super::error::NetlinkError;
use super::link::{self, Link, PrepareLink};
use super::namespace::Namespace;
use super::sandbox::{self, Interface};
use super::{bridge, fdb, veth};

/// The link group of veth ends that are handed to a container engine ("wh" in ASCII).
///
/// A link keeps its group inside the container. The group differs from that of egress links, so
/// that a Weft agent inside the container does not mistake the interface for its own egress link.
pub const HANDED_GROUP: u32 = 0x7768;

/// Creates the veth pair, or completes Weft's existing one. On failure, a new pair is removed. A
/// port without its container end is replaced.
///
/// MAC learning is off. The endpoint's MAC gets a static FDB entry, and unknown unicast goes only
/// to the tunnel, not to other endpoints. A new port gets its filters while it is still down,
/// because a program may already be running in the sandbox.
///
/// # Errors
/// [`NetlinkError::InterfaceExists`] when the sandbox has an interface of that name that is not
/// the other end of this port.
pub(crate) async fn ensure(
    network: &mut Connection,
    sandbox: &Namespace,
    wanted: &EndpointLink,
    filters: impl PrepareLink,
) -> Result<(), NetlinkError> {
    let bridge_index = link::get(network, &wanted.bridge).await?.index;
    // This socket is not cached, because an open socket would keep a deleted sandbox's namespace
    // alive.
    let mut inside = Connection::open(sandbox).await?;
    let port = link::find(network, &wanted.port).await?;
    let far = link::find(&mut inside, &wanted.ifname).await?;
    // Link indexes are unique only within a namespace, so also check that the port's veth peer is
    // in this sandbox.
    let here = match &port {
        Some(port) => port.peer_namespace == link::number_of(network, sandbox).await?,
        None => false,
    };
    let is_new = match (&port, &far) {
        (Some(port), Some(far)) if are_pair(port, far) && here => false,
        (_, Some(_)) => return Err(sandbox::exists(&wanted.ifname, sandbox)),
        (Some(_), None) => {
            link::remove(network, &wanted.port).await?;
            true
        }
        (None, None) => true,
    };
    if is_new {
        let near = veth::End::named(&wanted.port);
        let far = veth::End { mac: Some(wanted.mac), ..veth::End::named(&wanted.ifname) };
        veth::create(network, &near, &far, sandbox, wanted.mtu).await?;
    }
    let mtu = match port.zip(far) {
        Some((port, far)) => mtu::for_interface(&port, &far, wanted.mtu),
        None => wanted.mtu,
    };
    let completed = async {
        filters.prepare(network, &wanted.port).await?;
        let bridge = (wanted.bridge.as_str(), bridge_index);
        let port = Port { name: &wanted.port, bridge, mac: wanted.mac, mtu: wanted.mtu };
        port.complete(network).await?;
        let interface = Interface {
            ifname: wanted.ifname.clone(),
            mac: Some(wanted.mac),
            mtu: Some(mtu),
            addresses: wanted.addresses.clone(),
            routes: wanted.routes.clone(),
        };
        sandbox::configure(&mut inside, sandbox, &interface).await?;
        link::wait_until_running(network, &wanted.port).await
    };
    let completed = completed.await;
    if completed.is_err() && is_new {
        // Report the original error, not a cleanup error.
        let _ = link::remove(network, &wanted.port).await;
    }
    completed
}

/// Creates a veth pair for a container engine, with the container end down in the host's namespace.
/// If the pair exists, only completes its setup, wherever the container end is. On failure, a new
/// pair is removed.
///
/// # Errors
/// [`NetlinkError::HandedGone`] when the pair to adopt does not exist. Nothing was changed.
pub async fn ensure_handed(
    network: &mut Connection,
    host: (&mut Connection, &Namespace),
    wanted: &EngineLink,
) -> Result<(), NetlinkError> {
    ensure_filtered_for_engine(network, host, &mut PeerNamespaces::default(), wanted, ()).await
}

pub(crate) async fn ensure_filtered_for_engine(
    network: &mut Connection,
    (host, host_namespace): (&mut Connection, &Namespace),
    peers: &mut PeerNamespaces,
    wanted: &EngineLink,
    filters: impl PrepareLink,
) -> Result<(), NetlinkError> {
    let bridge_index = link::get(network, &wanted.bridge).await?.index;
    let mut mtu = wanted.mtu;
    let is_new = match (link::find(network, &wanted.port).await?, wanted.hand_over) {
        (Some(port), HandOver::First | HandOver::Adopted) => {
            port.expect_kind("veth")?;
            if !mtu::update_peer(network, host_namespace, peers, &port.name, mtu).await {
                // The MTU of the veth pair's container end could not be changed, so leave the
                // bridge end's MTU unchanged too. The ends must match, because a veth silently
                // drops packets that exceed the receiving end's MTU.
                mtu = port.mtu;
            }
            false
        }
        (None, HandOver::Adopted) => return Err(NetlinkError::HandedGone(wanted.port.clone())),
        (None, HandOver::First) => true,
    };
    if is_new {
        if let Some(left) = link::find(host, &wanted.host_link).await? {
            if !is_handed(&left) {
                let found = format!("{} of another program", left.kind);
                let wanted = "Weft container interface";
                return Err(NetlinkError::WrongKind { name: left.name, found, wanted });
            }
            link::remove(host, &wanted.host_link).await?;
        }
        let near = veth::End::named(&wanted.port);
        let (name, mac) = (wanted.host_link.clone(), Some(wanted.mac));
        let far = veth::End { name, mac, group: HANDED_GROUP };
        veth::create(network, &near, &far, host_namespace, wanted.mtu).await?;
    }
    let port =
        Port { name: &wanted.port, bridge: (&wanted.bridge, bridge_index), mac: wanted.mac, mtu };
    let mut completed = filters.prepare(network, &wanted.port).await;
    if completed.is_ok() {
        completed = port.complete(network).await;
    }
    if completed.is_err() && is_new {
        // Report the original error, not a cleanup error.
        let _ = link::remove(network, &wanted.port).await;
    }
    completed
}

/// Whether a host link is a container end that a container engine has not moved yet.
pub(crate) fn is_handed(link: &Link) -> bool {
    link.kind == "veth" && link.group == HANDED_GROUP && names::is_handed(&link.name)
}

/// Whether each link is the other's veth peer, by index.
pub(crate) fn are_pair(a: &Link, b: &Link) -> bool {
    let veth = a.kind == "veth" && b.kind == "veth";
    veth && a.peer == Some(b.index) && b.peer == Some(a.index)
}

/// The bridge end of a veth pair.
struct Port<'a> {
    name: &'a str,
    bridge: (&'a str, u32),
    mac: Mac,
    mtu: u32,
}

impl Port<'_> {
    /// Attaches the port to its bridge, sets it up, and adds the static FDB entry.
    async fn complete(&self, network: &mut Connection) -> Result<(), NetlinkError> {
        let port = link::get(network, self.name).await?;
        let (bridge, bridge_index) = self.bridge;
        if port.master != Some(bridge_index) {
            link::set_master(network, self.name, bridge).await?;
        }
        if port.mtu != self.mtu {
            link::set_mtu(network, self.name, self.mtu).await?;
        }
        bridge::set_endpoint_port(network, self.name, port.index).await?;
        fdb::replace_static(network, port.index, self.mac).await
    }
}
