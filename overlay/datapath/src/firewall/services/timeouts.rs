//! Keeps the conntrack entry of a TCP connection to a service for as long as its socket exists.
//!
//! Only the conntrack entry records the connection's backend, so the connection breaks when the
//! entry expires. An entry that outlives its socket does harm too: the next connection from the
//! same source port inherits the backend, which may be gone.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use std::{fs, io};

use nix::errno::Errno;
use weft_collections::SortedSet;

use super::ServiceBackends;
use crate::firewall::Firewall;
use crate::firewall::message::{Attributes, Family, NftMessage, Tracked, find};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, run_in};
use crate::kernel::sysctl;

/// `CTA_TUPLE_ORIG`: a conntrack entry's addresses and ports in the original direction.
const TUPLE_ORIGINAL: u16 = 1;
/// `CTA_TUPLE_REPLY`: the addresses and ports in the reply direction.
const TUPLE_REPLY: u16 = 2;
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
    let list = NftMessage::of_connections(Tracked::Get, Family::Any, Attributes::default());
    let listed = firewall.socket.dump(|| "list conntrack entries".to_owned(), list).await?;
    let entries: Vec<Entry<'_>> = listed.iter().filter_map(Entry::decode).collect();
    if entries.is_empty() {
        return Ok(interval);
    }
    let sockets = run_in(namespace, sockets)?
        .map_err(|error| NetlinkError::io("list TCP sockets".to_owned(), error))?;
    for entry in entries {
        let is_draining =
            backends.get(&entry.service.ip()).is_some_and(|all| !all.contains(&entry.backend));
        if is_draining {
            interval = DRAINING_INTERVAL;
        }
        let seconds = if sockets.contains(&(entry.client, entry.service)) {
            // The socket still exists, so keep its conntrack entry alive. Use a short timeout,
            // because the socket may close without sending a packet, and the entry should then
            // expire soon.
            entry.seconds_left.max(RETRANSMITTING_SECONDS)
        } else if is_draining && entry.state != ESTABLISHED {
            entry.seconds_left.min(ORPHAN_SECONDS)
        } else {
            entry.seconds_left
        };
        if seconds != entry.seconds_left {
            entry.set_timeout(firewall, seconds).await?;
        }
    }
    Ok(interval)
}

/// An open or half-closed TCP connection whose destination was translated.
struct Entry<'m> {
    tuple: &'m [u8],
    client: SocketAddr,
    service: SocketAddr,
    backend: IpAddr,
    state: u8,
    seconds_left: u32,
}

impl<'m> Entry<'m> {
    fn decode(message: &'m NftMessage) -> Option<Self> {
        let tuple = message.attribute(TUPLE_ORIGINAL)?;
        let (client, service) = decode_tuple(tuple)?;
        let backend = decode_tuple(message.attribute(TUPLE_REPLY)?)?.0.ip();
        // Read `CTA_PROTOINFO_TCP_STATE` (type 1), which is nested in `CTA_PROTOINFO_TCP` (also
        // type 1).
        let state = *find(find(message.attribute(PROTOCOL_INFO)?, 1)?, 1)?.first()?;
        let seconds_left = u32::from_be_bytes(message.attribute(TIMEOUT)?.try_into().ok()?);
        let entry = Self { tuple, client, service, backend, state, seconds_left };
        (backend != service.ip() && (ESTABLISHED..=CLOSE_WAIT).contains(&state)).then_some(entry)
    }

    /// `conntrack --update --timeout SECONDS`.
    async fn set_timeout(&self, firewall: &mut Firewall, seconds: u32) -> Result<(), NetlinkError> {
        let family = if self.service.is_ipv4() { Family::Ip } else { Family::Ip6 };
        let attributes =
            Attributes::default().nested(TUPLE_ORIGINAL, self.tuple).number(TIMEOUT, seconds);
        let update = NftMessage::of_connections(Tracked::New, family, attributes);
        match firewall.socket.change(|| "set a conntrack timeout".to_owned(), (update, 0)).await {
            Err(error) if error.is(Errno::ENOENT) => Ok(()),
            result => result,
        }
    }
}

/// Returns source and destination (enums ctattr_tuple, ctattr_ip and ctattr_l4proto).
fn decode_tuple(tuple: &[u8]) -> Option<(SocketAddr, SocketAddr)> {
    let (addresses, ports) = (find(tuple, 1)?, find(tuple, 2)?);
    let end = |v4, v6, port| {
        let address = address(find(addresses, v4).or_else(|| find(addresses, v6))?)?;
        Some(SocketAddr::new(address, u16::from_be_bytes(find(ports, port)?.try_into().ok()?)))
    };
    end(1, 3, 2).zip(end(2, 4, 3))
}

fn address(octets: &[u8]) -> Option<IpAddr> {
    let v6 = || <[u8; 16]>::try_from(octets).ok().map(|octets| IpAddr::from(octets).to_canonical());
    <[u8; 4]>::try_from(octets).ok().map(IpAddr::from).or_else(v6)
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

/// Parses `0100007F:0050`. The address is printed as 32-bit words in host byte order.
fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..words.len()).step_by(8) {
        octets.extend(u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    Some(SocketAddr::new(address(&octets)?, u16::from_str_radix(port, 16).ok()?))
}
