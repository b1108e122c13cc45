//! A simulated host: a disk and an optional running process.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_api::{Boot, ClusterId, NodeId};
use weft_networkdb::{Config, Key, KeyRing, Limits, NetworkDb, Output, Timing};

use super::Disk;

/// The commit at which a host crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Crash {
    /// The number of commits that succeed before the one at which the host crashes.
    pub after: u32,
    /// The outcome of the interrupted commit.
    pub commit: Commit,
}

/// Whether the commit at which a host crashes reaches the disk. In both cases, the host sends no
/// output that depends on the commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Commit {
    /// The commit reaches the disk.
    Kept,
    /// The commit does not reach the disk.
    Lost,
}

/// The part of a host that stalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StallKind {
    /// The process stalls: it misses its deadlines, and input waits in its socket.
    Process,
    /// Only the host's traffic stalls, in both directions, as in the Lifeguard paper on failure
    /// detection. The host's timers fire on time.
    Links,
}

/// A stall in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stall {
    pub(super) kind: StallKind,
    pub(super) until: Instant,
}

/// A host of the simulated cluster.
pub struct Host {
    pub(super) index: usize,
    pub(super) node: NodeId,
    pub(super) addr: SocketAddr,
    /// The state that survives restarts.
    pub disk: Disk,
    /// The boot counter: the number of times that the host's process has started. A real agent
    /// stores it on disk.
    pub boots: u64,
    pub(super) generation: u64,
    pub(super) accepted: u64,
    pub(super) wake: Option<Instant>,
    pub(super) stall: Option<Stall>,
    /// Bytes of datagrams queued until the stall ends.
    pub(super) waiting_bytes: usize,
    /// The time at which the host's uplink will have sent all queued data.
    pub(super) free_at: Option<Instant>,
    pub(super) db: Option<NetworkDb>,
    pub(super) seen: Vec<(Duration, Output)>,
    /// The cluster key from the host's join token. If `None`, the host uses the same key as the
    /// host that created the cluster.
    pub token: Option<Key>,
    /// A crash that is planned for one of the host's next commits.
    pub crash: Option<Crash>,
    /// If set, records each sent datagram with its destination host.
    pub trace: Option<Vec<(usize, Vec<u8>)>>,
}

/// Returns the address of the host with this index.
fn addr_of(index: usize) -> SocketAddr {
    let number = u16::try_from(index).expect("fewer hosts than addresses");
    let [high, low] = number.to_be_bytes();
    SocketAddr::from(([10, 0, high, low], 7950))
}

/// The index of the host that an address belongs to.
pub(super) fn index_of(addr: SocketAddr) -> Option<usize> {
    let IpAddr::V4(ip) = addr.ip() else { return None };
    let [_, _, high, low] = ip.octets();
    let index = usize::from(u16::from_be_bytes([high, low]));
    (addr == addr_of(index)).then_some(index)
}

impl Host {
    pub(super) fn new(index: usize, node: NodeId) -> Self {
        Self {
            index,
            node,
            addr: addr_of(index),
            disk: Disk::default(),
            boots: 0,
            generation: 0,
            accepted: 0,
            wake: None,
            stall: None,
            waiting_bytes: 0,
            free_at: None,
            db: None,
            seen: Vec::new(),
            token: None,
            crash: None,
            trace: None,
        }
    }

    pub(super) fn boot(
        &mut self,
        cluster: ClusterId,
        nonce: u64,
        seed: [u8; 32],
        limits: &Limits,
        timing: &Timing,
    ) -> Config {
        self.boots += 1;
        self.generation += 1;
        self.wake = None;
        self.stall = None;
        self.waiting_bytes = 0;
        Config {
            cluster,
            node: self.node,
            boot: Boot { counter: self.boots, nonce },
            name: format!("host-{}", self.index),
            advertise: self.addr,
            keys: match &self.token {
                Some(key) => KeyRing::of_token(1, key.clone()),
                None => KeyRing::new(1, Key::from_bytes([7; 32])),
            },
            seed,
            joins: BTreeMap::new(),
            limits: limits.clone(),
            timing: timing.clone(),
        }
    }

    /// Returns the host's address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Gives the host another host's node id, as starting from a cloned disk would.
    pub fn impersonate(&mut self, node: NodeId) {
        self.node = node;
    }
}
