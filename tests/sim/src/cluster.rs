//! Simulates a cluster on one thread, in virtual time. Each host runs Weft's real replicated
//! database (`NetworkDb`).
//!
//! Time jumps to the next packet or deadline. All randomness comes from one seed, so the same seed
//! reproduces a failed run.

mod disk;
mod host;
pub(crate) mod network;
mod restored;
mod step;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::{ClusterId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{Key, Limits, NetworkDb, Output, Reason, StreamInput, Timing};

pub use disk::Disk;
pub use host::{Commit, Crash, Host, StallKind};
pub use network::{Network, WideArea};

use host::Stall;
use network::Connections;

/// A scheduled event.
#[derive(Debug)]
enum Event {
    Datagram {
        to: usize,
        from: SocketAddr,
        bytes: Vec<u8>,
    },
    /// Stream input for one run (`generation`) of a host's process. It is dropped if the process
    /// has restarted since.
    Stream {
        to: usize,
        generation: u64,
        input: StreamInput,
    },
    Wake {
        host: usize,
    },
}

/// The simulated hosts, network and clock.
pub struct Cluster {
    seed: u64,
    start: Instant,
    now: Instant,
    events: SortedMap<(Instant, u64), Event>,
    serial: u64,
    hosts: Vec<Host>,
    /// The network's settings, which may be changed at any time.
    pub network: Network,
    connections: Connections,
    /// Number of stream handshakes that failed because the accepting host lacked the offered key.
    pub refused: u64,
    /// The time at which the first packet crossed a link that was restored when the last partition
    /// ended. Set this to `None` before ending a partition.
    pub contact: Option<Instant>,
    /// The kinds of timer that have fired so far in any host's database.
    pub woken: SortedSet<Reason>,
    rng: ChaCha8Rng,
    cluster: ClusterId,
    /// The database limits for hosts that are started after this field is set.
    pub limits: Limits,
    /// The database intervals and timeouts for hosts that are started after this field is set.
    pub timing: Timing,
    /// Whether disks discard all writes, so that many hosts fit into memory.
    forgets: bool,
}

impl Cluster {
    /// Creates a cluster without hosts.
    pub fn new(seed: u64) -> Self {
        let start = Instant::now();
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut cluster = [0; 16];
        rng.fill_bytes(&mut cluster);
        Self {
            seed,
            start,
            now: start,
            events: SortedMap::new(),
            serial: 0,
            hosts: Vec::new(),
            network: Network::default(),
            connections: Connections::default(),
            refused: 0,
            contact: None,
            woken: SortedSet::new(),
            rng,
            cluster: ClusterId::from_bytes(cluster),
            limits: Limits::default(),
            timing: Timing::default(),
            forgets: false,
        }
    }

    /// Creates a cluster of `n` hosts that have joined through host 0 and are ready.
    pub fn formed(seed: u64, n: usize) -> Self {
        let mut cluster = Self::new(seed);
        cluster.form(n);
        cluster
    }

    /// Adds `n` hosts, joins them through the first host, and waits until all hosts are ready.
    pub fn form(&mut self, n: usize) {
        for index in 0..n {
            let host = self.add();
            if index > 0 {
                self.join(host, &[0]);
            }
        }
        let all = |cluster: &Self| {
            cluster.running().all(|host| {
                cluster.db(host).is_ready() && cluster.alive(host).len() == cluster.hosts.len()
            })
        };
        self.until(Duration::from_secs(60), "the cluster forms", all);
    }

    /// Adds and starts a host, which is a one-node cluster until it joins.
    pub fn add(&mut self) -> usize {
        let index = self.hosts.len();
        let mut id = [0; 16];
        self.rng.fill_bytes(&mut id);
        self.hosts.push(Host::new(index, NodeId::from_bytes(id)));
        self.start(index);
        index
    }

    /// Adds and starts a host with the key from a join token.
    pub fn add_with_token(&mut self, key: Key) -> usize {
        let index = self.hosts.len();
        let mut id = [0; 16];
        self.rng.fill_bytes(&mut id);
        self.hosts.push(Host::new(index, NodeId::from_bytes(id)));
        self.hosts[index].token = Some(key);
        self.start(index);
        index
    }

    /// Starts a stopped host from its disk, and increments its boot counter.
    pub fn start(&mut self, host: usize) {
        let mut seed = [0; 32];
        self.rng.fill_bytes(&mut seed);
        let nonce = self.rng.next_u64();
        let config = self.hosts[host].boot(self.cluster, nonce, seed, &self.limits, &self.timing);
        let restored = self.hosts[host].disk.records();
        let db = NetworkDb::new(config, restored, self.now)
            .unwrap_or_else(|e| panic!("host {host} does not start: {e} (seed {})", self.seed));
        self.hosts[host].db = Some(db);
        self.drain(host);
    }

    /// Kills a host's process, like `kill -9`.
    pub fn crash(&mut self, host: usize) {
        self.hosts[host].db = None;
        self.hosts[host].generation += 1;
        for (peer, stream) in self.connections.drop_host(host) {
            let generation = self.hosts[peer].generation;
            let input = StreamInput::Closed { stream };
            self.schedule(
                self.now + Duration::from_millis(1),
                Event::Stream { to: peer, generation, input },
            );
        }
    }

    /// Crashes a host and starts it again.
    pub fn restart(&mut self, host: usize) {
        self.crash(host);
        self.start(host);
    }

    /// Makes `host` join the cluster by contacting the hosts in `seeds`.
    pub fn join(&mut self, host: usize, seeds: &[usize]) {
        let seeds: Vec<SocketAddr> = seeds.iter().map(|seed| self.hosts[*seed].addr).collect();
        self.act(host, |db, now| db.join(&seeds, now));
    }

    /// Runs `call` on a host's database, then processes the writes and packets that result.
    pub fn act<T>(&mut self, host: usize, call: impl FnOnce(&mut NetworkDb, Instant) -> T) -> T {
        let now = self.now;
        let db = self.hosts[host].db.as_mut().expect("the host runs");
        let result = call(db, now);
        self.drain(host);
        result
    }

    /// Returns a running host's database state as text, without its counters.
    pub fn state(&self, host: usize) -> String {
        format!("{:?}", self.db(host))
    }

    /// Returns a running host's database.
    pub fn db(&self, host: usize) -> &NetworkDb {
        self.hosts[host].db.as_ref().expect("the host runs")
    }

    /// Returns a host.
    pub fn host(&self, host: usize) -> &Host {
        &self.hosts[host]
    }

    /// Returns a host, to change its disk while it is down.
    pub fn host_mut(&mut self, host: usize) -> &mut Host {
        &mut self.hosts[host]
    }

    /// Returns a host's id.
    pub fn node(&self, host: usize) -> NodeId {
        self.hosts[host].node
    }

    /// Returns the running hosts.
    pub fn running(&self) -> impl Iterator<Item = usize> {
        self.hosts.iter().filter(|host| host.db.is_some()).map(|host| host.index)
    }

    /// Returns the members that a host considers alive, including itself.
    pub fn alive(&self, host: usize) -> Vec<NodeId> {
        use weft_networkdb::MemberState::{Alive, Failed, Forgotten, Left, Suspect};
        self.db(host)
            .members()
            .filter(|member| match member.state {
                Alive | Suspect => true,
                Failed | Left | Forgotten => false,
            })
            .map(|member| member.id)
            .collect()
    }

    /// Returns the number of a host's open streams that were established with `key`.
    pub fn streams_made_with(&self, host: usize, key: &Key) -> usize {
        self.connections.made_with_key(host, key)
    }

    /// Returns a host's outputs across all restarts, each with the time since the start. Datagrams,
    /// streams and writes are not recorded.
    pub fn outputs(&self, host: usize) -> &[(Duration, Output)] {
        &self.hosts[host].seen
    }

    /// Removes and returns a host's [`Cluster::outputs`], which limits the memory of long runs.
    pub fn take_outputs(&mut self, host: usize) -> Vec<(Duration, Output)> {
        std::mem::take(&mut self.hosts[host].seen)
    }

    /// Stalls a host. Its input is delivered in order after the stall, except for datagrams that
    /// overflow its socket buffer.
    pub fn stall(&mut self, host: usize, kind: StallKind, span: Duration) {
        self.hosts[host].stall = Some(Stall { kind, until: self.now + span });
    }

    /// Returns the virtual time since the start.
    pub fn elapsed(&self) -> Duration {
        self.now - self.start
    }

    /// Returns the current virtual time.
    pub fn now(&self) -> Instant {
        self.now
    }

    /// Runs for a span of virtual time.
    pub fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.step(end) {}
        self.now = end;
    }

    /// Runs until a condition holds, checking it after each event. Returns the time taken.
    ///
    /// # Panics
    /// If the condition does not hold within `timeout`.
    pub fn until(
        &mut self,
        timeout: Duration,
        what: &str,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Duration {
        let begin = self.now;
        while !holds(self) {
            let next = self.step(begin + timeout);
            assert!(next, "not within {timeout:?}: {what} (replay with seed {})", self.seed);
        }
        self.now - begin
    }
}
