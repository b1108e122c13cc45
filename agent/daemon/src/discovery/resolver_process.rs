//! The agent's connection to the resolver process.

use std::io;
use std::path::Path;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use weft_agent_dns::Report;
use weft_names::Update;

/// A resolver that this agent started. It goes on when this is dropped.
#[derive(Debug)]
pub(crate) struct Resolver {
    process: Child,
    told: ChildStdin,
    reports: Lines<BufReader<ChildStdout>>,
}

impl Resolver {
    /// Starts one, which takes over from the one that is found at the socket.
    pub(crate) fn start(socket: &Path) -> io::Result<Self> {
        let mut process = weft_agent_dns::command(socket).spawn()?;
        let lost = || io::Error::other("it was started without its streams");
        let told = process.stdin.take().ok_or_else(lost)?;
        let reports = BufReader::new(process.stdout.take().ok_or_else(lost)?).lines();
        Ok(Self { process, told, reports })
    }

    /// Tells it some things in one go.
    pub(crate) async fn tell(&mut self, told: &[Update]) -> io::Result<()> {
        let mut text = Vec::new();
        for one in told {
            serde_json::to_writer(&mut text, one)?;
            text.push(b'\n');
        }
        self.told.write_all(&text).await
    }

    /// Waits for what it reports.
    pub(crate) async fn report(&mut self) -> io::Result<Report> {
        loop {
            let Some(line) = self.reports.next_line().await? else {
                let ended = self.process.wait().await?;
                return Err(io::Error::other(format!("it ended: {ended}")));
            };
            if let Ok(report) = serde_json::from_str(&line) {
                return Ok(report);
            }
        }
    }
}
