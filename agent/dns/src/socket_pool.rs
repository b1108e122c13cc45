//! The UDP sockets from which one container's queries are forwarded.
//!
//! Every query has a new random source port (RFC 5452). With a fixed port, conntrack would also
//! keep sending queries to the old port of a restarted engine. A disconnected socket gives up its
//! port, so the socket itself can be reused.

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use nix::sched::{CloneFlags, setns};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use weft_datapath::firewall::dns_redirect::MARK;
use weft_datapath::kernel::namespace::Namespace;

use super::sockets::{DNS, SERVER};

/// Clients usually query A and AAAA records at the same time.
const IDLE_MAX: usize = 2;

/// How a query reaches a name server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Host,
    Container,
    /// From the container, without the redirection to this resolver.
    Engine,
}

/// A socket is reused only for the same route and address family.
type Kind = (Route, Domain);

#[derive(Debug)]
pub(super) struct SocketPool {
    namespace: Arc<Namespace>,
    idle: Mutex<Vec<(Kind, UdpSocket)>>,
}

/// A connected socket, which returns to its pool when it is dropped.
pub(super) struct Lease<'a> {
    pool: &'a SocketPool,
    kind: Kind,
    socket: Option<UdpSocket>,
}

impl SocketPool {
    pub(super) fn new(namespace: Arc<Namespace>) -> Self {
        Self { namespace, idle: Mutex::default() }
    }

    pub(super) fn connect_to_engine(&self) -> io::Result<Lease<'_>> {
        self.connect(Route::Engine, (SERVER, DNS).into())
    }

    pub(super) fn connect(&self, route: Route, server: SocketAddr) -> io::Result<Lease<'_>> {
        let kind = (route, Domain::for_address(server));
        let idle = self.idle().extract_if(.., |(other, _)| *other == kind).next();
        let socket = match idle {
            Some((_, socket)) => socket,
            None => UdpSocket::from_std(self.open(kind, Type::DGRAM)?.into())?,
        };
        SockRef::from(&socket).connect(&server.into())?;
        Ok(Lease { pool: self, kind, socket: Some(socket) })
    }

    /// Creates a non-blocking socket.
    pub(super) fn open(&self, (route, domain): Kind, transport: Type) -> io::Result<Socket> {
        let open = || Socket::new(domain, transport.nonblocking(), None);
        let socket = if route == Route::Host { open() } else { self.in_container(open) }?;
        if route == Route::Engine {
            socket.set_mark(MARK)?;
        }
        Ok(socket)
    }

    /// Enters the namespace on the calling thread, because a new thread costs more than a query.
    fn in_container(&self, open: impl FnOnce() -> io::Result<Socket>) -> io::Result<Socket> {
        static HOST: OnceLock<Namespace> = OnceLock::new();
        let host = if let Some(host) = HOST.get() {
            host
        } else {
            let current = Namespace::current().map_err(io::Error::other)?;
            HOST.get_or_init(|| current)
        };
        setns(&*self.namespace, CloneFlags::CLONE_NEWNET)?;
        let socket = open();
        // A panic ends the resolver, so no other container's query can leave from this namespace.
        setns(host, CloneFlags::CLONE_NEWNET).expect("a thread can return to its own namespace");
        socket
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Kind, UdpSocket)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Deref for Lease<'_> {
    type Target = UdpSocket;

    fn deref(&self) -> &UdpSocket {
        self.socket.as_ref().expect("only `drop` takes the socket")
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let Some(socket) = self.socket.take().filter(disconnect) else { return };
        let mut idle = self.pool.idle();
        idle.truncate(IDLE_MAX - 1);
        idle.insert(0, (self.kind, socket));
    }
}

/// Releases a socket's port. Returns false if a datagram or an error is still queued, which the
/// next query must not receive.
fn disconnect(socket: &UdpSocket) -> bool {
    let empty = io::ErrorKind::WouldBlock;
    // This clears the runtime's readiness flag, which saves the next query a system call.
    let _ = socket.try_io::<()>(Interest::READABLE, || Err(empty.into()));
    rustix::net::connect_unspec(socket).is_ok()
        && SockRef::from(socket)
            .recv(&mut [MaybeUninit::uninit()])
            .is_err_and(|e| e.kind() == empty)
}
