//! The agent's connection to the resolver process.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::time::{Interval, MissedTickBehavior, interval};
use weft_agent_dns::Report;
use weft_names::Update;

/// The interval between liveness probes. A probe is an empty line, which the resolver echoes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A resolver is killed after this many intervals without progress. Intervals are counted instead
/// of time, so that a pause of the agent or of the whole host does not count.
const SILENT_INTERVALS_MAX: u32 = 5;

/// A resolver process that this agent started. It keeps running when this is dropped.
#[derive(Debug)]
pub(crate) struct Resolver {
    process: Child,
    input: ChildStdin,
    reports: Lines<BufReader<ChildStdout>>,
    probes: Interval,
    silent_intervals: u32,
}

impl Resolver {
    /// Starts a resolver, which takes over from any resolver that listens on `socket`.
    pub(crate) fn start(socket: &Path) -> io::Result<Self> {
        let mut process = weft_agent_dns::command(socket).spawn()?;
        let lost = || io::Error::other("the resolver has no stdin or stdout pipe");
        let input = process.stdin.take().ok_or_else(lost)?;
        let reports = BufReader::new(process.stdout.take().ok_or_else(lost)?).lines();
        let mut probes = interval(PROBE_INTERVAL);
        probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self { process, input, reports, probes, silent_intervals: 0 })
    }

    /// Sends a batch of updates.
    pub(crate) async fn send(&mut self, updates: &[Update]) -> io::Result<()> {
        let mut text = Vec::new();
        for one in updates {
            serde_json::to_writer(&mut text, one)?;
            text.push(b'\n');
        }
        let (mut rest, mut was_full) = (&text[..], false);
        while !rest.is_empty() {
            tokio::select! {
                biased;
                written = self.input.write(rest) => {
                    rest = &rest[written?..];
                    // Only a write to a pipe that was full shows that the resolver has read.
                    if std::mem::replace(&mut was_full, true) {
                        self.silent_intervals = 0;
                    }
                }
                _ = self.probes.tick() => self.count_silence()?,
            }
        }
        Ok(())
    }

    /// Waits for the resolver's next report, and probes it meanwhile. This is cancel safe.
    pub(crate) async fn report(&mut self) -> io::Result<Report> {
        loop {
            let line = tokio::select! {
                biased;
                line = self.reports.next_line() => line?,
                _ = self.probes.tick() => {
                    self.count_silence()?;
                    // If the pipe is full, the next interval tries again.
                    drop(self.input.write(b"\n").now_or_never());
                    continue;
                }
            };
            let Some(line) = line else {
                let ended = self.process.wait().await?;
                return Err(io::Error::other(format!("the process exited: {ended}")));
            };
            self.silent_intervals = 0;
            if let Ok(report) = serde_json::from_str(&line) {
                return Ok(report);
            }
        }
    }

    /// Kills a resolver that is stuck, which could not hand over its sockets, and then fails with
    /// [`io::ErrorKind::TimedOut`].
    fn count_silence(&mut self) -> io::Result<()> {
        self.silent_intervals += 1;
        if self.silent_intervals <= SILENT_INTERVALS_MAX {
            return Ok(());
        }
        self.process.start_kill()?;
        let seconds = (PROBE_INTERVAL * SILENT_INTERVALS_MAX).as_secs();
        let error = format!("the process did not respond for {seconds} s");
        Err(io::Error::new(io::ErrorKind::TimedOut, error))
    }
}
