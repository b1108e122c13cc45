//! The workloads measured between two namespaces. One process holds the sockets of both ends,
//! because a socket stays in the namespace in which it was opened.
//!
//! CPU time is that of one thread that drives both ends. It includes all kernel work along the
//! packet's path, and no scheduler delay. Buffer offsets are random, because some CPUs copy several
//! times more slowly between certain page offsets.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use socket2::SockRef;
use weft_overlay::netlink::Namespace;
use weft_overlay::netlink::namespace::run_in;

use super::ratios::Quartiles;

/// Duration of each CPU time measurement.
const CPU_DURATION: Duration = Duration::from_millis(100);
/// Duration of each throughput measurement, which begins after slow start and once queues are full.
const STREAM_DURATION: Duration = Duration::from_millis(300);
const WARM_UP: Duration = Duration::from_millis(150);
/// Iterations between two clock reads.
const BATCH: u32 = 50;
const CHUNK: usize = 128 << 10;
const DATAGRAM: usize = 64;
const PAGE: usize = 4096;
/// The CPU's cache line size in bytes. Buffer offsets are multiples of this size.
const LINE: usize = 64;
/// Connect, read and write timeout.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// The two ends of a network, on different hosts.
#[derive(Debug)]
pub(crate) struct NamespacePair {
    pub(crate) near: Namespace,
    pub(crate) far: Namespace,
    /// An IP address in the server's namespace, `far`.
    pub(crate) to: IpAddr,
}

/// A workload to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    /// CPU time to deliver a 64-byte datagram.
    Datagram,
    /// CPU time of a one-byte request and response on a TCP connection.
    Request,
    /// CPU time of a TCP connection with one request, from its first packet to its reset.
    Connection,
    /// Throughput of this many parallel TCP streams, in Gbit/s.
    Streams(usize),
}

impl Workload {
    /// Measures once. Returns microseconds of CPU time, or Gbit/s.
    pub(crate) fn run(self, lane: &NamespacePair, round: usize) -> anyhow::Result<f64> {
        // Client sockets are opened in the near namespace.
        run_in(&lane.near, || match self {
            Self::Datagram => on_one_core(round).and_then(|()| datagram(lane, round)),
            Self::Request => on_one_core(round).and_then(|()| request(lane)),
            Self::Connection => on_one_core(round).and_then(|()| connection(lane)),
            Self::Streams(count) => streams(lane, count),
        })?
    }
}

impl NamespacePair {
    /// Checks connectivity, and fills the neighbour caches of both ends.
    pub(crate) fn answers(&self) -> anyhow::Result<()> {
        let (near, mut far) = self.connect()?;
        far.write_all(&[0])?;
        Ok((&near).read_exact(&mut [0])?)
    }

    fn listen(&self) -> anyhow::Result<(TcpListener, SocketAddr)> {
        let listener = run_in(&self.far, || TcpListener::bind((self.to, 0)))??;
        let at = listener.local_addr()?;
        Ok((listener, at))
    }

    fn connect(&self) -> anyhow::Result<(TcpStream, TcpStream)> {
        let (listener, at) = self.listen()?;
        let near = run_in(&self.near, || TcpStream::connect_timeout(&at, IO_TIMEOUT))??;
        let (far, _) = listener.accept()?;
        for end in [&near, &far] {
            end.set_nodelay(true)?;
            end.set_read_timeout(Some(IO_TIMEOUT))?;
            end.set_write_timeout(Some(IO_TIMEOUT))?;
            // Close with a reset, which leaves no kernel state for the next measurement.
            SockRef::from(end).set_linger(Some(Duration::ZERO))?;
        }
        Ok((near, far))
    }
}

/// Pins this thread to one core, a different one each round, so that all packet processing runs on
/// that core.
fn on_one_core(round: usize) -> anyhow::Result<()> {
    let this = Pid::from_raw(0);
    let all = sched_getaffinity(this)?;
    let cores: Vec<_> =
        (0..CpuSet::count()).filter(|core| all.is_set(*core).unwrap_or(false)).collect();
    let mut one = CpuSet::new();
    one.set(cores[round % cores.len()])?;
    Ok(sched_setaffinity(this, &one)?)
}

/// Repeats an operation and returns its CPU time in microseconds. Uses the first quartile of the
/// batches, because interference can only add time.
fn cost(mut once: impl FnMut() -> io::Result<()>) -> anyhow::Result<f64> {
    for _ in 0..2 * BATCH {
        once()?;
    }
    let now = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);
    let (end, mut costs) = (Instant::now() + CPU_DURATION, Vec::new());
    while Instant::now() < end {
        let before = now()?;
        for _ in 0..BATCH {
            once()?;
        }
        costs.push((now()? - before).as_secs_f64() * 1e6 / f64::from(BATCH));
    }
    let quartiles = Quartiles::of(costs);
    Ok(quartiles.map_or(f64::NAN, |quartiles| quartiles.low))
}

/// A buffer that is accessed at a random offset.
struct Buffer {
    bytes: Vec<u8>,
    length: usize,
    random: ChaCha8Rng,
}

impl Buffer {
    fn new(length: usize, seed: usize) -> Self {
        let random = ChaCha8Rng::seed_from_u64(seed as u64);
        Self { bytes: vec![0x5a; length + PAGE], length, random }
    }

    fn somewhere(&mut self) -> &mut [u8] {
        let place = self.random.random_range(0..PAGE / LINE) * LINE;
        &mut self.bytes[place..place + self.length]
    }
}

fn datagram(lane: &NamespacePair, round: usize) -> anyhow::Result<f64> {
    let far = run_in(&lane.far, || UdpSocket::bind((lane.to, 0)))??;
    far.set_read_timeout(Some(IO_TIMEOUT))?;
    let near = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    near.connect(far.local_addr()?)?;
    let (mut from, mut to) = (Buffer::new(DATAGRAM, round), Buffer::new(DATAGRAM, !round));
    cost(|| {
        near.send(from.somewhere())?;
        far.recv(to.somewhere()).map(drop)
    })
}

fn request(lane: &NamespacePair) -> anyhow::Result<f64> {
    let (near, far) = lane.connect()?;
    cost(|| exchange(&near, &far))
}

fn exchange(mut near: &TcpStream, mut far: &TcpStream) -> io::Result<()> {
    near.write_all(&[1])?;
    far.read_exact(&mut [0])?;
    far.write_all(&[2])?;
    near.read_exact(&mut [0])
}

fn connection(lane: &NamespacePair) -> anyhow::Result<f64> {
    let (listener, at) = lane.listen()?;
    cost(|| {
        let near = TcpStream::connect(at)?;
        let (far, _) = listener.accept()?;
        exchange(&near, &far)?;
        // Close with a reset, or closed connections would fill the kernel's tables.
        SockRef::from(&near).set_linger(Some(Duration::ZERO))?;
        drop(near);
        Ok(())
    })
}

fn streams(lane: &NamespacePair, count: usize) -> anyhow::Result<f64> {
    let pairs: Vec<_> = (0..count).map(|_| lane.connect()).collect::<anyhow::Result<_>>()?;
    let received = &AtomicU64::new(0);
    thread::scope(|scope| {
        for (number, (near, far)) in pairs.iter().enumerate() {
            scope.spawn(move || send(near, number));
            scope.spawn(move || receive(far, !number, received));
        }
        thread::sleep(WARM_UP);
        let (begin, before) = (Instant::now(), received.load(Ordering::Relaxed));
        thread::sleep(STREAM_DURATION);
        let octets = received.load(Ordering::Relaxed) - before;
        let rate = octets as f64 * 8.0 / 1e9 / begin.elapsed().as_secs_f64();
        for end in pairs.iter().flat_map(|(near, far)| [near, far]) {
            // This fails if the other end is already closed, which is fine.
            let _ = end.shutdown(Shutdown::Both);
        }
        anyhow::ensure!(octets > 0, "nothing came through");
        Ok(rate)
    })
}

/// Sends until the connection is shut down.
fn send(mut near: &TcpStream, seed: usize) {
    let mut buffer = Buffer::new(CHUNK, seed);
    while near.write_all(buffer.somewhere()).is_ok() {}
}

/// Receives until the connection is shut down.
fn receive(mut far: &TcpStream, seed: usize, received: &AtomicU64) {
    let mut buffer = Buffer::new(CHUNK, seed);
    while let Ok(octets @ 1..) = far.read(buffer.somewhere()) {
        received.fetch_add(octets as u64, Ordering::Relaxed);
    }
}
