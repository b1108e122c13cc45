//! Clients that open new connections at a steady rate, however long each one takes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use weft_datapath::kernel::namespace::{Namespace, run_in};

use crate::testbed::PATIENCE;
use crate::testbed::lookup::{Client, SERVER};

const INTERVAL: Duration = Duration::from_millis(50);
const UDP_TIMEOUT: Duration = Duration::from_secs(5);

/// How a request finds its backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// From the container to a virtual IP.
    VirtualTcp,
    /// The same with UDP.
    VirtualUdp,
    /// From outside to the first host's published port.
    PublishedTcp,
    /// The same with UDP.
    PublishedUdp,
    /// The container resolves `tasks.web`.
    Dns,
}

impl Route {
    /// All routes.
    pub const ALL: [Self; 5] =
        [Self::VirtualTcp, Self::VirtualUdp, Self::PublishedTcp, Self::PublishedUdp, Self::Dns];

    /// Whether the route's requests use TCP.
    pub const fn is_tcp(self) -> bool {
        matches!(self, Self::VirtualTcp | Self::PublishedTcp)
    }
}

/// The outcome of one request.
#[derive(Debug, Clone)]
pub struct Sample {
    /// The request's route.
    pub route: Route,
    /// When the request started.
    pub start: Instant,
    /// How long the request took.
    pub took: Duration,
    /// The host of the backend that responded, or all hosts in a DNS response. Empty on failure.
    pub hosts: Vec<usize>,
}

/// The source ports of one cluster's UDP requests.
///
/// The kernel could select a recent port, and the request would continue that port's flow. This
/// sequence repeats only after the flows have expired, unless several clusters share it.
#[derive(Debug, Clone, Default)]
pub(super) struct SourcePorts(Arc<AtomicUsize>);

impl SourcePorts {
    fn next(&self) -> usize {
        10_000 + self.0.fetch_add(1, Ordering::Relaxed) % 20_000
    }
}

/// The running clients.
#[derive(Debug)]
pub struct Load {
    /// Once set, the time after which unfinished requests fail.
    deadline: watch::Sender<Option<Instant>>,
    threads: Vec<JoinHandle<Vec<Sample>>>,
}

type Deadline = watch::Receiver<Option<Instant>>;

impl Load {
    pub(super) fn start(
        inside: (&Namespace, Vec<SocketAddr>),
        outside: (&Namespace, Vec<SocketAddr>),
        backends: Vec<Vec<IpAddr>>,
        ports: &SourcePorts,
    ) -> Self {
        let (deadline, receiver) = watch::channel(None);
        let dns = Client::inside(inside.0, SERVER, None).expect("a socket");
        let stop = receiver.clone();
        let mut threads = vec![thread::spawn(move || resolve(&dns, &backends, &stop))];
        for ((namespace, to), routes) in [
            (inside, [Route::VirtualTcp, Route::VirtualUdp]),
            (outside, [Route::PublishedTcp, Route::PublishedUdp]),
        ] {
            let (namespace, stop) = (namespace.try_clone().expect("a handle"), receiver.clone());
            let ports = ports.clone();
            let run = move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.expect("a runtime").block_on(connect(routes, to, ports, stop))
            };
            threads.push(thread::spawn(move || run_in(&namespace, run).expect("the namespace")));
        }
        Self { deadline, threads }
    }

    /// Stops the clients. Requests that are still open after `timeout` count as failed.
    ///
    /// # Panics
    /// A client has panicked.
    pub fn finish(self, timeout: Duration) -> Vec<Sample> {
        self.deadline.send_replace(Some(Instant::now() + timeout));
        self.threads.into_iter().flat_map(|thread| thread.join().expect("a client")).collect()
    }
}

fn is_running(deadline: &Deadline) -> bool {
    deadline.has_changed().is_ok() && deadline.borrow().is_none()
}

fn resolve(client: &Client, backends: &[Vec<IpAddr>], deadline: &Deadline) -> Vec<Sample> {
    let mut samples = Vec::new();
    while is_running(deadline) {
        let start = Instant::now();
        let answer = client.ask("tasks.web", UDP_TIMEOUT).ok().flatten();
        let addresses = answer.map(|answer| answer.addresses).unwrap_or_default();
        let is_listed = |host: &usize| backends[*host].iter().any(|ip| addresses.contains(ip));
        let hosts = (0..backends.len()).filter(is_listed).collect();
        samples.push(Sample { route: Route::Dns, start, took: start.elapsed(), hosts });
        thread::sleep(INTERVAL);
    }
    samples
}

async fn connect(
    routes: [Route; 2],
    to: Vec<SocketAddr>,
    ports: SourcePorts,
    deadline: Deadline,
) -> Vec<Sample> {
    let (mut requests, mut samples) = (JoinSet::new(), Vec::new());
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    for &to in to.iter().cycle().take_while(|_| is_running(&deadline)) {
        for route in routes {
            requests.spawn(sample(route, to, ports.clone(), deadline.clone()));
        }
        ticks.tick().await;
        samples.extend(std::iter::from_fn(|| requests.try_join_next()).flatten());
    }
    samples.extend(requests.join_all().await);
    samples
}

async fn sample(
    route: Route,
    to: SocketAddr,
    ports: SourcePorts,
    mut deadline: Deadline,
) -> Sample {
    let start = Instant::now();
    let cancelled = async {
        let at = deadline.wait_for(Option::is_some).await.ok().and_then(|at| *at);
        tokio::time::sleep_until(at.unwrap_or(start).into()).await;
    };
    let timeout = if route.is_tcp() { PATIENCE * 3 } else { UDP_TIMEOUT };
    let response = tokio::time::timeout(timeout, request(route, to, &ports));
    let report = tokio::select! {
        report = response => report.ok().and_then(Result::ok),
        () = cancelled => None,
    };
    let host = report.and_then(|report| report.split(' ').next()?.parse().ok());
    Sample { route, start, took: start.elapsed(), hosts: host.into_iter().collect() }
}

async fn request(route: Route, to: SocketAddr, ports: &SourcePorts) -> io::Result<String> {
    let mut report = String::new();
    if route.is_tcp() {
        BufReader::new(TcpStream::connect(to).await?).read_line(&mut report).await?;
        return Ok(report);
    }
    let port = ports.next();
    let any = if to.is_ipv4() { "0.0.0.0" } else { "[::]" };
    let socket = UdpSocket::bind(format!("{any}:{port}")).await?;
    socket.connect(to).await?;
    socket.send(b"?").await?;
    let mut reply = [0; 100];
    let length = socket.recv(&mut reply).await?;
    Ok(String::from_utf8_lossy(&reply[..length]).into_owned())
}
