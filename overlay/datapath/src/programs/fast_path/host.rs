//! Inspects the host to decide whether packets may take the fast path, and through which uplink.

use std::io;
use std::net::IpAddr;

use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::libc::NETLINK_XFRM;

use super::Obstacle;
use super::maps::{self, Use};
use crate::kernel::connection::Side;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, visit};
use crate::kernel::{link, rule};
use crate::routing::uplink;

/// `XFRM_MSG_NEWSPDINFO` (linux/xfrm.h): the response that holds the IPsec policy counts.
const XFRM_MSG_NEWSPDINFO: u16 = 0x24;
/// `XFRM_MSG_GETSPDINFO` (linux/xfrm.h): the request for the IPsec policy counts.
const XFRM_MSG_GETSPDINFO: u16 = 0x25;
/// The byte offset of the message type in a netlink header.
const TYPE_AT: usize = 4;
/// The bytes of the response that hold the inbound, outbound and forward policy counts. The counts
/// follow the netlink header, the flags and an attribute header.
const POLICY_COUNTS: std::ops::Range<usize> = 24..36;

/// The link that tunnel packets leave through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Uplink {
    pub(super) index: u32,
    pub(super) mtu: u32,
    /// The uplink is a bridge, or is stacked on a bridge. On a bridge, `br_netfilter` attaches the
    /// host's conntrack entry to packets. Older kernels keep that entry when the fast path
    /// redirects a packet into a container, which breaks NAT in the container.
    pub(super) bridged: bool,
}

/// The result of inspecting the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HostState {
    pub(super) uplink: Option<Uplink>,
    /// The host has routing rules other than the kernel's and Weft's.
    pub(super) has_rules: bool,
    /// Why packets to other hosts cannot take the fast path, apart from the firewall.
    pub(super) obstacle: Option<Obstacle>,
}

/// Returns which packets can still take the fast path, given the reason (if any) why packets to
/// other hosts cannot.
pub(super) const fn used(obstacle: Option<Obstacle>) -> Use {
    match obstacle {
        None => Use::All,
        Some(Obstacle::Kernel | Obstacle::Firewall) => Use::AllButToHosts,
        // IPsec also rules out the fast path for incoming packets, because the policies may require
        // them to be encrypted.
        Some(Obstacle::NoUplink | Obstacle::Ipsec) => Use::WithinHost,
    }
}

pub(super) async fn inspect(host: &mut Side<'_>, own: IpAddr) -> Result<HostState, NetlinkError> {
    let link = uplink::find(host.connection, own).await?;
    // A dummy or loopback link cannot be the uplink, even if it has the host's address, because
    // packets from that address leave through other links.
    let leads_out = |kind: &str, name: &str| kind != "dummy" && name != "lo";
    let uplink = link.filter(|link| link.mac.is_some() && leads_out(&link.kind, &link.name));
    let mut bridged = uplink.as_ref().is_some_and(|link| link.kind == "bridge");
    let stacked = uplink.as_ref().filter(|link| link.peer_namespace.is_none());
    if let Some(lower) = stacked.and_then(|link| link.peer) {
        let lower = link::find_by_index(host.connection, lower).await?;
        bridged |= lower.is_some_and(|link| link.kind == "bridge");
    }
    let uplink = uplink.map(|link| Uplink { index: link.index, mtu: link.mtu, bridged });
    let has_rules = rule::has_others(host.connection).await?;
    let (has_ipsec, adds_headers) = (has_policies(host.namespace)?, maps::sends_to_hosts()?);
    let obstacle = if uplink.is_none() {
        Some(Obstacle::NoUplink)
    } else if has_ipsec {
        Some(Obstacle::Ipsec)
    } else {
        (!adds_headers).then_some(Obstacle::Kernel)
    };
    Ok(HostState { uplink, has_rules, obstacle })
}

/// Whether the host has IPsec policies: `ip xfrm policy count`. Returns false on a kernel without
/// IPsec, and true if the response is unexpected.
fn has_policies(host: &Namespace) -> Result<bool, NetlinkError> {
    let answer = visit(host, || -> io::Result<Vec<u8>> {
        let socket = Socket::new(NETLINK_XFRM)?;
        let mut request = Vec::with_capacity(20);
        request.extend(20_u32.to_ne_bytes());
        request.extend(XFRM_MSG_GETSPDINFO.to_ne_bytes());
        request.extend(1_u16.to_ne_bytes());
        request.extend([0; 12]);
        socket.send_to(&request, &SocketAddr::new(0, 0), 0)?;
        Ok(socket.recv_from_full()?.0)
    })?;
    Ok(match answer {
        Ok(answer) => {
            let is_answer =
                answer.get(TYPE_AT..TYPE_AT + 2) == Some(&XFRM_MSG_NEWSPDINFO.to_ne_bytes());
            !is_answer || answer.get(POLICY_COUNTS).is_none_or(|numbers| numbers != [0; 12])
        }
        Err(error) => error.raw_os_error() != Some(Errno::EPROTONOSUPPORT as i32),
    })
}
