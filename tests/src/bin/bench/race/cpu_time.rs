//! Measures the CPU time of several network paths at once.
//!
//! One thread drives both ends of every path, so its CPU time includes all kernel work along a
//! packet's path, and no scheduler delay. A round times one short batch on each path, in random
//! order. Load from other processes therefore affects all paths alike.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::Context;
use nix::sched::{CloneFlags, CpuSet, sched_getaffinity, sched_setaffinity, setns};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use socket2::SockRef;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::eventually;

use super::courses::{IO_TIMEOUT, NamespacePair};
use super::ratios::Quartiles;

const ROUNDS: usize = 301;
/// The thread moves to the next core after this many rounds.
const ROUNDS_PER_CORE: usize = 16;

/// What is timed.
#[derive(Debug, Clone, Copy)]
enum Workload {
    /// The delivery of a 64-byte datagram.
    Datagram,
    /// A one-byte request and response on a TCP connection.
    Request,
    /// A TCP connection with one request, from its first packet to its reset.
    Connection,
}

/// The workloads in the order of all results, with the operations per batch.
const WORKLOADS: [(Workload, u32); 3] =
    [(Workload::Datagram, 48), (Workload::Request, 24), (Workload::Connection, 8)];

/// A path's microseconds per datagram, request and connection, in each round.
#[derive(Debug, Clone, Default)]
pub(super) struct Times(pub(super) [Vec<f64>; 3]);

impl Times {
    pub(super) fn medians(&self) -> [f64; 3] {
        self.0.clone().map(|times| Quartiles::of(times).map_or(f64::NAN, |all| all.median))
    }

    /// The medians of the per-round ratios.
    pub(super) fn ratios_to(&self, other: &Self) -> [f64; 3] {
        let ratios = [0, 1, 2].map(|at| Quartiles::of_ratios(&self.0[at], &other.0[at]));
        ratios.map(|ratios| ratios.map_or(f64::NAN, |all| all.median))
    }
}

/// Formats one value for each workload.
pub(super) fn text(values: &[f64]) -> String {
    values.iter().map(|value| format!("{value:.2}")).collect::<Vec<_>>().join(" / ")
}

/// Waits until all named paths work, and measures them.
pub(super) async fn measure(paths: &[(&str, &NamespacePair)]) -> anyhow::Result<Vec<Times>> {
    let mut sockets = Vec::new();
    for (name, path) in paths {
        sockets.push(eventually(name, async || Sockets::open(path).ok()).await);
    }
    // The rounds need a thread of their own, whose namespace and affinity they can change.
    run_in(&paths[0].1.near, || {
        let mut times = vec![Times::default(); paths.len()];
        let mut order: Vec<_> = (0..paths.len()).collect();
        let mut random = ChaCha8Rng::seed_from_u64(0);
        let allowed = sched_getaffinity(Pid::from_raw(0))?;
        let cores: Vec<_> =
            (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true)).collect();
        for round in 0..ROUNDS {
            let mut core = CpuSet::new();
            core.set(cores[round / ROUNDS_PER_CORE % cores.len()])?;
            sched_setaffinity(Pid::from_raw(0), &core)?;
            for (column, (workload, batch)) in WORKLOADS.into_iter().enumerate() {
                order.shuffle(&mut random);
                for index in order.iter().copied() {
                    let (name, path) = paths[index];
                    setns(&path.near, CloneFlags::CLONE_NEWNET)?;
                    let time = sockets[index].time(workload, batch);
                    let time = time.with_context(|| format!("{name}: {workload:?}"))?;
                    times[index].0[column].push(time);
                }
            }
        }
        anyhow::Ok(times)
    })?
}

/// The open sockets of a path. Each pair has the client first.
struct Sockets {
    udp: (UdpSocket, UdpSocket),
    tcp: (TcpStream, TcpStream),
    listener: (TcpListener, SocketAddr),
}

impl Sockets {
    fn open(path: &NamespacePair) -> anyhow::Result<Self> {
        let tcp = path.connect()?;
        let far = run_in(&path.far, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, path.port)))??;
        let near = run_in(&path.near, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        near.connect((path.to, far.local_addr()?.port()))?;
        for end in [&near, &far] {
            end.set_read_timeout(Some(IO_TIMEOUT))?;
        }
        // One reply makes the flow established, as most real flows are.
        near.send(&[0])?;
        far.send_to(&[0], far.recv_from(&mut [0])?.1)?;
        near.recv(&mut [0])?;
        Ok(Self { udp: (near, far), tcp, listener: path.listen()? })
    }

    /// Warms the CPU's caches, and returns the microseconds per operation of one batch.
    fn time(&self, workload: Workload, batch: u32) -> io::Result<f64> {
        let now = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);
        (0..=batch / 4).try_for_each(|_| self.once(workload))?;
        let before = now()?;
        (0..batch).try_for_each(|_| self.once(workload))?;
        Ok((now()? - before).as_secs_f64() * 1e6 / f64::from(batch))
    }

    fn once(&self, workload: Workload) -> io::Result<()> {
        match workload {
            Workload::Datagram => {
                self.udp.0.send(&[0; 64])?;
                self.udp.1.recv(&mut [0; 64]).map(drop)
            }
            Workload::Request => exchange(&self.tcp.0, &self.tcp.1),
            Workload::Connection => {
                let near = TcpStream::connect(self.listener.1)?;
                let (far, _) = self.listener.0.accept()?;
                exchange(&near, &far)?;
                // Close with a reset, or closed connections would fill the kernel's tables.
                SockRef::from(&near).set_linger(Some(Duration::ZERO))?;
                drop(near);
                Ok(())
            }
        }
    }
}

fn exchange(mut near: &TcpStream, mut far: &TcpStream) -> io::Result<()> {
    near.write_all(&[1])?;
    far.read_exact(&mut [0])?;
    far.write_all(&[2])?;
    near.read_exact(&mut [0])
}
