//! Keeps the conntrack entry of a TCP connection to a service for as long as its socket exists.
//!
//! Only the conntrack entry records the connection's backend, so the connection breaks when the
//! entry expires. An entry that outlives its socket does harm too: the next connection from the
//! same source port inherits the backend, which may be gone.

use std::net::SocketAddr;
use std::time::Duration;
use std::{fs, io};

use weft_collections::SortedSet;

use super::ServiceBackends;
use crate::firewall::Firewall;
use crate::firewall::connections::Flow;
use crate::firewall::message::{Attributes, Family, NftMessage, Tracked, find};
use crate::kernel::error::NetlinkError;
use crate::kernel::listeners::parse_socket_address;
use crate::kernel::namespace::{Namespace, visit};
use crate::kernel::sysctl;

/// `CTA_PROTOINFO`: the protocol's state.
const PROTOCOL_INFO: u16 = 4;
/// `CTA_TIMEOUT`: the seconds until the entry expires.
const TIMEOUT: u16 = 7;
/// The conntrack state of an open connection (`enum tcp_conntrack`).
const ESTABLISHED: u8 = 3;
/// The conntrack state of a half-closed connection. Only `FIN_WAIT` lies between `ESTABLISHED` and
/// this state.
const CLOSE_WAIT: u8 = 5;

/// A conntrack timeout that outlasts two of TCP's longest retransmission intervals (120 s each).
const RETRANSMITTING_SECONDS: u32 = 300;
/// The timeout for a half-closed conntrack entry whose socket and backend are both gone. A socket
/// may only seem gone, because /proc can omit a live socket while others are being closed. So the
/// timeout spans several calls of `renew`, and a later call can still extend the entry.
const ORPHAN_SECONDS: u32 = 15;
/// The interval between calls of `renew` while connections to a removed backend remain.
const DRAINING_INTERVAL: Duration = Duration::from_secs(1);

/// Raises conntrack's timeouts so that an entry does not expire while TCP is still retrying.
/// Returns the timeout of idle connections in seconds. No timeout is lowered.
pub(super) fn configure(namespace: &Namespace) -> Result<u32, NetlinkError> {
    let key = |state: &str| format!("netfilter/nf_conntrack_tcp_timeout_{state}");
    let read = |state: &str| -> Result<u32, NetlinkError> {
        let seconds = sysctl::read(namespace, &key(state))?.and_then(|text| text.parse().ok());
        Ok(seconds.unwrap_or(RETRANSMITTING_SECONDS))
    };
    let idle = read("established")?;
    let half_closed = read("close_wait")?.max(idle).to_string();
    let fin_wait = read("fin_wait")?.max(RETRANSMITTING_SECONDS).to_string();
    let last_ack = read("last_ack")?.max(RETRANSMITTING_SECONDS).to_string();
    let settings = [
        // Accept out-of-window segments. Otherwise such a segment skips NAT, finds no socket and
        // causes a reset.
        ("netfilter/nf_conntrack_tcp_be_liberal".to_owned(), "1"),
        (key("close_wait"), &half_closed),
        (key("fin_wait"), &fin_wait),
        (key("last_ack"), &last_ack),
    ];
    sysctl::write_all(namespace, &settings)?;
    Ok(idle)
}

/// Extends the conntrack entries that still have a socket, and shortens half-closed ones whose
/// socket and backend are gone. Returns the time until the next call is due.
pub(super) async fn renew(
    firewall: &mut Firewall,
    namespace: &Namespace,
    backends: &ServiceBackends,
    idle_seconds: u32,
) -> Result<Duration, NetlinkError> {
    // Schedule the next call after a third of conntrack's idle timeout or retransmission timeout,
    // whichever is shorter. The retransmission timeout matters even for an idle connection, because
    // conntrack also applies it while a receive window is zero.
    let mut interval = Duration::from_secs((idle_seconds.min(RETRANSMITTING_SECONDS) / 3).into());
    let listed = firewall.flows(Family::Any).await?;
    let entries: Vec<_> = listed.iter().filter_map(Entry::decode).collect();
    if entries.is_empty() {
        return Ok(interval);
    }
    let sockets = visit(namespace, sockets)?
        .map_err(|error| NetlinkError::io("list TCP sockets".to_owned(), error))?;
    for Entry { message, flow, state, seconds_left } in entries {
        let is_draining =
            backends.get(&flow.to.ip()).is_some_and(|all| !all.contains(&flow.backend.ip()));
        if is_draining {
            interval = DRAINING_INTERVAL;
        }
        let seconds = if sockets.contains(&(flow.from, flow.to)) {
            // The socket still exists, so keep its conntrack entry alive. Use a short timeout,
            // because the socket may close without sending a packet, and the entry should then
            // expire soon.
            seconds_left.max(RETRANSMITTING_SECONDS)
        } else if is_draining && state != ESTABLISHED {
            seconds_left.min(ORPHAN_SECONDS)
        } else {
            seconds_left
        };
        if seconds != seconds_left {
            let timeout = Attributes::default().number(TIMEOUT, seconds);
            firewall.change_flow(Tracked::New, message, timeout).await?;
        }
    }
    Ok(interval)
}

/// An open or half-closed TCP connection whose destination was translated.
struct Entry<'m> {
    message: &'m NftMessage,
    flow: Flow,
    state: u8,
    seconds_left: u32,
}

impl<'m> Entry<'m> {
    fn decode(message: &'m NftMessage) -> Option<Self> {
        let flow = Flow::decode(message).filter(|flow| flow.backend.ip() != flow.to.ip())?;
        // Read `CTA_PROTOINFO_TCP_STATE` (type 1), which is nested in `CTA_PROTOINFO_TCP` (also
        // type 1).
        let state = *find(find(message.attribute(PROTOCOL_INFO)?, 1)?, 1)?.first()?;
        let entry = Self { message, flow, state, seconds_left: message.number(TIMEOUT)? };
        (ESTABLISHED..=CLOSE_WAIT).contains(&state).then_some(entry)
    }
}

/// The local and remote address of each TCP socket in this thread's namespace. Sockets that are
/// still connecting are omitted, because they may match the stale entry of an earlier connection.
fn sockets() -> io::Result<SortedSet<(SocketAddr, SocketAddr)>> {
    const SYN_SENT: &str = "02";
    let mut sockets = SortedSet::new();
    for file in ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"] {
        let table = match fs::read_to_string(file) {
            // IPv6 may be disabled.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            table => table?,
        };
        sockets.extend(table.lines().filter_map(|line| {
            let mut columns = line.split_whitespace().skip(1);
            let (local, remote, state) = (columns.next()?, columns.next()?, columns.next()?);
            parse_socket_address(local)
                .zip(parse_socket_address(remote))
                .filter(|_| state != SYN_SENT)
        }));
    }
    Ok(sockets)
}
