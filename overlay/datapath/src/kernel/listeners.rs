//! Reads a namespace's TCP listeners through sock_diag(7), as `ss --listening --tcp` does.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::Socket;
use nix::libc::{
    AF_INET, AF_INET6, ENOENT, EPROTONOSUPPORT, IPPROTO_TCP, MSG_DONTWAIT, NETLINK_SOCK_DIAG,
};
use tokio::net::TcpSocket;

use super::message::{NLMSG_DONE, NLMSG_ERROR};
use super::namespace::{Namespace, visit};

pub(super) const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The lengths of `nlmsghdr`, and of that header with `inet_diag_req_v2` or `inet_diag_msg`.
pub(super) const HEADER_LEN: usize = 16;
pub(super) const REQUEST_LEN: usize = HEADER_LEN + 56;
const RESPONSE_LEN: usize = HEADER_LEN + 72;
/// A bit mask of the states of a connection in an accept queue: `ESTABLISHED` and `CLOSE_WAIT`.
const QUEUED_STATES: u32 = (1 << 1) | (1 << 8);

/// The state of a TCP port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listener {
    /// No socket listens, or the kernel lacks sock_diag. A redirect may still serve the port.
    Invisible,
    /// A socket listens, and its accept queue has room.
    Ready,
    /// The accept queue is full. The value is the sorted socket cookies of the queued connections.
    Full(Vec<u64>),
}

/// Observes the listeners of one namespace, and keeps that namespace alive.
#[derive(Debug)]
pub struct Listeners {
    namespace: Namespace,
    socket: Option<Socket>,
}

impl Listeners {
    /// Takes the namespace. The first lookup opens the netlink socket.
    pub const fn new(namespace: Namespace) -> Self {
        Self { namespace, socket: None }
    }

    /// Returns whether the namespace is still at the path from which it was opened.
    pub fn is_current(&self) -> bool {
        self.namespace.path().metadata().is_ok_and(|file| file.ino() == self.namespace.inode())
    }

    /// Creates a socket in the namespace that can connect to `to`.
    ///
    /// # Errors
    /// The namespace cannot be entered, or the process has no descriptor left.
    pub fn tcp_socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        let open = if to.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
        visit(&self.namespace, open).map_err(io::Error::other)?
    }

    /// Finds the listener that would receive a connection to `at`. The kernel's own lookup covers
    /// wildcard addresses and `IPV6_V6ONLY`.
    ///
    /// # Errors
    /// The netlink socket cannot be opened, or the request failed.
    pub fn find(&mut self, at: SocketAddr) -> io::Result<Listener> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => {
                let open = || Socket::new(NETLINK_SOCK_DIAG);
                match visit(&self.namespace, open).map_err(io::Error::other)? {
                    Err(error) if error.raw_os_error() == Some(EPROTONOSUPPORT) => {
                        return Ok(Listener::Invisible);
                    }
                    opened => opened?,
                }
            }
        };
        // After an error, the socket is closed, because it may hold unread responses.
        let listener = Self::look_up(&socket, at)?;
        self.socket = Some(socket);
        Ok(listener)
    }

    fn look_up(socket: &Socket, at: SocketAddr) -> io::Result<Listener> {
        let (mut full_family, mut cookies) = (None, Vec::new());
        let family = if at.is_ipv4() { AF_INET } else { AF_INET6 } as u8;
        let found = request(socket, 0, family, at, &mut |listener| {
            let (queued, backlog) = (word(listener, 56), word(listener, 60));
            full_family = (queued > backlog).then_some(listener[0]);
        });
        match found {
            Err(error) if error.raw_os_error() == Some(ENOENT) => return Ok(Listener::Invisible),
            found => found?,
        }
        let Some(family) = full_family else { return Ok(Listener::Ready) };
        request(socket, NLM_F_DUMP, family, at, &mut |connection| {
            let cookie = u64::from(word(connection, 44)) | (u64::from(word(connection, 48)) << 32);
            // A connection has no inode until it is accepted.
            if word(connection, 68) == 0 {
                cookies.push(cookie);
            }
        })?;
        cookies.sort_unstable();
        Ok(Listener::Full(cookies))
    }
}

/// Parses a socket address of `/proc/net`, such as `0100007F:0050`. The address is printed as
/// 32-bit words in host byte order.
pub fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..ip.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

/// Looks up a listener, or dumps the connections of its port. A lookup ignores the request's
/// states, and a dump ignores its address.
fn request(
    socket: &Socket,
    flags: u16,
    family: u8,
    at: SocketAddr,
    each: &mut dyn FnMut(&[u8]),
) -> io::Result<()> {
    let mut request = [0; REQUEST_LEN];
    let mut put = |at: usize, bytes: &[u8]| request[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &(REQUEST_LEN as u32).to_ne_bytes());
    put(4, &SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    put(6, &(NLM_F_REQUEST | flags).to_ne_bytes());
    put(HEADER_LEN, &[family, IPPROTO_TCP as u8]);
    put(HEADER_LEN + 4, &QUEUED_STATES.to_ne_bytes());
    put(HEADER_LEN + 8, &at.port().to_be_bytes());
    match at.ip() {
        IpAddr::V4(ip) => put(HEADER_LEN + 12, &ip.octets()),
        IpAddr::V6(ip) => put(HEADER_LEN + 12, &ip.octets()),
    }
    // `INET_DIAG_NOCOOKIE`.
    put(HEADER_LEN + 48, &[0xff; 8]);
    exchange(socket, &request, flags, each)
}

/// Passes each `inet_diag_msg` of the response to `each`. `flags` are those of the request, besides
/// `NLM_F_REQUEST`. The kernel responds during the system calls, so none blocks.
pub(super) fn exchange(
    socket: &Socket,
    request: &[u8],
    flags: u16,
    each: &mut dyn FnMut(&[u8]),
) -> io::Result<()> {
    socket.send(request, MSG_DONTWAIT)?;
    let mut buffer = [0; 8192];
    loop {
        let length = socket.recv(&mut buffer, MSG_DONTWAIT)?;
        let mut rest = &buffer[..length];
        while rest.len() > HEADER_LEN {
            let length = word(rest, 0) as usize;
            if matches!(u16::from_ne_bytes([rest[4], rest[5]]), NLMSG_ERROR | NLMSG_DONE) {
                let errno = word(rest, HEADER_LEN).cast_signed().saturating_neg();
                return if errno == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(errno)) };
            }
            let message = rest.get(..length).filter(|_| length >= RESPONSE_LEN);
            each(&message.ok_or(io::ErrorKind::InvalidData)?[HEADER_LEN..]);
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        if flags == 0 {
            return Ok(());
        }
    }
}

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes[at..].first_chunk().map_or(0, |word| u32::from_ne_bytes(*word))
}
