//! Real clients and servers. Each request is a unique number, which its server logs and returns.
//! The log also shows a leak in only one direction, and which backend received a request.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use weft_datapath::kernel::namespace::run_in;

use super::scene::{PORTS, Path, Scene};

const BIND_ATTEMPTS: usize = 100;
const BACKLOG: i32 = 1024;
const BUFFER_BYTES: usize = 4 << 20;
const EPHEMERAL_MIN: u16 = 32768;
/// The first byte of a datagram on a path without replies. Docker's proxy can reply from another of
/// the host's addresses, which the client ignores and a policy judges as a new flow.
const NO_REPLY: u8 = 0xff;

static NEXT_REQUEST: AtomicU64 = AtomicU64::new(1);
/// A random source port could continue an earlier flow, which Weft would not record again.
static NEXT_PORT: AtomicU16 = AtomicU16::new(0);

/// A connected socket of either protocol. Unlike a `TcpStream`, this type sends and receives
/// through a shared reference.
type Connection = UdpSocket;

/// A request that a server has received.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    pub(super) server: usize,
    /// The client's address, as the server saw it.
    pub(super) from: IpAddr,
    pub(super) is_answered: bool,
}

#[derive(Debug, Clone, Default)]
struct Log(Arc<Mutex<HashMap<[u8; 8], Arrival>>>);

impl Log {
    fn add(&self, request: [u8; 8], server: usize, from: SocketAddr) {
        let arrival = Arrival { server, from: from.ip().to_canonical(), is_answered: false };
        self.0.lock().expect("a lock").insert(request, arrival);
    }
}

/// The servers of all parties.
#[derive(Debug)]
pub(super) struct Servers {
    log: Log,
    reset: Arc<Notify>,
    tasks: JoinSet<()>,
}

fn bound(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    // An IPv6 address may still be tentative.
    setsockopt(&socket, sockopt::IpFreebind, &true)?;
    // A reset leaves no closing connection behind, whose segments would count as later flows.
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_reuse_address(PORTS.contains(&address.port()))?;
    socket.bind(&address.into())?;
    Ok(socket)
}

impl Servers {
    pub(super) fn start(scene: &Scene) -> Self {
        let (_, limit) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
        setrlimit(Resource::RLIMIT_NOFILE, limit, limit).expect("a socket for each path");
        let (log, reset, mut tasks) = (Log::default(), Arc::new(Notify::new()), JoinSet::new());
        for (server, party) in scene.parties.iter().enumerate() {
            let bind = |address: SocketAddr, kind| {
                let attempt = || run_in(&party.namespace, || bound(address, kind));
                // A process that another test forks holds the previous listener until it executes.
                for _ in 0..BIND_ATTEMPTS {
                    match attempt().expect("the namespace") {
                        Ok(socket) => return socket,
                        Err(_) => std::thread::sleep(Duration::from_millis(50)),
                    }
                }
                attempt().expect("the namespace").expect("a free port")
            };
            for port in PORTS {
                let socket = bind((Ipv6Addr::UNSPECIFIED, port).into(), Type::STREAM);
                socket.listen(BACKLOG).expect("a listener");
                let listener = TcpListener::from_std(socket.into()).expect("a runtime");
                tasks.spawn(serve_tcp(listener, server, log.clone(), reset.clone()));
                // A UDP socket for all addresses could reply from another address.
                for &(address, _) in &party.addresses {
                    let socket = bind((address, port).into(), Type::DGRAM);
                    setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES).expect("a buffer");
                    let socket = UdpSocket::from_std(socket.into()).expect("a runtime");
                    tasks.spawn(serve_udp(socket, server, log.clone()));
                }
            }
        }
        Self { log, reset, tasks }
    }

    /// Closes the servers' ends of all connections.
    pub(super) fn reset(&self) {
        self.reset.notify_waiters();
    }

    /// Frees the ports.
    pub(super) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }

    /// Starts a connection on each path for which the client has a route.
    pub(super) fn probe<'a>(&self, scene: &Scene, paths: &[&'a Path]) -> Vec<Probe<'a>> {
        let mut probes = Vec::new();
        for paths in paths.chunk_by(|one, other| one.client == other.client) {
            let connect_all = || paths.iter().map(|path| connect(path)).collect::<Vec<_>>();
            let sockets = run_in(&scene.parties[paths[0].client].namespace, connect_all);
            for (path, socket) in paths.iter().zip(sockets.expect("the namespace")) {
                let Some(socket) = socket else { continue };
                let socket = Arc::new(Connection::from_std(socket.into()).expect("a runtime"));
                probes.push(Probe::send(path, socket, self.log.clone()));
            }
        }
        probes
    }
}

async fn serve_tcp(listener: TcpListener, server: usize, log: Log, reset: Arc<Notify>) {
    let mut connections = JoinSet::new();
    loop {
        let (mut stream, from) = tokio::select! {
            accepted = listener.accept() => accepted.expect("a connection"),
            () = reset.notified() => {
                connections.abort_all();
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let log = log.clone();
        connections.spawn(async move {
            let mut request = [0; 8];
            while stream.read_exact(&mut request).await.is_ok() {
                log.add(request, server, from);
                // The client detects a lost reply.
                let _ = stream.write_all(&request).await;
            }
            // A trace would report a reset.
            SockRef::from(&stream).set_linger(None).expect("a socket option");
        });
    }
}

async fn serve_udp(socket: UdpSocket, server: usize, log: Log) {
    let mut request = [0; 8];
    loop {
        let (length, from) = socket.recv_from(&mut request).await.expect("a datagram");
        // A trace's datagram is shorter.
        if length == request.len() {
            log.add(request, server, from);
        }
        if request[0] != NO_REPLY {
            // The client detects a lost reply.
            let _ = socket.send_to(&request[..length], from).await;
        }
    }
}

fn connect(path: &Path) -> Option<Socket> {
    let any: IpAddr =
        if path.to.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let kind = if path.is_tcp { Type::STREAM } else { Type::DGRAM };
    let mut ports = (0..1000).map(|_| NEXT_PORT.fetch_add(1, Ordering::Relaxed) | EPHEMERAL_MIN);
    let socket = ports.find_map(|port| bound((any, port).into(), kind).ok()).expect("a free port");
    let error = socket.connect(&path.to.into()).err();
    error.is_none_or(|it| it.raw_os_error() == Some(nix::libc::EINPROGRESS)).then_some(socket)
}

/// One request. Its connection stays open until the probe is dropped.
#[derive(Debug)]
pub(super) struct Probe<'a> {
    pub(super) path: &'a Path,
    request: [u8; 8],
    socket: Arc<Connection>,
    log: Log,
    _task: AbortOnDropHandle<io::Result<()>>,
}

impl<'a> Probe<'a> {
    fn send(path: &'a Path, socket: Arc<Connection>, log: Log) -> Self {
        let mut request = NEXT_REQUEST.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        if !path.has_replies {
            request[0] = NO_REPLY;
        }
        let task = tokio::spawn(exchange(socket.clone(), request, log.clone()));
        Self { path, request, socket, log, _task: AbortOnDropHandle::new(task) }
    }

    /// Sends another request on the same connection.
    pub(super) fn repeat(&self) -> Self {
        Self::send(self.path, self.socket.clone(), self.log.clone())
    }

    pub(super) fn arrival(&self) -> Option<Arrival> {
        self.log.0.lock().expect("a lock").get(&self.request).copied()
    }

    /// Whether the request has come as far as it does without a policy.
    pub(super) fn has_succeeded(&self) -> bool {
        self.arrival().is_some_and(|arrival| arrival.is_answered || !self.path.has_replies)
    }

    pub(super) fn source(&self) -> IpAddr {
        self.socket.local_addr().expect("an address").ip()
    }
}

async fn exchange(socket: Arc<Connection>, request: [u8; 8], log: Log) -> io::Result<()> {
    socket.send(&request).await?;
    let mut reply = [0; 8];
    socket.recv(&mut reply).await?;
    log.0.lock().expect("a lock").entry(reply).and_modify(|arrival| arrival.is_answered = true);
    Ok(())
}
