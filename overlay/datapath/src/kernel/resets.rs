//! Resets the TCP connections that a namespace's servers have accepted, as `ss --kill` does.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::Socket;
use nix::libc::{AF_INET, AF_INET6, ENOENT, ESTALE, IPPROTO_TCP, NETLINK_SOCK_DIAG};

use super::listeners::{HEADER_LEN, REQUEST_LEN, SOCK_DIAG_BY_FAMILY, exchange};
use super::namespace::{Namespace, visit};

const SOCK_DESTROY: u16 = 21;
const ESTABLISHED: u8 = 1;
const LISTEN: u8 = 10;

/// An `inet_diag_sockid`: the local and the remote port, both addresses, an interface and a cookie.
type SocketId = [u8; 48];

struct TcpSocket {
    family: u8,
    state: u8,
    id: SocketId,
}

impl TcpSocket {
    const LOCAL_ADDRESS: usize = 4;
    const REMOTE_ADDRESS: usize = 20;

    const fn local_port(&self) -> [u8; 2] {
        [self.id[0], self.id[1]]
    }

    fn address(&self, offset: usize) -> Option<IpAddr> {
        let bytes = &self.id[offset..];
        if self.family == AF_INET as u8 {
            return bytes.first_chunk::<4>().copied().map(IpAddr::from);
        }
        Some(IpAddr::from(*bytes.first_chunk::<16>()?).to_canonical())
    }
}

/// Resets the connections from other namespaces to these addresses, and returns their number. The
/// namespace's own outgoing connections stay open.
///
/// # Errors
/// The namespace cannot be entered, or the kernel lacks `CONFIG_INET_DIAG_DESTROY`.
pub fn reset_accepted(namespace: &Namespace, addresses: &[IpAddr]) -> io::Result<usize> {
    let open = || Socket::new(NETLINK_SOCK_DIAG);
    let socket = visit(namespace, open).map_err(io::Error::other)??;
    let mut all = Vec::new();
    for family in [AF_INET as u8, AF_INET6 as u8] {
        let dump = request((SOCK_DIAG_BY_FAMILY, NLM_F_DUMP), family, &[0; 48]);
        exchange(&socket, &dump, NLM_F_DUMP, &mut |message| {
            let id = message[4..].first_chunk().copied();
            all.extend(id.map(|id| TcpSocket { family, state: message[1], id }));
        })?;
    }
    let ports =
        Vec::from_iter(all.iter().filter(|it| it.state == LISTEN).map(|it| it.local_port()));
    let is_own = |ip: Option<IpAddr>| ip.is_some_and(|ip| addresses.contains(&ip));
    all.retain(|it| {
        it.state == ESTABLISHED
            && ports.contains(&it.local_port())
            && is_own(it.address(TcpSocket::LOCAL_ADDRESS))
            && !is_own(it.address(TcpSocket::REMOTE_ADDRESS))
    });
    for TcpSocket { family, id, .. } in &all {
        let destroy = request((SOCK_DESTROY, NLM_F_ACK), *family, id);
        match exchange(&socket, &destroy, NLM_F_ACK, &mut |_| {}) {
            // The connection has closed since the dump.
            Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ESTALE)) => {}
            result => result?,
        }
    }
    Ok(all.len())
}

fn request((kind, flags): (u16, u16), family: u8, id: &SocketId) -> Vec<u8> {
    let states: u32 = (1 << ESTABLISHED) | (1 << LISTEN);
    let mut request = (REQUEST_LEN as u32).to_ne_bytes().to_vec();
    request.extend(kind.to_ne_bytes());
    request.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    request.resize(HEADER_LEN, 0);
    request.extend([family, IPPROTO_TCP as u8, 0, 0]);
    request.extend(states.to_ne_bytes());
    request.extend(id);
    request
}
