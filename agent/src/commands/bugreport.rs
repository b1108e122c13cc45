//! `weft bugreport`. The command never reads the state file or a token file, and it
//! [redacts](redact) secrets from everything that it does read.

mod redact;

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use serde::Serialize;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use weft_agent_client::client::{Client, ClientError};
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::runtime_info::RuntimeInfo;
use weft_api::control::EventQuery;

use crate::cli::BugreportArgs;
use crate::commands::{doctor, output};

/// Timeout for collecting each file of the report.
const PART_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of bytes kept from each command's output.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;
/// How far back the report's events go, in seconds.
const EVENTS_FOR_S: u64 = 24 * 3600;
/// The commands that describe the host. None of them prints a key.
const COMMANDS: [(&str, &[&str]); 9] = [
    ("kernel.txt", &["uname", "-a"]),
    ("addresses.txt", &["ip", "-details", "-statistics", "address"]),
    ("routes.txt", &["ip", "route", "show", "table", "all"]),
    ("rules.txt", &["ip", "rule"]),
    ("qdiscs.txt", &["tc", "-statistics", "qdisc"]),
    ("nftables.txt", &["nft", "list", "ruleset"]),
    ("iptables.txt", &["iptables-save"]),
    ("ip6tables.txt", &["ip6tables-save"]),
    ("agent.log", &["journalctl", "--unit=weft", "--lines=5000", "--output=short-iso-precise"]),
];

/// A file's name, and its redacted text or the reason why it is missing.
type Part<'a> = (&'static str, LocalBoxFuture<'a, Result<String, String>>);

/// Writes the archive, and prints its path.
pub(crate) async fn exec(args: BugreportArgs) -> Result<(), Failure> {
    let name = jiff::Timestamp::now().strftime("weft-bugreport-%Y%m%dT%H%M%SZ.tar").to_string();
    let path = args.output.unwrap_or(name.into());
    let cannot_write = |error| {
        Failure::failed(format!("cannot write `{}`: {error}", path.display()))
            .with_hint("choose another file with --output")
    };
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file = file.map_err(cannot_write)?;
    let client = args.connection.client();
    let read = async |(name, text): Part<'_>| {
        (name, timeout(PART_TIMEOUT, text).await.unwrap_or(Err("timed out".to_owned())))
    };
    let parts = join_all(parts(&client, &args.config).into_iter().map(read));
    let (mut files, mut missing) = (Vec::new(), Vec::new());
    for (name, text) in with_progress("collecting", parts).await {
        match text {
            Ok(text) => files.push((name, text)),
            Err(reason) => missing.push(redact::text(&format!("{name}: {reason}\n"))),
        }
    }
    if !missing.is_empty() {
        output::say(&format!(
            "{} files could not be collected; missing.txt in the archive has the reasons",
            missing.len()
        ));
        files.push(("missing.txt", missing.concat()));
    }
    if let Err(error) = write_archive(file, &files) {
        // The write error matters more than a failure to remove the partial file.
        let _ = std::fs::remove_file(&path);
        return Err(cannot_write(error));
    }
    output::line(&path.display().to_string())
}

fn parts<'a>(client: &'a Client, config: &'a Path) -> Vec<Part<'a>> {
    let since_ms = output::now_s().saturating_sub(EVENTS_FOR_S) * 1000;
    let events = EventQuery { since_ms, until_ms: None, network: None };
    let mut all = vec![
        json("version.json", async { Ok(env!("CARGO_PKG_VERSION")) }),
        json("status.json", client.status()),
        json("members.json", client.members()),
        json("networks.json", async { client.networks(&Default::default()).await }),
        json("pools.json", client.ipam()),
        json("containers.json", async move { client.containers(&Default::default()).await }),
        json("services.json", async move { client.services(&Default::default()).await }),
        json("doctor.json", doctor::local(client)),
        json("doctor-cluster.json", async move { client.doctor(&Default::default()).await }),
        json("events.json", async move { client.events(&events).await }),
    ];
    let read_config = async move {
        let text = std::fs::read_to_string(config).map_err(|error| error.to_string())?;
        Ok(redact::config(&text))
    };
    // Read the event log from disk. Unlike the request for `events.json`, this needs no agent.
    let read_journal = async move {
        let state =
            RuntimeInfo::read(client.socket()).ok_or("no agent has used this socket")?.state;
        let text = std::fs::read(state.with_file_name("events.jsonl"));
        Ok(redact::text(&String::from_utf8_lossy(&text.map_err(|error| error.to_string())?)))
    };
    all.push(("events-local.jsonl", Box::pin(read_journal)));
    all.push(("weft.toml", Box::pin(read_config)));
    all.extend(COMMANDS.map(|(name, words)| -> Part<'a> { (name, Box::pin(run(words))) }));
    all
}

fn json<'a, T: Serialize>(
    name: &'static str,
    request: impl Future<Output = Result<T, ClientError>> + 'a,
) -> Part<'a> {
    let text = async {
        let value = serde_json::to_value(request.await.map_err(|error| error.to_string())?);
        let mut value = value.map_err(|error| error.to_string())?;
        redact::json(&mut value);
        Ok(format!("{value:#}\n"))
    };
    (name, Box::pin(text))
}

async fn run(words: &[&str]) -> Result<String, String> {
    let run = async {
        let mut command = tokio::process::Command::new(words[0]);
        command.args(&words[1..]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let (mut child, mut bytes) = (command.kill_on_drop(true).spawn()?, Vec::new());
        if let Some(stdout) = child.stdout.take() {
            stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
        }
        let status = child.wait().await?;
        if !status.success() && bytes.is_empty() {
            return Err(io::Error::other(status.to_string()));
        }
        Ok(redact::text(&String::from_utf8_lossy(&bytes)))
    };
    run.await.map_err(|error| format!("`{}`: {error}", words.join(" ")))
}

fn write_archive(file: File, files: &[(&str, String)]) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::BufWriter::new(file));
    for (name, text) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(output::now_s());
        archive.append_data(&mut header, format!("weft-bugreport/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.flush()
}
