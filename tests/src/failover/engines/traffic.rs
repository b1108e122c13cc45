//! Clients that start new requests at a steady rate. The results can be read while they run.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{MissedTickBehavior, interval, timeout};
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::Deployment;
use crate::failover::Route;

const INTERVAL: Duration = Duration::from_millis(60);
/// This limits the open sockets of a cluster to about 400.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// Each UDP request has its own source port, because a recent port would continue its flow.
const UDP_PORTS: std::ops::Range<u16> = 10_000..30_000;

/// A source address in a namespace, and the address that it connects to.
#[derive(Debug, Clone)]
pub struct Client {
    namespace: Arc<Namespace>,
    /// The source address.
    pub source: Ipv4Addr,
    /// A virtual IP or a published port.
    pub destination: SocketAddr,
}

/// The state of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// No packet has returned.
    Silent,
    /// The TCP handshake has succeeded, and no response has arrived.
    Connected,
    /// The container with this short ID has responded.
    Response(String),
    /// The request has failed before its timeout.
    Error(io::ErrorKind),
}

/// A new TCP connection or UDP flow.
#[derive(Debug, Clone)]
pub struct Request {
    /// The route, which is never [`Route::Dns`].
    pub route: Route,
    /// The source address.
    pub source: Ipv4Addr,
    /// When the request started.
    pub start: Instant,
    /// The result so far.
    pub outcome: Outcome,
}

type Log = Mutex<Vec<Request>>;

/// The running clients. They stop when this value is dropped.
#[derive(Debug)]
pub struct Traffic {
    log: Arc<Log>,
}

impl Client {
    pub(super) fn new(namespace: &Namespace, source: Ipv4Addr, destination: SocketAddr) -> Self {
        Self { namespace: Arc::new(namespace.try_clone().expect("a handle")), source, destination }
    }

    /// Opens a socket with the client's source address.
    ///
    /// # Panics
    /// The socket cannot be opened.
    pub fn socket(&self, kind: Type) -> Socket {
        let open = || Socket::new(Domain::IPV4, kind, None);
        let socket = run_in(&self.namespace, open).expect("the namespace").expect("a socket");
        socket.bind(&SocketAddr::from((self.source, 0)).into()).expect("a free port");
        socket
    }
}

impl Traffic {
    /// The routes of the requests.
    pub const ROUTES: [Route; 4] =
        [Route::VirtualTcp, Route::VirtualUdp, Route::PublishedTcp, Route::PublishedUdp];

    /// Starts about 17 requests per second on each route.
    pub fn start(deployment: &Deployment) -> Self {
        let log = Arc::default();
        for (clients, routes) in [
            (vec![deployment.inside.clone()], [Route::VirtualTcp, Route::VirtualUdp]),
            (deployment.outside.clone(), [Route::PublishedTcp, Route::PublishedUdp]),
        ] {
            let log = Arc::downgrade(&log);
            thread::spawn(move || {
                let run = || {
                    let runtime =
                        tokio::runtime::Builder::new_current_thread().enable_all().build();
                    runtime.expect("a runtime").block_on(send(&clients, routes, &log));
                };
                run_in(&clients[0].namespace, run).expect("the namespace");
            });
        }
        Self { log }
    }

    /// Returns the requests that started in a period, oldest first.
    ///
    /// # Panics
    /// A client has panicked.
    pub fn requests(&self, period: std::ops::Range<Instant>) -> Vec<Request> {
        let log = self.log.lock().expect("no panic");
        log.iter().filter(|request| period.contains(&request.start)).cloned().collect()
    }
}

async fn send(clients: &[Client], routes: [Route; 2], log: &Weak<Log>) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for (client, udp_port) in clients.iter().cycle().zip(UDP_PORTS.cycle()) {
        ticks.tick().await;
        let Some(requests) = log.upgrade() else { return };
        let mut requests = requests.lock().expect("no panic");
        for route in routes {
            let (index, log, client) = (requests.len(), log.clone(), client.clone());
            let (source, start) = (client.source, Instant::now());
            requests.push(Request { route, source, start, outcome: Outcome::Silent });
            let record = move |outcome| {
                if let Some(requests) = log.upgrade() {
                    requests.lock().expect("no panic")[index].outcome = outcome;
                }
            };
            tokio::spawn(timeout(REQUEST_TIMEOUT, async move {
                let report = if route.is_tcp() {
                    tcp(&client, || record(Outcome::Connected)).await
                } else {
                    udp(&client, udp_port).await
                };
                record(match report.as_ref().map(|report| report.split_once(' ')) {
                    Ok(Some((id, _))) => Outcome::Response(id.to_owned()),
                    Ok(None) => Outcome::Error(io::ErrorKind::UnexpectedEof),
                    Err(error) => Outcome::Error(error.kind()),
                });
            }));
        }
    }
}

async fn tcp(client: &Client, on_connected: impl FnOnce()) -> io::Result<String> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((client.source, 0).into())?;
    let stream = socket.connect(client.destination).await?;
    on_connected();
    let mut report = String::new();
    BufReader::new(stream).read_line(&mut report).await?;
    Ok(report)
}

async fn udp(client: &Client, port: u16) -> io::Result<String> {
    let socket = UdpSocket::bind((client.source, port)).await?;
    socket.connect(client.destination).await?;
    socket.send(b"?").await?;
    let mut reply = [0; 100];
    let length = socket.recv(&mut reply).await?;
    Ok(String::from_utf8_lossy(&reply[..length]).into_owned())
}
