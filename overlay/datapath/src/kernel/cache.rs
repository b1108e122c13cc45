//! A cache of the links and `tc` filters of one namespace.
//!
//! The kernel lists the filters of only one link per request, so a scan would otherwise send one
//! request for each filter on each port. The kernel queues a notification before the request that
//! changes a link or a filter returns, and every lookup first reads the queue. So a lookup never
//! misses a completed change. Only the notification of a carrier change can be a second late.

use std::io;

use netlink_sys::{Socket, SocketAddr};
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use weft_collections::{SortedMap, SortedSet};

use super::error::NetlinkError;
use super::link::Link;
use super::message::{messages, number};
use super::namespace::{Namespace, visit};

/// RTMGRP_LINK and RTMGRP_TC (linux/rtnetlink.h).
const GROUPS: u32 = 0x1 | 0x8;
/// The socket's receive buffer in bytes. Each new port causes about ten notifications between two
/// lookups, and an overflow discards the whole cache.
const RECEIVE_BUFFER: usize = 2 << 20;
/// The maximum number of notifications that one lookup reads, so that a flood cannot delay it
/// forever. The receive buffer holds fewer.
const DRAIN_MAX: usize = 16_384;
/// The byte offset of the link index in both `struct ifinfomsg` and `struct tcmsg`.
const INDEX_AT: usize = 4;
/// `TCM_IFINDEX_MAGIC_BLOCK`: the link index of a filter that several links share.
const SHARED_BLOCK: u32 = u32::MAX;

/// Results of earlier requests that no notification has outdated.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    /// All links by index. Those in `changed_links` may be outdated, deleted or missing.
    pub(crate) links: Option<SortedMap<u32, Link>>,
    pub(crate) changed_links: SortedSet<u32>,
    /// The attached programs, by link index and parent handle.
    pub(crate) filters: SortedMap<u32, SortedMap<u32, super::tc::Programs>>,
}

/// The cache and its subscription, which keeps the namespace alive.
#[derive(Debug)]
pub(crate) struct Cache {
    socket: Socket,
    entries: Entries,
    /// Notifications were lost (ENOBUFS). The kernel reports no further loss until the queue is
    /// empty, so no entry is valid until then.
    is_overrun: bool,
}

impl Cache {
    pub(crate) fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        let opened = visit(namespace, || -> io::Result<Self> {
            let socket = Socket::new(libc::NETLINK_ROUTE)?;
            socket.set_nonblocking(true)?;
            socket.bind(&SocketAddr::new(0, GROUPS))?;
            // Ignore a failure. The default buffer size also works, but overflows more often.
            let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER);
            Ok(Self { socket, entries: Entries::default(), is_overrun: false })
        });
        opened?.map_err(|error| NetlinkError::io("subscribe to link and filter changes", error))
    }

    /// Removes the outdated entries, and returns the others.
    pub(crate) fn current(&mut self) -> &Entries {
        if !self.drain(DRAIN_MAX) {
            self.entries = Entries::default();
        }
        &self.entries
    }

    /// Removes the links from the cache, and returns them with the indexes of the changed links.
    pub(crate) fn take_links(&mut self) -> Option<(SortedMap<u32, Link>, SortedSet<u32>)> {
        self.current();
        self.entries.links.take().zip(Some(std::mem::take(&mut self.entries.changed_links)))
    }

    /// Applies up to `limit` notifications. Returns whether the remaining entries are valid.
    fn drain(&mut self, limit: usize) -> bool {
        for _ in 0..limit {
            match self.socket.recv_from_full() {
                Ok((datagram, _)) => self.invalidate(&datagram),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return !std::mem::take(&mut self.is_overrun);
                }
                Err(_) => self.is_overrun = true,
            }
        }
        false
    }

    /// Returns the entries, to store the result of a request. Call [`Self::current`] before the
    /// request and not after it, so that a change during the request invalidates the result.
    pub(crate) const fn entries_mut(&mut self) -> &mut Entries {
        &mut self.entries
    }

    fn invalidate(&mut self, datagram: &[u8]) {
        for (kind, _, body) in messages(datagram) {
            let is_link = matches!(kind, libc::RTM_NEWLINK | libc::RTM_DELLINK);
            // A bridge reports the spanning tree state of its ports, which is not cached.
            if is_link && body.first().is_some_and(|family| i32::from(*family) == libc::AF_BRIDGE) {
                continue;
            }
            match number(body, INDEX_AT) {
                Some(SHARED_BLOCK) | None => self.entries = Entries::default(),
                Some(index) => {
                    self.entries.filters.remove(&index);
                    self.entries.changed_links.extend(is_link.then_some(index));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::kernel::connection::Connection;
    use crate::kernel::link;
    use crate::kernel::namespace;
    use crate::kernel::tc;
    use crate::kernel::tc::Qdisc;

    /// Waits up to ten seconds until the kernel has processed and reported all carrier changes.
    const SETTLE: &str = "for _ in $(seq 200); do \
        ip -oneline link | grep -Eq 'LOWER_UP.*state [A-Z]*DOWN|M-DOWN.*state UP' || break; \
        sleep 0.05; done";

    /// Runs a command line in the namespace, as another program would.
    fn run(namespace: &Namespace, line: &str) {
        let run = || Command::new("sh").args(["-ec", line]).status().unwrap();
        assert!(visit(namespace, run).unwrap().success(), "{line}");
    }

    async fn bridge_with_port() -> (Namespace, Connection) {
        let namespace = namespace::make_anonymous().unwrap();
        run(&namespace, "ip link add br0 type bridge; ip link add p0 type veth peer name eth0");
        run(&namespace, "ip link set eth0 up; ip link set p0 master br0 up");
        run(&namespace, SETTLE);
        let mut connection = Connection::open(&namespace).await.unwrap();
        connection.cache = Some(Cache::open(&namespace).unwrap());
        (namespace, connection)
    }

    #[tokio::test]
    async fn cached_links_match_a_new_dump_after_each_change_as_root() {
        let (namespace, mut cached) = bridge_with_port().await;
        let mut uncached = Connection::open(&namespace).await.unwrap();
        let summary = |links: Vec<Link>| -> SortedSet<_> {
            let summary = |it: Link| (it.name, it.up, it.carrier, it.master, it.mtu, it.group);
            links.into_iter().map(summary).collect()
        };
        for change in [
            "true",
            "ip link set eth0 down",
            "ip link set eth0 up",
            // The kernel sends no notification for this change, because the bridge is down.
            "ip link set br0 group 7",
            "ip link set p0 mtu 1300",
            "ip link set p0 nomaster",
            "ip link set p0 master br0",
            "ip link set p0 down",
            "ip link set p0 group 7",
            "ip link add other type veth peer name far; ip link set other master br0",
            "ip link set other name renamed",
            "ip link delete p0",
            "for n in $(seq 40); do ip link add more$n type bridge; done",
        ] {
            run(&namespace, &format!("{change}; {SETTLE}"));
            let links = link::list_with_cached_ports(&mut cached).await.unwrap();
            let expected = link::list(&mut uncached).await.unwrap();
            assert_eq!(summary(links), summary(expected), "{change}");
        }
    }

    #[tokio::test]
    async fn working_port_is_not_read_again_as_root() {
        let (namespace, mut connection) = bridge_with_port().await;
        for n in 1..3 {
            run(&namespace, &format!("ip link add p{n} up master br0 type veth peer name eth{n}"));
            run(&namespace, &format!("ip link set eth{n} master br0 up; {SETTLE}"));
        }
        link::list(&mut connection).await.unwrap();
        let links = connection.cache.as_mut().unwrap().entries_mut().links.as_mut().unwrap();
        links.values_mut().for_each(|link| link.mtu = 1);
        run(&namespace, "ip link add other type veth peer name far");
        let links = link::list_with_cached_ports(&mut connection).await.unwrap();
        let reused = links.iter().filter(|link| link.mtu == 1).map(|link| link.name.as_str());
        assert_eq!(reused.collect::<SortedSet<_>>(), ["eth1", "eth2", "p0", "p1", "p2"].into());
    }

    #[tokio::test]
    async fn removed_filter_is_noticed_even_if_its_notification_is_lost_as_root() {
        let (namespace, mut connection) = bridge_with_port().await;
        let port = link::get(&mut connection, "p0").await.unwrap().index;
        tc::ensure_qdisc(&mut connection, port, Qdisc::Clsact).await.unwrap();
        let filter = format!("dev p0 ingress priority {}", tc::BALANCER.priority);
        let slots = [(port, tc::BALANCER)];
        for is_overrun in [false, true] {
            run(&namespace, &format!("tc filter add {filter} bpf bytecode '1,6 0 0 0'"));
            assert_ne!(tc::programs_in(&mut connection, &slots).await.unwrap(), [None]);
            if is_overrun {
                let change = "echo link set eth0 mtu $((1400 + n % 2))";
                run(&namespace, &format!("for n in $(seq 5000); do {change}; done | ip -batch -"));
                // A lookup that reaches its limit reads the error, but does not empty the queue.
                let cache = connection.cache.as_mut().unwrap();
                assert!(!cache.drain(10) && cache.is_overrun);
            }
            run(&namespace, &format!("tc filter delete {filter}"));
            assert_eq!(tc::programs_in(&mut connection, &slots).await.unwrap(), [None]);
        }
    }
}
