//! The simulated network between the hosts.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{Key, KeyRing, StreamId};

/// The network's settings.
#[derive(Debug, Clone)]
pub struct Network {
    /// Fraction of datagrams that are lost, in 0..=1.
    pub loss: f64,
    /// Fraction of datagrams that are duplicated, in 0..=1.
    pub duplicate: f64,
    /// Minimum one-way delay.
    pub delay: Duration,
    /// Maximum extra delay. It is drawn per packet, so packets are reordered.
    pub jitter: Duration,
    /// Additional delay between regions.
    pub wide_area: Option<WideArea>,
    /// Each host's uplink rate in bytes per second, including headers. `None` is unlimited.
    pub rate: Option<u64>,
    /// Directed pairs of hosts whose packets are dropped.
    cuts: SortedSet<(usize, usize)>,
    /// The directed pairs of hosts that the last call of `heal` reconnected.
    healed: SortedSet<(usize, usize)>,
}

/// Regions and their round-trip times. Host n is in region n modulo the number of regions.
#[derive(Debug, Clone)]
pub struct WideArea {
    /// Round-trip time in milliseconds for each pair of regions.
    pub round_trips_ms: Vec<Vec<u32>>,
}

impl WideArea {
    fn one_way(&self, from: usize, to: usize) -> Duration {
        let regions = self.round_trips_ms.len();
        Duration::from_micros(u64::from(self.round_trips_ms[from % regions][to % regions]) * 500)
    }
}

impl Default for Network {
    fn default() -> Self {
        Self {
            loss: 0.0,
            duplicate: 0.0,
            delay: Duration::from_micros(200),
            jitter: Duration::from_micros(100),
            wide_area: None,
            rate: None,
            cuts: SortedSet::new(),
            healed: SortedSet::new(),
        }
    }
}

impl Network {
    /// Drops all packets from host `from` to host `to`. The opposite direction is unaffected.
    pub fn cut(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
    }

    /// Partitions two groups of hosts, in both directions.
    pub fn split(&mut self, one: &[usize], other: &[usize]) {
        for a in one {
            for b in other {
                self.cut(*a, *b);
                self.cut(*b, *a);
            }
        }
    }

    /// Removes all cuts.
    pub fn heal(&mut self) {
        self.healed = std::mem::take(&mut self.cuts);
    }

    /// Returns whether the last call of `heal` restored the link from `from` to `to`.
    pub(crate) fn is_healed(&self, from: usize, to: usize) -> bool {
        self.healed.contains(&(from, to))
    }

    /// Returns whether packets pass from `from` to `to`.
    pub fn passes(&self, from: usize, to: usize) -> bool {
        !self.cuts.contains(&(from, to))
    }

    /// The one-way wide-area delay between two hosts.
    pub(crate) fn distance(&self, from: usize, to: usize) -> Duration {
        self.wide_area.as_ref().map(|area| area.one_way(from, to)).unwrap_or_default()
    }

    /// The time that a host's uplink takes to send `bytes`.
    pub(crate) fn transmission(&self, bytes: usize) -> Duration {
        let nanos = |rate: u64| (bytes as u64).saturating_mul(1_000_000_000) / rate.max(1);
        Duration::from_nanos(self.rate.map_or(0, nanos))
    }

    pub(crate) fn latency(&self, rng: &mut ChaCha8Rng) -> Duration {
        let jitter = u64::try_from(self.jitter.as_nanos()).unwrap_or(u64::MAX);
        self.delay + Duration::from_nanos(rng.random_range(0..=jitter))
    }

    /// The delay of each delivered copy of a datagram. There are zero, one or two copies.
    pub(crate) fn copies(&self, rng: &mut ChaCha8Rng) -> Vec<Duration> {
        if rng.random_bool(self.loss) {
            return Vec::new();
        }
        let copies = if rng.random_bool(self.duplicate) { 2 } else { 1 };
        (0..copies).map(|_| self.latency(rng)).collect()
    }

    /// The delay of a frame, including retransmissions of lost segments.
    pub(crate) fn stream_latency(&self, rng: &mut ChaCha8Rng) -> Duration {
        let mut latency = self.latency(rng);
        for _ in 0..20 {
            if !rng.random_bool(self.loss) {
                break;
            }
            latency += Duration::from_millis(200);
        }
        latency
    }
}

/// The remote end of a stream, and the arrival time of the last frame sent to it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer {
    pub(crate) host: usize,
    pub(crate) stream: StreamId,
    pub(crate) last: Instant,
}

/// Maps each end of a stream to its other end.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    ends: SortedMap<(usize, StreamId), Peer>,
    /// The key that each stream was established with, if recorded.
    keys: SortedMap<(usize, StreamId), Key>,
}

impl Connections {
    pub(crate) fn connect(&mut self, a: (usize, StreamId), b: (usize, StreamId), now: Instant) {
        self.ends.insert(a, Peer { host: b.0, stream: b.1, last: now });
        self.ends.insert(b, Peer { host: a.0, stream: a.1, last: now });
    }

    /// Records the key that a stream was established with.
    pub(crate) fn made_with(&mut self, a: (usize, StreamId), b: (usize, StreamId), key: Key) {
        self.keys.insert(b, key.clone());
        self.keys.insert(a, key);
    }

    pub(crate) fn peer(&mut self, end: (usize, StreamId)) -> Option<&mut Peer> {
        self.ends.get_mut(&end)
    }

    /// Closes a stream, and returns its other end.
    pub(crate) fn close(&mut self, end: (usize, StreamId)) -> Option<Peer> {
        let peer = self.ends.remove(&end)?;
        self.ends.remove(&(peer.host, peer.stream));
        self.keys.remove(&end);
        self.keys.remove(&(peer.host, peer.stream));
        Some(peer)
    }

    /// The number of a host's streams that were established with `key`.
    pub(crate) fn made_with_key(&self, host: usize, key: &Key) -> usize {
        self.keys.iter().filter(|((there, _), made)| *there == host && *made == key).count()
    }

    /// Returns a host's streams that were established with a key that is not in `ring`.
    pub(crate) fn made_without(&self, host: usize, ring: &KeyRing) -> Vec<StreamId> {
        let known = |key: &Key| ring.to_call_with().any(|(_, other)| other == key);
        let own = self.keys.iter().filter(|((there, _), _)| *there == host);
        own.filter(|(_, key)| !known(key)).map(|((_, stream), _)| *stream).collect()
    }

    /// Closes all streams of a host, and returns their other ends.
    pub(crate) fn drop_host(&mut self, host: usize) -> Vec<(usize, StreamId)> {
        let own: Vec<_> = self.ends.keys().filter(|end| end.0 == host).copied().collect();
        own.into_iter()
            .filter_map(|end| self.close(end))
            .map(|peer| (peer.host, peer.stream))
            .collect()
    }
}
