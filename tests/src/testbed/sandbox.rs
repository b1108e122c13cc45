//! Container network namespaces, and pings from inside them.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use weft_agent_diagnostics::ping::{Families, PingTiming, Probe, Source, Stream};
use weft_api::control::EndpointResource;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link::{self, Link};
use weft_datapath::kernel::namespace::{Namespace, make_pinned, unpin};
use weft_datapath::kernel::sysctl;

use super::PATIENCE;

const PINGS: u16 = 1;
/// The ICMP identifier for the next stream of pings. Each stream needs its own identifier, because
/// a raw socket receives the replies of all streams.
static NEXT_STREAM: AtomicU16 = AtomicU16::new(2);
/// How long to ping an address that must not reply.
const SILENCE: Duration = Duration::from_millis(700);
const PING_EVERY: Duration = Duration::from_millis(50);
const STREAM_EVERY: Duration = Duration::from_millis(10);
const STREAM_GRACE: Duration = Duration::from_secs(3);
/// The minimum number of pings that must be sent before a test concludes that none was lost.
const PINGS_MIN: u32 = 30;

/// The network namespace of a real or simulated container.
#[derive(Debug)]
pub struct Sandbox {
    path: PathBuf,
    namespace: Namespace,
}

impl Sandbox {
    /// Creates a namespace, pinned at `path`.
    pub fn make(path: PathBuf) -> Self {
        let namespace = make_pinned(&path).expect("a namespace");
        Self { path, namespace }
    }

    /// Opens an existing namespace.
    pub(super) fn open(path: PathBuf) -> Self {
        let namespace = Namespace::open(&path).expect("a namespace");
        Self { path, namespace }
    }

    /// The namespace's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path as a string, for command arguments.
    pub fn text(&self) -> &str {
        self.path.to_str().expect("a path of ours")
    }

    /// The namespace handle.
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Removes the namespace, as when a container exits.
    pub fn vanish(self) {
        unpin(&self.path).expect("a pin to remove");
    }

    /// Lists the namespace's links.
    pub async fn links(&self) -> Vec<Link> {
        let mut connection = Connection::open(&self.namespace).await.expect("netlink");
        link::list(&mut connection).await.expect("links")
    }

    /// Returns the link with this name.
    ///
    /// # Panics
    /// The link does not exist.
    pub async fn link(&self, name: &str) -> Link {
        let links = self.links().await;
        let found = links.iter().find(|link| link.name == name).cloned();
        found.unwrap_or_else(|| panic!("no {name} among {links:?}"))
    }

    /// Lowers the ARP and NDP retransmission time from 1 s to 50 ms. A test can ping an endpoint
    /// before the endpoint's neighbour entry has reached this host, and the first lookup then
    /// fails.
    pub(super) fn shorten_neighbour_retries(&self) {
        let settings: Vec<_> = ["eth0", "eth1"]
            .iter()
            .flat_map(|link| ["ipv4", "ipv6"].map(|f| format!("{f}/neigh/{link}/retrans_time_ms")))
            .map(|key| (key, "50"))
            .collect();
        sysctl::write_all(&self.namespace, &settings).expect("settings");
    }

    fn source(&self, identifier: u16) -> Source {
        Source::open(&self.namespace, Families::Both, identifier).expect("raw sockets")
    }

    /// Returns the addresses that do not reply within the timeout.
    pub async fn silent(&self, probes: &[Probe]) -> Vec<IpAddr> {
        let pace = PingTiming { every: PING_EVERY, give_up: PATIENCE };
        let answers = self.source(PINGS).round(probes, pace).await;
        probes.iter().zip(answers).filter(|(_, a)| a.is_none()).map(|(p, _)| p.to).collect()
    }

    /// Checks that all addresses reply to pings.
    ///
    /// # Panics
    /// An address does not reply.
    pub async fn reaches(&self, addresses: &[IpAddr]) {
        let probes: Vec<_> = addresses.iter().map(|to| Probe::small(*to)).collect();
        let silent = self.silent(&probes).await;
        assert!(silent.is_empty(), "{} does not reach {silent:?}", self.path.display());
    }

    /// Checks that all addresses reply to pings of `mtu` bytes.
    ///
    /// # Panics
    /// An address does not reply.
    pub async fn reaches_in_full(&self, addresses: &[IpAddr], mtu: u32) {
        let probes: Vec<_> = addresses.iter().map(|to| Probe::full(*to, mtu)).collect();
        let silent = self.silent(&probes).await;
        assert!(silent.is_empty(), "{}: no full packets to {silent:?}", self.path.display());
    }

    /// Returns the round-trip time of a single ping, without retries.
    ///
    /// # Panics
    /// The address does not reply.
    pub async fn round_trip(&self, to: IpAddr) -> Duration {
        let pace = PingTiming { every: PATIENCE, give_up: PATIENCE };
        let answers = self.source(PINGS).round(&[Probe::small(to)], pace).await;
        answers[0].unwrap_or_else(|| panic!("{to} does not answer")).round_trip
    }

    /// Checks that none of the addresses replies.
    ///
    /// # Panics
    /// An address replies.
    pub async fn reaches_none_of(&self, addresses: &[IpAddr]) {
        let probes: Vec<_> = addresses.iter().map(|to| Probe::small(*to)).collect();
        let pace = PingTiming { every: PING_EVERY, give_up: SILENCE };
        let answers = self.source(PINGS).round(&probes, pace).await;
        let leaks: Vec<_> =
            addresses.iter().zip(answers).filter(|(_, a)| a.is_some()).map(|(to, _)| to).collect();
        assert!(leaks.is_empty(), "{} reaches {leaks:?}", self.path.display());
    }

    /// Pings an address continuously until stopped.
    pub fn stream_to(&self, to: IpAddr) -> SteadyPing {
        let source = self.source(NEXT_STREAM.fetch_add(1, Ordering::Relaxed));
        let (end, ended) = oneshot::channel::<()>();
        let work = tokio::spawn(async move {
            let stop = async { drop(ended.await) };
            source.stream(to, STREAM_EVERY, STREAM_GRACE, stop).await
        });
        SteadyPing { end, work }
    }
}

/// A running stream of pings.
#[derive(Debug)]
pub struct SteadyPing {
    end: oneshot::Sender<()>,
    work: JoinHandle<Stream>,
}

impl SteadyPing {
    /// Stops pinging, and returns the statistics.
    ///
    /// # Panics
    /// The ping task panicked.
    pub async fn end(self) -> Stream {
        drop(self.end);
        self.work.await.expect("pings")
    }

    /// Pings a little longer, then checks that every ping got a reply. The extra time ensures that
    /// enough pings are sent even if the tested change was very fast.
    ///
    /// # Panics
    /// A ping was lost.
    pub async fn lost_nothing(self) {
        // The ping task may not have started yet.
        tokio::time::sleep(STREAM_EVERY * PINGS_MIN * 2).await;
        let seen = self.end().await;
        assert!(seen.sent >= u64::from(PINGS_MIN), "too few pings were sent: {seen:?}");
        assert_eq!(seen.sent, seen.answered, "pings were lost: {seen:?}");
    }
}

/// An endpoint's addresses, IPv4 first.
pub fn addresses(endpoint: &EndpointResource) -> Vec<IpAddr> {
    let both = [endpoint.address, endpoint.address_ipv6];
    both.into_iter().flatten().map(|address| address.ip()).collect()
}
