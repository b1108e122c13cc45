//! Notifications of changes to a host's addresses and routes, by any program.

mod drift;

use std::fmt::{self, Debug, Formatter};

pub use drift::Notification;
pub(crate) use drift::{Monitor, Scope};
use futures_util::FutureExt;
use netlink_proto::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use nix::libc::NETLINK_ROUTE;

use crate::kernel::error::NetlinkError;
use crate::kernel::message::DRAIN_MAX;

/// Groups of changes (linux/rtnetlink.h): RTMGRP_IPV4_IFADDR, RTMGRP_IPV4_ROUTE,
/// RTMGRP_IPV6_IFADDR, RTMGRP_IPV6_ROUTE, and the routing rules of both families.
const GROUPS: u32 = 0x10 | 0x40 | 0x100 | 0x400 | 0x80 | 0x4_0000;
const LINK_GROUP: u32 = 0x1;
const ADDRESS_GROUPS: u32 = 0x10 | 0x100;

/// Changes of the addresses, routes and rules of one namespace: `ip monitor address route rule`.
pub struct Changes(TokioSocket);

impl Changes {
    /// Listens in the namespace of this thread, from now on. Needs a tokio runtime.
    ///
    /// # Errors
    /// When the socket cannot be opened.
    pub fn listen() -> Result<Self, NetlinkError> {
        Self::of_groups(GROUPS)
    }

    /// Like [`Self::listen`], for changes of links: `ip monitor link`.
    pub fn of_links() -> Result<Self, NetlinkError> {
        Self::of_groups(LINK_GROUP)
    }

    /// Like [`Self::listen`], for changes of addresses: `ip monitor address`.
    pub fn of_addresses() -> Result<Self, NetlinkError> {
        Self::of_groups(ADDRESS_GROUPS)
    }

    fn of_groups(groups: u32) -> Result<Self, NetlinkError> {
        let failed = |error| NetlinkError::io("subscribe to route changes", error);
        let socket = TokioSocket::new(NETLINK_ROUTE).map_err(failed)?;
        socket.socket_ref().bind(&SocketAddr::new(0, groups)).map_err(failed)?;
        Ok(Self(socket))
    }

    /// Waits for a change, and drains the queued notifications. Lost notifications (ENOBUFS) count
    /// as a change.
    pub async fn next(&mut self) {
        drop(self.0.recv_from_full().await);
        for _ in 0..DRAIN_MAX {
            if self.0.recv_from_full().now_or_never().is_none() {
                return;
            }
        }
    }
}

impl Debug for Changes {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}
