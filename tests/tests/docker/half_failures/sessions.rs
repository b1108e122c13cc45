//! TCP connections and UDP flows that were opened before a fault.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use socket2::Type;
use weft_tests::failover::Route;
use weft_tests::failover::engines::{Client, Deployment};
use weft_tests::testbed::{PATIENCE, reporter};

use super::model::{Ranking, Server};
use super::{Verdict, ensure};

/// So many attempts miss one of five backends once in 10^7 times.
const ATTEMPTS: usize = 72;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Session<S> {
    pub(super) route: Route,
    /// The ID of the first backend that responded.
    pub(super) backend: String,
    socket: S,
}

/// What follows a segment on an open connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reaction {
    Data,
    Reset,
    Nothing,
}

/// UDP flows that send until this value is dropped.
pub(super) struct Flows(Arc<Mutex<Vec<Flow>>>);

struct Flow {
    session: Session<UdpSocket>,
    /// The first reply, and each reply from another backend than the previous one.
    replies: Vec<(Instant, String)>,
}

/// Opens one session to each backend that a route's clients reach.
fn open<S>(
    deployment: &Deployment,
    routes: [Route; 2],
    attempt: impl Fn(&Client) -> (S, String),
) -> Vec<Session<S>> {
    let mut sessions = Vec::new();
    let clients = [std::slice::from_ref(&deployment.inside), &deployment.outside];
    for (route, clients) in routes.into_iter().zip(clients) {
        let mut missing = Vec::from_iter(deployment.backends.iter().map(|backend| &backend.id));
        for client in clients.iter().cycle().take(ATTEMPTS) {
            let (socket, backend) = attempt(client);
            if let Some(index) = missing.iter().position(|id| **id == backend) {
                missing.swap_remove(index);
                sessions.push(Session { route, backend, socket });
            }
            if missing.is_empty() {
                break;
            }
        }
    }
    sessions
}

fn connect(client: &Client, timeout: Duration) -> std::io::Result<TcpStream> {
    let socket = client.socket(Type::STREAM);
    socket.connect_timeout(&client.destination.into(), timeout)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    Ok(socket.into())
}

pub(super) fn open_tcp(deployment: &Deployment) -> Vec<Session<TcpStream>> {
    open(deployment, [Route::VirtualTcp, Route::PublishedTcp], |client| {
        let stream = connect(client, PATIENCE).expect("a connection before the fault");
        let backend = reporter::report_of(&stream).expect("a response before the fault").server;
        (stream, backend)
    })
}

pub(super) fn open_udp(deployment: &Deployment) -> Vec<Session<UdpSocket>> {
    open(deployment, [Route::VirtualUdp, Route::PublishedUdp], |client| {
        let socket = UdpSocket::from(client.socket(Type::DGRAM));
        socket.connect(client.destination).expect("a route");
        let backend = reporter::udp(&socket, 1, PATIENCE).expect("a reply before the fault").server;
        (socket, backend)
    })
}

/// Opens a connection on each route to a service whose only backend does not run at the moment.
pub(super) fn open_waiting(deployment: &Deployment) -> Verdict<Vec<Session<TcpStream>>> {
    let clients = [&deployment.inside, &deployment.outside[0]];
    let open = |(route, client)| {
        let socket = connect(client, PATIENCE / 4);
        let socket = socket.map_err(|error| format!("{route:?}: a client cannot wait: {error}"))?;
        Ok(Session { route, backend: deployment.backends[0].id.clone(), socket })
    };
    [Route::VirtualTcp, Route::PublishedTcp].into_iter().zip(clients).map(open).collect()
}

impl Session<TcpStream> {
    /// Sends one byte, and waits for the reaction. A FIN is no reaction, because a client that does
    /// not read its idle socket misses it.
    pub(super) fn send(&self, timeout: Duration) -> Reaction {
        let (mut stream, deadline) = (&self.socket, Instant::now() + timeout);
        stream.set_nonblocking(true).expect("a socket option");
        if stream.write_all(b"?").is_err() {
            return Reaction::Reset;
        }
        loop {
            let is_late = Instant::now() > deadline;
            match stream.read(&mut [0; 100]) {
                Ok(1..) => return Reaction::Data,
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Reaction::Reset,
                _ if stream.take_error().expect("a socket").is_some() => return Reaction::Reset,
                _ if is_late => return Reaction::Nothing,
                _ => sleep(POLL_INTERVAL),
            }
        }
    }
}

impl Flows {
    pub(super) fn start(sessions: Vec<Session<UdpSocket>>) -> Self {
        let flow = |session: Session<UdpSocket>| {
            session.socket.set_nonblocking(true).expect("a socket option");
            Flow { session, replies: Vec::new() }
        };
        let flows = Arc::new(Mutex::new(Vec::from_iter(sessions.into_iter().map(flow))));
        let shared = Arc::downgrade(&flows);
        thread::spawn(move || {
            while let Some(flows) = shared.upgrade() {
                flows.lock().expect("no panic").iter_mut().for_each(Flow::exchange);
                sleep(DATAGRAM_INTERVAL);
            }
        });
        Self(flows)
    }

    /// Checks that the flows of selected backends have stayed, and that the others have moved.
    pub(super) fn follow(&self, ranking: &Ranking) -> Verdict {
        for Flow { session, replies } in self.0.lock().expect("no panic").iter() {
            let Session { route, backend, .. } = session;
            let is_right = if ranking.selects(backend) {
                let responds = ranking.condition(backend).server == Server::Responds;
                replies.iter().all(|(_, id)| id == backend) && !(responds && replies.is_empty())
            } else {
                !ranking.is_reliable() || replies.last().is_some_and(|(_, id)| ranking.selects(id))
            };
            ensure(is_right, || {
                let ids = Vec::from_iter(replies.iter().map(|(_, id)| id));
                format!("{route:?}: a flow to {backend} has replies from {ids:?}")
            })?;
        }
        Ok(())
    }

    /// Returns when a backend's flows first got a reply from another one, by route.
    pub(super) fn moves(&self, backend: &str) -> Vec<(Route, Option<Instant>)> {
        let flows = self.0.lock().expect("no panic");
        let moved = |flow: &Flow| flow.replies.iter().find(|it| it.1 != backend).map(|it| it.0);
        let own = flows.iter().filter(|flow| flow.session.backend == backend);
        own.map(|flow| (flow.session.route, moved(flow))).collect()
    }
}

impl Flow {
    fn exchange(&mut self) {
        let mut reply = [0; 100];
        while let Ok(length) = self.session.socket.recv(&mut reply) {
            let reply = String::from_utf8_lossy(&reply[..length]);
            let id = reply.split(' ').next().unwrap_or_default();
            if self.replies.last().is_none_or(|(_, last)| last != id) {
                self.replies.push((Instant::now(), id.to_owned()));
            }
        }
        // An ICMP error for an earlier datagram fails this call.
        let _ = self.session.socket.send(b"?");
    }
}
