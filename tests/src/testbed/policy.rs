//! Applies policies, and counts datagrams at their receivers. A failed TCP connection would not
//! show a leak in only one direction.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use weft_api::Mac;
use weft_api::control::EndpointResource;
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::{Host, Ran, Sandbox, Testbed, addresses, bind_in, eventually};

const BUFFER_BYTES: usize = 256 << 20;

/// A container of `weft attach`.
#[derive(Debug)]
pub struct Labelled {
    /// Its namespace.
    pub sandbox: Sandbox,
    /// Its addresses, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// Its MAC address.
    pub mac: Mac,
}

impl Labelled {
    /// Attaches a sandbox. `arguments` are the network and options of `weft attach`.
    ///
    /// # Panics
    /// The command fails.
    pub fn attach(host: &Host, sandbox: Sandbox, arguments: &str) -> Self {
        let fixed = ["attach", "--json", "--netns", sandbox.text()];
        let arguments: Vec<_> = fixed.into_iter().chain(arguments.split_whitespace()).collect();
        let endpoint: EndpointResource = host.weft(&arguments).json();
        Self { sandbox, addresses: addresses(&endpoint), mac: endpoint.mac.expect("a MAC") }
    }

    /// The container's namespace.
    pub fn namespace(&self) -> &Namespace {
        self.sandbox.namespace()
    }

    /// A port at the container's first address.
    pub fn at(&self, port: u16) -> SocketAddr {
        (self.addresses[0], port).into()
    }
}

impl Testbed {
    /// Attaches a container. `arguments` are the network and options of `weft attach`.
    pub fn container(&self, host: usize, name: &str, arguments: &str) -> Labelled {
        Labelled::attach(
            &self.hosts[host],
            self.sandbox(name),
            &format!("{arguments} --name {name}"),
        )
    }
}

impl Host {
    /// Runs `weft policy apply` with a file `test.yml` that has this text.
    ///
    /// # Panics
    /// The file cannot be written.
    pub fn apply_policy(&self, text: &str, flags: &[&str]) -> Ran {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("test.yml");
        std::fs::write(&path, text).expect("a file");
        self.weft(&[&["policy", "apply", path.to_str().expect("a path")], flags].concat())
    }

    /// Applies a policy that has to be accepted, and that every node has to confirm.
    ///
    /// # Panics
    /// The policy is refused, or is pending on a node.
    #[track_caller]
    pub fn enforce(&self, text: &str) {
        let ran = self.apply_policy(text, &[]);
        assert!(ran.code == 0 && !ran.stderr.contains("does not have the change"), "{ran:?}");
    }
}

fn socket(namespace: &Namespace, port: u16) -> UdpSocket {
    let socket = bind_in(namespace, || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)));
    socket.set_nonblocking(true).expect("a socket option");
    setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES).expect("a socket option");
    setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES).expect("a socket option");
    socket
}

/// Sends one datagram as a new flow.
///
/// # Panics
/// There is no route.
pub fn send(from: &Namespace, to: SocketAddr, text: &str) {
    socket(from, 0).send_to(text.as_bytes(), to).expect("a route");
}

/// A UDP port that keeps the texts that arrive, and never replies.
#[derive(Debug)]
pub struct Sink {
    socket: UdpSocket,
    texts: BTreeSet<String>,
}

impl Sink {
    /// Listens on all addresses.
    pub fn on(namespace: &Namespace, port: u16) -> Self {
        Self { socket: socket(namespace, port), texts: BTreeSet::new() }
    }

    /// Returns all texts that have arrived, without trailing spaces.
    pub fn received(&mut self) -> &BTreeSet<String> {
        let mut buffer = [0; 8192];
        while let Ok(length) = self.socket.recv(&mut buffer) {
            self.texts.insert(String::from_utf8_lossy(&buffer[..length]).trim_end().to_owned());
        }
        &self.texts
    }

    /// Counts the texts that start with `prefix`.
    pub fn count(&mut self, prefix: &str) -> usize {
        self.received().iter().filter(|text| text.starts_with(prefix)).count()
    }

    /// Waits until at least this many texts that start with `prefix` have arrived.
    pub async fn receives(&mut self, prefix: &str, count: usize) {
        let what = format!("{count} datagrams of `{prefix}` arrive");
        eventually(&what, async || (self.count(prefix) >= count).then_some(())).await;
    }
}

/// Sends numbered datagrams, alternately in one long flow and as new flows.
#[derive(Debug)]
pub struct Sender {
    stop: mpsc::Sender<()>,
    work: JoinHandle<usize>,
}

impl Sender {
    /// Starts sending texts that start with `prefix`. The namespace needs no interface yet.
    ///
    /// # Panics
    /// The namespace is gone.
    pub fn start(from: &Namespace, to: SocketAddr, (prefix, pause): (&str, Duration)) -> Self {
        let (from, prefix) = (from.try_clone().expect("a namespace"), prefix.to_owned());
        let (stop, stopped) = mpsc::channel();
        let send_all = move || {
            let (long, mut sent) = (UdpSocket::bind("[::]:0").expect("a socket"), 0);
            long.set_nonblocking(true).expect("a socket option");
            while stopped.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                let new = (sent % 2 == 1).then(|| UdpSocket::bind("[::]:0").expect("a socket"));
                let text = format!("{prefix} {sent}");
                sent +=
                    usize::from(new.as_ref().unwrap_or(&long).send_to(text.as_bytes(), to).is_ok());
            }
            sent
        };
        Self { stop, work: thread::spawn(move || run_in(&from, send_all).expect("the namespace")) }
    }

    /// Stops, and returns the number of datagrams that the kernel accepted.
    ///
    /// # Panics
    /// The thread has panicked.
    pub fn end(self) -> usize {
        drop(self.stop);
        self.work.join().expect("the sender runs")
    }
}
