//! The agent's connection to the resolver process.

use std::io;
use std::path::Path;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use weft_agent_dns::Report;
use weft_names::Update;

/// A resolver process that this agent started. It keeps running when this is dropped.
#[derive(Debug)]
pub(crate) struct Resolver {
    process: Child,
    input: ChildStdin,
    reports: Lines<BufReader<ChildStdout>>,
}

impl Resolver {
    /// Starts a resolver, which takes over from any resolver that listens on `socket`.
    pub(crate) fn start(socket: &Path) -> io::Result<Self> {
        let mut process = weft_agent_dns::command(socket).spawn()?;
        let lost = || io::Error::other("the resolver has no stdin or stdout pipe");
        let input = process.stdin.take().ok_or_else(lost)?;
        let reports = BufReader::new(process.stdout.take().ok_or_else(lost)?).lines();
        Ok(Self { process, input, reports })
    }

    /// Sends a batch of updates.
    pub(crate) async fn send(&mut self, updates: &[Update]) -> io::Result<()> {
        let mut text = Vec::new();
        for one in updates {
            serde_json::to_writer(&mut text, one)?;
            text.push(b'\n');
        }
        self.input.write_all(&text).await
    }

    /// Waits for the resolver's next report.
    pub(crate) async fn report(&mut self) -> io::Result<Report> {
        loop {
            let Some(line) = self.reports.next_line().await? else {
                let ended = self.process.wait().await?;
                return Err(io::Error::other(format!("the process exited: {ended}")));
            };
            if let Ok(report) = serde_json::from_str(&line) {
                return Ok(report);
            }
        }
    }
}
