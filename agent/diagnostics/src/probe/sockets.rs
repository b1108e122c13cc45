//! Reads the sockets of a namespace from `/proc` (proc_net(5)).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::{fs, io};

use weft_agent_client::views::Protocol;
use weft_datapath::kernel::listeners::parse_socket_address;
use weft_datapath::kernel::namespace::{Namespace, visit};

/// This constant and the following ones are the kernel's socket states
/// (`include/net/tcp_states.h`). An unconnected UDP socket is in the state `CLOSE`.
pub(super) const ESTABLISHED: u8 = 1;
pub(super) const SYN_RECEIVED: u8 = 3;
const CLOSE: u8 = 7;
pub(super) const CLOSE_WAIT: u8 = 8;
const LISTEN: u8 = 10;

const TABLES: &str = "/proc/thread-self/net";

/// One socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
    pub(super) state: u8,
    /// For a TCP listener, the number of connections waiting to be accepted. Otherwise, the number
    /// of bytes waiting to be read.
    pub(super) queued: u64,
    /// The socket's inode. It is 0 while no process has the socket open, as before `accept`.
    pub(super) inode: u64,
}

impl Entry {
    pub(super) const fn is_listener(&self) -> bool {
        matches!(self.state, LISTEN | CLOSE) && self.remote.port() == 0
    }
}

pub(super) fn read<const N: usize>(namespace: &Namespace, files: [&str; N]) -> [String; N] {
    let read = |file| fs::read_to_string(format!("{TABLES}/{file}"));
    // Treat a missing file as empty, because a kernel without IPv6 lacks the IPv6 file.
    visit(namespace, || files.map(|file| read(file).unwrap_or_default()))
        .unwrap_or([const { String::new() }; N])
}

/// Lists the sockets of one protocol, or none if they are unreadable.
pub(super) fn list(namespace: &Namespace, protocol: Protocol) -> Vec<Entry> {
    try_list(namespace, protocol).unwrap_or_default()
}

fn try_list(namespace: &Namespace, protocol: Protocol) -> io::Result<Vec<Entry>> {
    visit(namespace, || read_tables(Path::new(TABLES), protocol)).map_err(io::Error::other)?
}

fn read_tables(directory: &Path, protocol: Protocol) -> io::Result<Vec<Entry>> {
    let [ipv4, ipv6] = if protocol == Protocol::Tcp { ["tcp", "tcp6"] } else { ["udp", "udp6"] };
    let ipv4 = fs::read_to_string(directory.join(ipv4))?;
    let ipv6 = match fs::read_to_string(directory.join(ipv6)) {
        // The kernel has no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read?,
    };
    Ok(ipv4.lines().chain(ipv6.lines()).filter_map(parse).collect())
}

/// Lists the addresses at which sockets wait for TCP connections or for UDP datagrams.
///
/// # Errors
/// The namespace cannot be entered, or its tables are unreadable.
pub fn listeners(namespace: &Namespace, protocol: Protocol) -> io::Result<Vec<SocketAddr>> {
    let all = try_list(namespace, protocol)?;
    Ok(all.iter().filter(|it| it.is_listener()).map(|it| it.local).collect())
}

/// Lists the established TCP connections, each as its client and its server.
pub fn tcp_connections(namespace: &Namespace) -> Vec<(SocketAddr, SocketAddr)> {
    let all = list(namespace, Protocol::Tcp);
    let listeners = all.iter().filter(|entry| entry.state == LISTEN);
    let ports: BTreeSet<u16> = listeners.map(|entry| entry.local.port()).collect();
    let ends = |&Entry { local, remote, .. }| {
        if ports.contains(&local.port()) { (remote, local) } else { (local, remote) }
    };
    all.iter().filter(|entry| entry.state == ESTABLISHED).map(ends).collect()
}

fn parse(line: &str) -> Option<Entry> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    Some(Entry {
        local: parse_socket_address(fields.get(1)?)?,
        remote: parse_socket_address(fields.get(2)?)?,
        state: u8::from_str_radix(fields.get(3)?, 16).ok()?,
        queued: u64::from_str_radix(fields.get(4)?.split_once(':')?.1, 16).ok()?,
        inode: fields.get(9)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_kernels_table_shows_a_connection_that_waits_to_be_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let _client = TcpStream::connect(local).unwrap();
        let table = fs::read_to_string("/proc/self/net/tcp").unwrap();
        let ours: Vec<_> = table.lines().filter_map(parse).filter(|of| of.local == local).collect();
        assert!(ours.iter().any(|entry| entry.is_listener() && entry.queued == 1), "{ours:?}");
        assert!(ours.iter().any(|entry| entry.state == ESTABLISHED && entry.inode == 0));
    }

    #[test]
    fn an_unreadable_table_is_not_an_empty_one() {
        assert!(read_tables(Path::new("/proc/self/fdinfo"), Protocol::Tcp).is_err());
        assert!(read_tables(Path::new(TABLES), Protocol::Tcp).is_ok());
    }
}
