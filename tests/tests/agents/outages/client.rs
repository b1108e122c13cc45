//! Clients that keep trying. Each runs on a thread in its namespace until it is dropped.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use socket2::{Domain, Socket, Type};
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::lookup;

use super::server::{BULK, BULK_BYTES, CORRECT};

const TIMEOUT: Duration = Duration::from_secs(2);

/// One attempt of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behaviour {
    /// Connects and sends a request, each with this timeout.
    Request(Duration),
    /// The same over IPv6, whatever the target is.
    Ipv6Request(Duration),
    /// Requests a response that needs full-size packets.
    Bulk,
    /// Connects without a timeout.
    Blocking,
    /// Sends a request on a connection that stays open, without a timeout.
    Session,
    /// Sends a request, and another one after eight idle seconds.
    Pooled,
    /// Resolves the server's name before each request.
    ByName,
    /// Resolves a name of the upstream server before each request.
    ByOutsideName,
    /// Resolves a name that never existed, as search domains make clients do.
    UnknownName,
    Datagram,
    /// Connects and closes, as a health check does.
    Probe,
    /// Connects to a closed port on loopback.
    LoopbackProbe,
    /// Sends data, and expects no response.
    OneWay,
    /// Reads until the server ends the connection.
    Read,
    /// Starts connections to this many ports.
    Scan(u16),
}

impl Behaviour {
    pub(super) const REQUEST: Self = Self::Request(TIMEOUT);
}

/// What a client is configured with.
#[derive(Debug, Clone)]
pub(super) struct Destination {
    pub(super) address: SocketAddr,
    pub(super) ipv6: IpAddr,
    pub(super) name: String,
}

struct State {
    destination: Destination,
    /// When each attempt ended, and whether it succeeded.
    results: Vec<(Instant, bool)>,
}

pub(super) struct Client(Arc<Mutex<State>>);

impl Client {
    pub(super) fn start(
        namespace: &Namespace,
        programs: &[(Behaviour, Duration)],
        destination: Destination,
    ) -> Self {
        let state = Arc::new(Mutex::new(State { destination, results: Vec::new() }));
        for &(behaviour, pause) in programs {
            let namespace = namespace.try_clone().expect("a descriptor");
            let (state, mut session) = (Arc::downgrade(&state), None);
            thread::spawn(move || {
                setns(&namespace, CloneFlags::CLONE_NEWNET).expect("the namespace");
                while let Some(state) = state.upgrade() {
                    let to = state.lock().expect("a lock").destination.clone();
                    let result = attempt(behaviour, &to, &namespace, &mut session);
                    state.lock().expect("a lock").results.push((Instant::now(), result.is_ok()));
                    drop(state);
                    thread::sleep(pause);
                }
            });
        }
        Self(state)
    }

    pub(super) fn aim(&self, address: SocketAddr) {
        self.0.lock().expect("a lock").destination.address = address;
    }

    /// Returns the numbers of successes and of failures since a time.
    pub(super) fn results_since(&self, since: Instant) -> (usize, usize) {
        let state = self.0.lock().expect("a lock");
        let count = |is_ok| state.results.iter().filter(|it| it.0 > since && it.1 == is_ok).count();
        (count(true), count(false))
    }
}

fn connect(to: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

fn exchange(mut stream: &TcpStream, request: u8) -> io::Result<()> {
    let mut response = vec![0; if request == BULK { BULK_BYTES } else { 1 }];
    stream.write_all(&[request])?;
    stream.read_exact(&mut response)?;
    if response[0] == CORRECT { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

fn attempt(
    behaviour: Behaviour,
    Destination { address, ipv6, name }: &Destination,
    namespace: &Namespace,
    session: &mut Option<TcpStream>,
) -> io::Result<()> {
    let (to, port) = (*address, address.port());
    let request = |to, timeout| exchange(&connect(to, timeout)?, 0);
    let by_name = |name: &str| {
        let answer = lookup::Client::inside(namespace, lookup::SERVER, None)?.ask(name, TIMEOUT)?;
        let found = answer.and_then(|it| it.addresses.first().copied());
        request((found.ok_or(io::ErrorKind::NotFound)?, port).into(), TIMEOUT)
    };
    match behaviour {
        Behaviour::Request(timeout) => request(to, timeout),
        Behaviour::Ipv6Request(timeout) => request((*ipv6, port).into(), timeout),
        Behaviour::Bulk => exchange(&connect(to, TIMEOUT)?, BULK),
        Behaviour::Blocking => exchange(&TcpStream::connect(to)?, 0),
        Behaviour::Session => {
            let stream = session.take().map_or_else(|| TcpStream::connect(to), Ok)?;
            exchange(&stream, 0).map(|()| *session = Some(stream))
        }
        Behaviour::Pooled => {
            let stream = connect(to, Duration::from_secs(3))?;
            exchange(&stream, 0)?;
            thread::sleep(Duration::from_secs(8));
            exchange(&stream, 0)
        }
        Behaviour::ByName => by_name(name),
        Behaviour::ByOutsideName => by_name(&format!("{}.test", to.ip())),
        Behaviour::UnknownName => by_name(&format!("{name}.example.test")),
        Behaviour::Datagram => {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.connect(to)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            socket.send(&[0]).and_then(|_| socket.recv(&mut [0])).map(drop)
        }
        Behaviour::Probe => connect(to, TIMEOUT).map(drop),
        Behaviour::LoopbackProbe => connect((Ipv4Addr::LOCALHOST, 9).into(), TIMEOUT).map(drop),
        Behaviour::OneWay => {
            let mut stream = connect(to, TIMEOUT)?;
            stream.write_all(&[0]).map(|()| thread::sleep(TIMEOUT))
        }
        Behaviour::Read => connect(to, TIMEOUT)?.read_to_end(&mut Vec::new()).map(drop),
        Behaviour::Scan(ports) => (1..=ports).try_for_each(|port| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
            drop(socket.connect(&SocketAddr::new(to.ip(), port).into()));
            Ok(())
        }),
    }
}
