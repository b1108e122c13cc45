//! A cache of the links and `tc` filters of one namespace.
//!
//! The kernel lists the filters of only one link per request, so a scan would otherwise send one
//! request for each filter on each port. The kernel queues a notification before the request that
//! changes a link or a filter returns, and every lookup first reads the queue. So a lookup never
//! misses a completed change.

use std::collections::BTreeMap;
use std::io;

use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use nix::libc;

use super::DRAIN_MAX;
use super::drift::{messages, number};
use crate::netlink::error::NetlinkError;
use crate::netlink::link::Link;
use crate::netlink::namespace::{Namespace, run_in};

/// RTMGRP_LINK and RTMGRP_TC (linux/rtnetlink.h).
const GROUPS: u32 = 0x1 | 0x8;
/// The byte offset of the link index in both `struct ifinfomsg` and `struct tcmsg`.
const INDEX_AT: usize = 4;
/// `TCM_IFINDEX_MAGIC_BLOCK`: the link index of a filter that several links share.
const SHARED_BLOCK: u32 = u32::MAX;

/// Results of earlier requests that no notification has outdated.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    pub(crate) links: Option<Vec<Link>>,
    /// The priorities of the attached filters, by link index and parent handle.
    pub(crate) filters: BTreeMap<u32, BTreeMap<u32, Vec<u16>>>,
}

/// The cache and its subscription, which keeps the namespace alive.
#[derive(Debug)]
pub(crate) struct Cache {
    socket: Socket,
    entries: Entries,
}

impl Cache {
    pub(crate) fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        let opened = run_in(namespace, || -> io::Result<Self> {
            let mut socket = Socket::new(NETLINK_ROUTE)?;
            socket.set_non_blocking(true)?;
            socket.bind(&SocketAddr::new(0, GROUPS))?;
            Ok(Self { socket, entries: Entries::default() })
        });
        opened?.map_err(|error| NetlinkError::io("subscribe to link and filter changes", error))
    }

    /// Removes the outdated entries, and returns the others.
    pub(crate) fn current(&mut self) -> &Entries {
        for _ in 0..DRAIN_MAX {
            match self.socket.recv_from_full() {
                Ok((datagram, _)) => self.invalidate(&datagram),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return &self.entries,
                // Notifications were lost (ENOBUFS). The kernel reports no further loss until the
                // queue is empty, so the loop continues.
                Err(_) => self.entries = Entries::default(),
            }
        }
        self.entries = Entries::default();
        &self.entries
    }

    /// Returns the entries, to store the result of a request. Call [`Self::current`] before the
    /// request and not after it, so that a change during the request invalidates the result.
    pub(crate) const fn entries_mut(&mut self) -> &mut Entries {
        &mut self.entries
    }

    fn invalidate(&mut self, datagram: &[u8]) {
        for (kind, _, body) in messages(datagram) {
            if matches!(kind, libc::RTM_NEWLINK | libc::RTM_DELLINK) {
                self.entries.links = None;
            }
            match number(body, INDEX_AT) {
                Some(SHARED_BLOCK) | None => self.entries.filters.clear(),
                Some(index) => drop(self.entries.filters.remove(&index)),
            }
        }
    }
}
