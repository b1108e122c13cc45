//! A path between two namespaces, and its throughput. One process holds the sockets of both ends,
//! because a socket stays in the namespace in which it was opened.
//!
//! Buffer offsets are random, because some CPUs copy several times more slowly between certain page
//! offsets.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use socket2::SockRef;
use weft_datapath::kernel::namespace::{Namespace, run_in};

/// Duration of each throughput measurement, which begins after slow start and once queues are full.
const STREAM_DURATION: Duration = Duration::from_millis(300);
const WARM_UP: Duration = Duration::from_millis(150);
const CHUNK: usize = 128 << 10;
const PAGE: usize = 4096;
/// The CPU's cache line size in bytes. Buffer offsets are multiples of this size.
const LINE: usize = 64;
/// Connect, read and write timeout.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// The two ends of a network, on different hosts.
#[derive(Debug)]
pub(crate) struct NamespacePair {
    pub(crate) near: Namespace,
    pub(crate) far: Namespace,
    /// The address at which the client in `near` reaches the server in `far`.
    pub(crate) to: IpAddr,
    /// The server's port, or 0 for any.
    pub(crate) port: u16,
}

impl NamespacePair {
    pub(super) fn new(near: &Namespace, far: &Namespace, to: IpAddr) -> anyhow::Result<Self> {
        Ok(Self { near: near.try_clone()?, far: far.try_clone()?, to, port: 0 })
    }

    pub(super) fn with_port(self, port: u16) -> Self {
        Self { port, ..self }
    }

    pub(super) fn listen(&self) -> anyhow::Result<(TcpListener, SocketAddr)> {
        let any = (Ipv4Addr::UNSPECIFIED, self.port);
        let listener = run_in(&self.far, || TcpListener::bind(any))??;
        SockRef::from(&listener).set_read_timeout(Some(IO_TIMEOUT))?;
        let at = SocketAddr::new(self.to, listener.local_addr()?.port());
        Ok((listener, at))
    }

    pub(super) fn connect(&self) -> anyhow::Result<(TcpStream, TcpStream)> {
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

/// Measures the throughput of parallel TCP streams, in Gbit/s.
pub(super) fn streams(lane: &NamespacePair, count: usize) -> anyhow::Result<f64> {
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
