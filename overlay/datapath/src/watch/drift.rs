//! Kernel notifications of changes by other programs.

use std::fmt::{self, Debug, Formatter};
use std::task::{Context, Poll, ready};

use netlink_proto::sys::{AsyncSocket, TokioSocket};
use nix::libc::{self, NETLINK_NETFILTER, NETLINK_ROUTE, NETLINK_XFRM};
use weft_planner::names;

use super::{DRAIN_MAX, GROUPS};
use crate::firewall::affects_our_rules;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{DISCARD_TABLE, POOL_PRIORITIES, TABLE};
use crate::kernel::message::{NFTABLES_GROUP, find_attribute, messages, number, subscribe};
use crate::kernel::namespace::Namespace;

/// RTNLGRP_LINK, RTNLGRP_IPV4_NETCONF and RTNLGRP_IPV6_NETCONF, as bits.
const LINK_GROUPS: u32 = 1 | 1 << 23 | 1 << 24;
/// XFRMGRP_POLICY.
const IPSEC_POLICY_GROUP: u32 = 8;
/// A change in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notification {
    /// The link that was deleted, set down or taken off its bridge; `None` for other changes.
    pub link: Option<String>,
    /// The change affects the host's own configuration and none of Weft's objects. It needs no
    /// repair, but may change where Weft's rules belong, and which packets can take the eBPF fast
    /// path.
    pub is_foreign: bool,
}

/// The scope of a monitor's subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The host's nftables ruleset.
    Ruleset,
    /// The host's IPsec policies.
    Ipsec,
    /// The host's links, routes and routing rules.
    Host,
    /// A network's namespace, in which all objects are Weft's.
    Network,
}

/// A subscription to kernel notifications in one namespace. Its socket keeps the namespace alive.
pub(crate) struct Monitor {
    socket: TokioSocket,
    scope: Scope,
}

impl Monitor {
    /// Subscribes in a namespace. Needs a tokio runtime.
    pub(crate) fn open(namespace: &Namespace, scope: Scope) -> Result<Self, NetlinkError> {
        let (protocol, groups) = match scope {
            Scope::Ruleset => (NETLINK_NETFILTER, NFTABLES_GROUP),
            Scope::Ipsec => (NETLINK_XFRM, IPSEC_POLICY_GROUP),
            Scope::Host | Scope::Network => (NETLINK_ROUTE, GROUPS | LINK_GROUPS),
        };
        Ok(Self { socket: subscribe(namespace, protocol, groups)?, scope })
    }

    /// Polls for a relevant change that was not requested by the socket with port ID `own`.
    pub(crate) fn poll(&self, cx: &mut Context<'_>, own: Option<u32>) -> Poll<Notification> {
        for _ in 0..DRAIN_MAX {
            let Ok((datagram, _)) = ready!(self.socket.poll_recv_from_full(cx)) else {
                // Notifications were lost (ENOBUFS).
                return Poll::Ready(Notification::default());
            };
            let others = || messages(&datagram).filter(|(_, sender, _)| Some(*sender) != own);
            if let Some(found) = others().find_map(|(kind, _, body)| self.drift(kind, body)) {
                return Poll::Ready(found);
            }
            if self.scope != Scope::Network && others().next().is_some() {
                return Poll::Ready(Notification { link: None, is_foreign: true });
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Recognises a change to one of Weft's objects.
    fn drift(&self, kind: u16, body: &[u8]) -> Option<Notification> {
        const FRA_PRIORITY: u16 = 6;
        const NETCONFA_IFINDEX: u16 = 1;
        const NETCONFA_FORWARDING: u16 = 2;
        const ALL_INTERFACES: u32 = u32::MAX;
        // Attributes follow a header whose length depends on the kind of message.
        let attribute = |header: usize, kind| find_attribute(body.get(header..)?, kind);
        let value = |header, kind| number(attribute(header, kind)?, 0);
        let is_relevant = match (self.scope, kind) {
            (Scope::Ruleset, _) => affects_our_rules(body),
            (Scope::Host | Scope::Network, libc::RTM_NEWLINK | libc::RTM_DELLINK) => {
                let name = text(attribute(16, libc::IFLA_IFNAME)?)?;
                let is_ours = self.scope == Scope::Network || names::is_ours(name);
                let is_broken = kind == libc::RTM_DELLINK || was_set_down(body)?;
                return (is_ours && is_broken)
                    .then(|| Notification { link: Some(name.into()), is_foreign: false });
            }
            (Scope::Host, libc::RTM_NEWROUTE | libc::RTM_DELROUTE) => {
                [TABLE, DISCARD_TABLE].contains(&value(12, libc::RTA_TABLE)?)
            }
            (Scope::Host, libc::RTM_NEWRULE | libc::RTM_DELRULE) => {
                POOL_PRIORITIES.contains(&value(12, FRA_PRIORITY)?)
            }
            (Scope::Host, libc::RTM_DELADDR) => {
                names::is_ours(text(attribute(8, libc::IFA_LABEL)?)?)
            }
            (Scope::Host, libc::RTM_NEWNETCONF) => {
                value(4, NETCONFA_IFINDEX)? == ALL_INTERFACES && value(4, NETCONFA_FORWARDING)? == 0
            }
            // Report a deleted route only if it is a default route. Byte 1 of `struct rtmsg` is the
            // prefix length.
            (Scope::Network, libc::RTM_DELROUTE) => *body.get(1)? == 0,
            // Report only removed IPv4 addresses. The kernel also removes IPv6 addresses when a
            // link goes down, and that event has its own notification.
            (Scope::Network, libc::RTM_DELADDR) => i32::from(*body.first()?) == libc::AF_INET,
            _ => false,
        };
        is_relevant.then(Notification::default)
    }
}

impl Debug for Monitor {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor").field("scope", &self.scope).finish_non_exhaustive()
    }
}

/// Whether a `struct ifinfomsg` reports that an existing link was set down. A new link is down too,
/// but can be told apart because it reports all flags as changed.
fn was_set_down(link: &[u8]) -> Option<bool> {
    const UP: u32 = 1;
    let (flags, changed) = (number(link, 8)?, number(link, 12)?);
    Some(changed != u32::MAX && changed & UP != 0 && flags & UP == 0)
}

fn text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes.strip_suffix(b"\0")?).ok()
}
