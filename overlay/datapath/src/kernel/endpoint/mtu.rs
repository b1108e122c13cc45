//! Changes the MTU of an interface that a container engine has moved into a container.
//!
//! Netlink can read a link in another namespace by that namespace's id, but cannot change the link
//! that way: in `RTM_SETLINK` the id means "move the link there". So the container's namespace must
//! be found and entered.

use weft_planner::op::EndpointLink;

use super::are_pair;
use super::peer_namespaces::PeerNamespaces;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::Namespace;

/// How many times the MTU change is tried. An attempt can fail while a container starts, because
/// the container engine moves the interface and then renames it.
const ATTEMPTS: usize = 3;

/// Returns the MTU for a container's interface, normally the network's MTU. If the interface and
/// its bridge port have different MTUs, the container chose its own MTU, which is kept unless it
/// exceeds the network's.
pub(super) fn for_interface(port: &Link, interface: &Link, network_mtu: u32) -> u32 {
    if interface.mtu == port.mtu { network_mtu } else { network_mtu.min(interface.mtu) }
}

/// Applies the network's MTU to the veth peer of `port`. Returns whether that succeeded.
pub(super) async fn update_peer(
    network: &mut Connection,
    host: &Namespace,
    peers: &mut PeerNamespaces,
    port: &str,
    mtu: u32,
) -> bool {
    for attempt in 1..=ATTEMPTS {
        match try_update_peer(network, host, peers, port, mtu).await {
            Ok(()) => return true,
            Err(error) if attempt == ATTEMPTS => {
                tracing::warn!(%error, port, mtu, "cannot change a container's MTU; restart it");
            }
            Err(_) => {}
        }
    }
    false
}

async fn try_update_peer(
    network: &mut Connection,
    host: &Namespace,
    peers: &mut PeerNamespaces,
    port: &str,
    mtu: u32,
) -> Result<(), NetlinkError> {
    let port = link::get(network, port).await?;
    let peer = link::peer_of(network, &port).await?;
    let mtu = for_interface(&port, &peer, mtu);
    if peer.mtu == mtu {
        return Ok(());
    }
    let namespace = peers.find(network, host, &port).await?;
    link::set_mtu(&mut Connection::open(&namespace).await?, &peer.name, mtu).await
}

/// Checks that [`update_peer`] would succeed. A container that has exited needs no change.
pub(crate) async fn check_handed(
    network: &mut Connection,
    host: &Namespace,
    peers: &mut PeerNamespaces,
    port: &str,
    mtu: u32,
) -> Result<(), NetlinkError> {
    let Some(port) = link::find(network, port).await? else { return Ok(()) };
    let peer = link::peer_of(network, &port).await?;
    if peer.mtu == for_interface(&port, &peer, mtu) {
        return Ok(());
    }
    peers.find(network, host, &port).await.map(drop)
}

/// Checks that an interface is still where Weft has placed it. Otherwise the change of its MTU
/// would replace it.
pub(crate) async fn check_placed(
    network: &mut Connection,
    sandbox: Result<Namespace, NetlinkError>,
    wanted: &EndpointLink,
) -> Result<(), NetlinkError> {
    let Some(port) = link::find(network, &wanted.port).await? else { return Ok(()) };
    let sandbox = sandbox?;
    let far = link::find(&mut Connection::open(&sandbox).await?, &wanted.ifname).await?;
    if far.is_some_and(|far| are_pair(&port, &far))
        && port.peer_namespace == link::number_of(network, &sandbox).await?
    {
        return Ok(());
    }
    let doing = format!("find interface `{}`", wanted.ifname);
    Err(NetlinkError::io(doing, std::io::Error::other("it was renamed or moved")))
}
