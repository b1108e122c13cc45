//! Workloads whose cost is the busy time of the whole machine, because kernel workers and other
//! processes encrypt the packets.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;

use crate::race::courses::NamespacePair;

const MEGABYTE: usize = 1_000_000;
/// The bytes of one write in a bulk transfer.
const CHUNK: usize = MEGABYTE / 8;
/// The unit of `/proc/stat`.
const TICK: Duration = Duration::from_millis(10);

/// Traffic on one TCP connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum Workload {
    /// This many one-byte requests, each of which waits for its one-byte response.
    Requests(u32),
    /// A transfer of this size, which ends with a one-byte response.
    Megabytes(u32),
}

impl Workload {
    /// Returns the microseconds per request or megabyte. An equal, untimed run comes first, which
    /// ends TCP's slow start.
    pub(super) fn cost(self, path: &NamespacePair) -> anyhow::Result<f64> {
        let (client, server) = path.connect()?;
        let (Self::Requests(count) | Self::Megabytes(count)) = self;
        let busy = thread::scope(|scope| {
            let served = scope.spawn(|| self.serve(&server).and_then(|()| self.serve(&server)));
            self.send(&client)?;
            let busy = busy_time(|| self.send(&client))?;
            served.join().expect("the server does not panic")?;
            anyhow::Ok(busy)
        })?;
        Ok(busy.as_secs_f64() * 1e6 / f64::from(count))
    }

    /// The number of exchanges, the writes of each request, and the bytes of each write.
    fn shape(self) -> (u32, usize, usize) {
        match self {
            Self::Requests(count) => (count, 1, 1),
            Self::Megabytes(count) => (1, count as usize * (MEGABYTE / CHUNK), CHUNK),
        }
    }

    fn send(self, mut stream: &TcpStream) -> io::Result<()> {
        let (exchanges, writes, bytes) = self.shape();
        let buffer = vec![0; bytes];
        for _ in 0..exchanges {
            for _ in 0..writes {
                stream.write_all(&buffer)?;
            }
            stream.read_exact(&mut [0])?;
        }
        Ok(())
    }

    fn serve(self, mut stream: &TcpStream) -> io::Result<()> {
        let (exchanges, writes, bytes) = self.shape();
        let mut buffer = vec![0; bytes];
        for _ in 0..exchanges {
            for _ in 0..writes {
                stream.read_exact(&mut buffer)?;
            }
            stream.write_all(&[0])?;
        }
        Ok(())
    }
}

/// Returns the time for which all cores together were busy during `work`.
fn busy_time(work: impl FnOnce() -> io::Result<()>) -> anyhow::Result<Duration> {
    let (cores, idle_before) = idle_time()?;
    let start = Instant::now();
    work()?;
    let elapsed = start.elapsed();
    let idle = idle_time()?.1.saturating_sub(idle_before);
    Ok((elapsed * cores).saturating_sub(idle))
}

/// Returns the number of cores, and the sum of their idle, I/O wait and stolen time.
fn idle_time() -> anyhow::Result<(u32, Duration)> {
    /// The positions of these three times in a line (proc_stat(5)).
    const IDLE_FIELDS: [usize; 3] = [4, 5, 8];
    let text = std::fs::read_to_string("/proc/stat").context("cannot read `/proc/stat`")?;
    let mut lines = text.lines().filter(|line| line.starts_with("cpu"));
    let total: Vec<_> = lines.next().unwrap_or_default().split_whitespace().collect();
    let mut idle = Duration::ZERO;
    for field in IDLE_FIELDS {
        let ticks = total.get(field).and_then(|ticks| ticks.parse().ok());
        idle += TICK.mul_f64(ticks.context("`/proc/stat` has no idle time")?);
    }
    Ok((lines.count().try_into()?, idle))
}
