//! Reserves published host ports by binding a socket to each port.
//!
//! Weft then detects a port that another program uses, and other programs cannot bind Weft's ports.
//! DNAT redirects the traffic before it reaches the socket. Any connection that still arrives is
//! refused, because the socket does not listen.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, Backlog, Shutdown, SockFlag, SockType, SockaddrIn, SockaddrIn6, SockaddrStorage,
    bind, getsockname, listen, setsockopt, shutdown, socket, sockopt,
};
use weft_api::EndpointId;
use weft_collections::SortedMap;
use weft_planner::publish::{HostPort, PortRequest, Protocol, PublishedPort};

use super::error::NetlinkError;
use super::namespace::{Namespace, visit};

/// How many ephemeral ports are tried. The kernel picks a port that is free on the first address,
/// but the port may be taken on the other addresses.
const ATTEMPTS_MAX: usize = 64;

/// The socket that reserves a port; `None` for SCTP. SCTP sockets need a kernel module, so Weft
/// does not reserve SCTP ports or ask the kernel for a free one.
type Holder = Option<OwnedFd>;
type Reservations = SortedMap<PublishedPort, Holder>;

/// The ports held for each endpoint.
#[derive(Debug, Default)]
pub(crate) struct Ports(SortedMap<EndpointId, Reservations>);

impl Ports {
    /// Chooses and reserves a host port for each request. Matching ports that the endpoint already
    /// holds are reused. After a failure, no new port is reserved.
    pub(crate) fn choose(
        &mut self,
        host: &Namespace,
        endpoint: EndpointId,
        requests: &[PortRequest],
    ) -> Result<Vec<PublishedPort>, NetlinkError> {
        let held = self.0.get(&endpoint);
        let mut fresh = SortedMap::new();
        let mut chosen = Vec::new();
        for request in requests {
            if let Some(kept) = held.and_then(|held| kept(held, request)) {
                chosen.extend(kept);
                continue;
            }
            let (host_port, ports) = visit(host, || choose(request, held))??;
            chosen.extend(at_all(request, host_port));
            fresh.extend(ports);
        }
        self.0.entry(endpoint).or_default().extend(fresh);
        Ok(chosen)
    }

    /// Reserves exactly these ports for an endpoint. After a failure, earlier reservations stay.
    pub(crate) fn hold(
        &mut self,
        host: &Namespace,
        endpoint: EndpointId,
        ports: &BTreeSet<PublishedPort>,
    ) -> Result<(), NetlinkError> {
        let held = self.0.entry(endpoint).or_default();
        held.retain(|port, _| ports.contains(port));
        for port in ports.iter().filter(|port| !held.contains_key(port)).collect::<Vec<_>>() {
            let at = SocketAddr::new(port.host, port.host_port);
            let holder = visit(host, || hold(port.protocol, at))??;
            held.insert(*port, holder);
        }
        Ok(())
    }

    /// Releases an endpoint's ports.
    pub(crate) fn release(&mut self, endpoint: EndpointId) {
        self.0.remove(&endpoint);
    }
}

/// Finds a reserved port that satisfies the request on all of its addresses.
fn kept(held: &Reservations, request: &PortRequest) -> Option<Vec<PublishedPort>> {
    let (host, to) = request.addresses.first()?;
    let fits = |port: &&PublishedPort| {
        let range = match &request.host_port {
            HostPort::Any => true,
            HostPort::FirstOf(range) => range.contains(&port.host_port),
        };
        range
            && (port.protocol, port.port) == (request.protocol, request.port)
            && (port.host, port.to) == (*host, *to)
    };
    held.keys().filter(fits).find_map(|first| {
        let ports: Vec<_> = at_all(request, first.host_port).collect();
        ports.iter().all(|port| held.contains_key(port)).then_some(ports)
    })
}

fn at_all(request: &PortRequest, host_port: u16) -> impl Iterator<Item = PublishedPort> {
    request.addresses.iter().map(move |(host, to)| PublishedPort {
        protocol: request.protocol,
        host: *host,
        host_port,
        to: *to,
        port: request.port,
    })
}

/// Chooses and reserves a host port for one request. Call it in the host's namespace.
fn choose(
    request: &PortRequest,
    held: Option<&Reservations>,
) -> Result<(u16, Reservations), NetlinkError> {
    let mut refused = None;
    let mut attempt = |port: u16| match hold_at_all(request, port, held) {
        Err(error @ NetlinkError::PortTaken { .. }) => {
            refused = Some(error);
            None
        }
        settled => Some(settled.map(|fresh| (port, fresh))),
    };
    let chosen = match &request.host_port {
        HostPort::FirstOf(range) => range.clone().find_map(attempt),
        HostPort::Any => {
            let host = request.addresses.first().map(|(host, _)| *host);
            let mut offers = (0..ATTEMPTS_MAX).filter_map(|_| offered(request.protocol, host?));
            offers.find_map(&mut attempt)
        }
    };
    if let Some(settled) = chosen {
        return settled;
    }
    let doing = format!("choose a host port for {} {}", request.protocol, request.port);
    let none = || NetlinkError::io(doing, Errno::EADDRNOTAVAIL);
    Err(refused.unwrap_or_else(none))
}

/// Gets a free ephemeral port from the kernel, without reserving it. The caller must bind the port
/// by number, because a TCP socket that was bound to port 0 loses its port when it stops listening.
fn offered(protocol: Protocol, host: IpAddr) -> Option<u16> {
    let probe = socket_for(protocol, host).ok().flatten()?;
    bind(probe.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(host, 0))).ok()?;
    let name: SockaddrStorage = getsockname(probe.as_raw_fd()).ok()?;
    let v4 = name.as_sockaddr_in().map(SockaddrIn::port);
    v4.or_else(|| name.as_sockaddr_in6().map(SockaddrIn6::port))
}

/// Reserves one port on all addresses of the request, except where the endpoint already holds it.
fn hold_at_all(
    request: &PortRequest,
    host_port: u16,
    held: Option<&Reservations>,
) -> Result<Reservations, NetlinkError> {
    let is_new = |port: &PublishedPort| held.is_none_or(|held| !held.contains_key(port));
    let fresh = at_all(request, host_port).filter(is_new).map(|port| {
        let holder = hold(port.protocol, SocketAddr::new(port.host, host_port));
        holder.map(|holder| (port, holder))
    });
    fresh.collect()
}

fn hold(protocol: Protocol, at: SocketAddr) -> Result<Holder, NetlinkError> {
    bind_port(protocol, at).map_err(|errno| refusal(protocol, at, errno))
}

/// Reserves a port by binding a socket.
///
/// TCP uses `SO_REUSEADDR`, because connections of the port's previous user may linger. With that
/// option only `listen` detects a conflict, so the socket listens briefly. The option is then
/// cleared, so that no other socket can listen on the port. UDP never uses the option.
pub(crate) fn bind_port(protocol: Protocol, at: SocketAddr) -> nix::Result<Holder> {
    let Some(holder) = socket_for(protocol, at.ip())? else { return Ok(None) };
    let shares = protocol == Protocol::Tcp;
    setsockopt(&holder, sockopt::ReuseAddr, &shares)?;
    bind(holder.as_raw_fd(), &SockaddrStorage::from(at))?;
    if shares {
        listen(&holder, Backlog::new(1)?)?;
        shutdown(holder.as_raw_fd(), Shutdown::Read)?;
        setsockopt(&holder, sockopt::ReuseAddr, &false)?;
    }
    Ok(Some(holder))
}

pub(crate) fn refusal(protocol: Protocol, at: SocketAddr, errno: Errno) -> NetlinkError {
    match errno {
        Errno::EADDRINUSE => NetlinkError::PortTaken { protocol, at },
        errno => NetlinkError::io(format!("reserve {protocol} port `{at}`"), errno),
    }
}

fn socket_for(protocol: Protocol, host: IpAddr) -> nix::Result<Holder> {
    let kind = match protocol {
        Protocol::Tcp => SockType::Stream,
        Protocol::Udp => SockType::Datagram,
        Protocol::Sctp => return Ok(None),
    };
    let family = if host.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let made = socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;
    if host.is_ipv6() {
        setsockopt(&made, sockopt::Ipv6V6Only, &true)?;
    }
    Ok(Some(made))
}
