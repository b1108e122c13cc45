//! What of the host decides whether packets may take the shortcut, and by which way they leave.

use std::io;
use std::net::IpAddr;

use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;

use super::Obstacle;
use super::maps::{self, Use};
use crate::netlink::egress::Side;
use crate::netlink::error::NetlinkError;
use crate::netlink::namespace::{Namespace, run_in};
use crate::netlink::{link, rule, uplink};

/// NETLINK_XFRM (linux/netlink.h).
const IPSEC: isize = 6;
/// XFRM_MSG_NEWSPDINFO and XFRM_MSG_GETSPDINFO (linux/xfrm.h): numbers of policies, their request.
const POLICIES: u16 = 0x24;
const COUNT_POLICIES: u16 = 0x25;
/// Where a netlink message has its type, and where this one has the numbers of policies for what
/// comes in, leaves and is forwarded: behind its header, its flags and an attribute's header.
const TYPE_AT: usize = 4;
const NUMBERS: std::ops::Range<usize> = 24..36;

/// The link that tunnels leave by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Uplink {
    pub(super) index: u32,
    pub(super) mtu: u32,
    /// It is a bridge or stacked on one. `br_netfilter` attaches the host's conntrack entry to
    /// packets there, and older kernels carry that entry into the container, which breaks its NAT.
    pub(super) bridged: bool,
}

/// What was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) uplink: Option<Uplink>,
    /// Others than the kernel and Weft have rules by which packets are routed.
    pub(super) has_rules: bool,
    has_ipsec: bool,
    /// The kernel lets packets to other hosts take the shortcut.
    sends: bool,
}

impl Found {
    /// `watched` says that the host's firewall has a say in what tunnels send.
    pub(super) fn obstacle(&self, watched: bool) -> Option<Obstacle> {
        if self.uplink.is_none() {
            Some(Obstacle::NoUplink)
        } else if self.has_ipsec {
            Some(Obstacle::Ipsec)
        } else if !self.sends {
            Some(Obstacle::Kernel)
        } else {
            watched.then_some(Obstacle::Firewall)
        }
    }
}

/// For which packets the shortcut is, with what is in its way.
pub(super) const fn used(obstacle: Option<Obstacle>) -> Use {
    match obstacle {
        None => Use::All,
        Some(Obstacle::Kernel | Obstacle::Firewall) => Use::AllButToHosts,
        // Policies may demand that what comes in was encrypted.
        Some(Obstacle::NoUplink | Obstacle::Ipsec) => Use::WithinHost,
    }
}

pub(super) async fn look(host: &mut Side<'_>, own: IpAddr) -> Result<Found, NetlinkError> {
    let link = uplink::find(host.connection, own).await?;
    // An address that no cable leads to is reached by whichever link the routes name.
    let leads_out = |kind: &str, name: &str| kind != "dummy" && name != "lo";
    let uplink = link.filter(|link| link.mac.is_some() && leads_out(&link.kind, &link.name));
    let mut bridged = uplink.as_ref().is_some_and(|link| link.kind == "bridge");
    let stacked = uplink.as_ref().filter(|link| link.peer_namespace.is_none());
    if let Some(lower) = stacked.and_then(|link| link.peer) {
        let links = link::list(host.connection).await?;
        bridged |= links.iter().any(|link| link.index == lower && link.kind == "bridge");
    }
    let uplink = uplink.map(|link| Uplink { index: link.index, mtu: link.mtu, bridged });
    let has_rules = rule::has_others(host.connection).await?;
    Ok(Found {
        uplink,
        has_rules,
        has_ipsec: has_policies(host.namespace)?,
        sends: maps::sends_to_hosts()?,
    })
}

/// Tells whether IPsec has a say in what the host sends and takes: `ip xfrm policy count`. A kernel
/// that does not know it has none; where it does not answer as it should, there may be some.
fn has_policies(host: &Namespace) -> Result<bool, NetlinkError> {
    let answer = run_in(host, || -> io::Result<Vec<u8>> {
        let socket = Socket::new(IPSEC)?;
        let mut request = Vec::with_capacity(20);
        request.extend(20_u32.to_ne_bytes());
        request.extend(COUNT_POLICIES.to_ne_bytes());
        request.extend(1_u16.to_ne_bytes());
        request.extend([0; 12]);
        socket.send_to(&request, &SocketAddr::new(0, 0), 0)?;
        Ok(socket.recv_from_full()?.0)
    })?;
    Ok(match answer {
        Ok(answer) => {
            let is_answer = answer.get(TYPE_AT..TYPE_AT + 2) == Some(&POLICIES.to_ne_bytes());
            !is_answer || answer.get(NUMBERS).is_none_or(|numbers| numbers != [0; 12])
        }
        Err(error) => error.raw_os_error() != Some(Errno::EPROTONOSUPPORT as i32),
    })
}
