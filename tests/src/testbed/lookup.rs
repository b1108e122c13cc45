//! A DNS client that queries as a program in a container does.

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, ResourceRecord, TYPE};
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::{PATIENCE, Server};

/// The DNS server address inside containers.
pub const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);

/// A DNS response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The response code.
    pub code: RCODE,
    /// The addresses, in response order.
    pub addresses: Vec<IpAddr>,
    /// The round-trip time.
    pub took: Duration,
}

/// Starts a name server that resolves every name to its own address.
///
/// # Panics
/// The port is in use.
pub fn name_server(namespace: &Namespace, address: IpAddr) -> Server {
    let socket = run_in(namespace, || UdpSocket::bind((address, 53)));
    let socket = socket.expect("the namespace").expect("a free port");
    socket.set_nonblocking(true).expect("a socket option");
    let IpAddr::V4(address) = address else { panic!("{address} is no IPv4 address") };
    Server::poll(socket, move |socket| {
        let mut query = [0; 512];
        let Ok((length, client)) = socket.recv_from(&mut query) else { return false };
        let mut reply = Packet::parse(&query[..length]).expect("a query").into_reply();
        let name = reply.questions[0].qname.clone();
        reply.answers.push(ResourceRecord::new(name, CLASS::IN, 0, RData::A(address.into())));
        socket.send_to(&reply.build_bytes_vec().expect("a reply"), client).is_ok()
    })
}

/// Returns the first address to which a container resolves a name.
///
/// # Panics
/// The container gets no response.
pub fn resolve(container: &Namespace, name: &str) -> Option<IpAddr> {
    let client = Client::inside(container, SERVER, None).expect("a socket");
    client.ask(name, PATIENCE).expect("a query").expect("a response").addresses.first().copied()
}

/// A DNS client with one UDP socket.
#[derive(Debug)]
pub struct Client {
    socket: UdpSocket,
    /// The id of the last query. A response with another id is a late response to an earlier query.
    asked: Cell<u16>,
}

impl Client {
    /// Creates a client in a namespace. If `mark` is the packet mark of Weft's resolver, queries
    /// are not redirected to that resolver, and reach the original DNS server.
    ///
    /// # Errors
    /// The namespace cannot be entered.
    pub fn inside(
        namespace: &Namespace,
        server: SocketAddr,
        mark: Option<u32>,
    ) -> io::Result<Self> {
        let open = || {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            if let Some(mark) = mark {
                setsockopt(&socket, sockopt::Mark, &mark)?;
            }
            socket.connect(server)?;
            Ok::<_, io::Error>(socket)
        };
        let socket = run_in(namespace, open).map_err(io::Error::other)??;
        Ok(Self { socket, asked: Cell::new(0) })
    }

    /// Queries A records. Returns `None` on timeout.
    ///
    /// # Errors
    /// The query cannot be sent.
    pub fn ask(&self, name: &str, timeout: Duration) -> io::Result<Option<Answer>> {
        self.ask_for(name, TYPE::A, timeout)
    }

    /// Like [`Client::ask`], for A or AAAA records.
    pub(crate) fn ask_for(
        &self,
        name: &str,
        kind: TYPE,
        timeout: Duration,
    ) -> io::Result<Option<Answer>> {
        self.asked.set(self.asked.get().wrapping_add(1));
        let mut query = Packet::new_query(self.asked.get());
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        let name = Name::new(name).map_err(io::Error::other)?;
        query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
        let query = query.build_bytes_vec().map_err(io::Error::other)?;
        self.socket.set_read_timeout(Some(timeout))?;
        let begin = Instant::now();
        self.socket.send(&query)?;
        let mut answer = [0; 4096];
        while let Ok(length) = self.socket.recv(&mut answer) {
            let took = begin.elapsed();
            if answer[..2] == query[..2] {
                let answer = Packet::parse(&answer[..length]).map_err(io::Error::other)?;
                let addresses = answer.answers.iter().filter_map(|record| {
                    if let RData::AAAA(aaaa) = &record.rdata {
                        return Some(IpAddr::V6(aaaa.address.into()));
                    }
                    let RData::A(a) = &record.rdata else { return None };
                    Some(IpAddr::from(Ipv4Addr::from(a.address)))
                });
                let (code, addresses) = (answer.rcode(), addresses.collect());
                return Ok(Some(Answer { code, addresses, took }));
            }
        }
        Ok(None)
    }
}
