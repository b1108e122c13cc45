//! Fills the connection tables with real TCP connections.

use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::ops::Range;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockAddr, Socket, Type};
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::PATIENCE;

/// The server's ports.
pub const PORTS: [u16; 4] = [9000, 9001, 9002, 9003];
/// Enough client ports to make an agent evict connections.
pub const TOO_MANY: Range<u16> = 2000..27_500;

/// Connects from each client port to each of [`PORTS`] at an IPv4 address that leads to `server`.
/// Both sockets are then discarded without a packet, so the connection seems idle to the hosts.
///
/// # Panics
/// A connection fails.
pub fn hold(client: &Namespace, client_ports: Range<u16>, to: IpAddr, server: &Namespace) {
    let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let address = |ip, port| SockAddr::from(std::net::SocketAddr::new(ip, port));
    let listen = || PORTS.map(|port| TcpListener::bind((any, port)).expect("a free port"));
    let listeners = run_in(server, listen).expect("the namespace").map(Socket::from);
    let connect_all = || {
        for (listener, port) in listeners.iter().zip(PORTS) {
            listener.set_read_timeout(Some(PATIENCE))?;
            for client_port in client_ports.clone() {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
                // Other programs, such as the resolver, have a few of the ports.
                if socket.bind(&address(any, client_port)).is_err() {
                    continue;
                }
                socket.set_write_timeout(Some(PATIENCE))?;
                let connected = socket.connect(&address(to, port));
                connected.unwrap_or_else(|error| panic!("port {client_port} to {port}: {error}"));
                for end in [listener.accept()?.0, socket] {
                    setsockopt(&end, sockopt::TcpRepair, &1)?;
                }
            }
        }
        std::io::Result::Ok(())
    };
    run_in(client, connect_all).expect("the namespace").expect("all connections open");
}
