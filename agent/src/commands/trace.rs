//! `weft trace`.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::Context;
use tokio::time::timeout;
use weft_agent_client::client::{Client, ClientError};
use weft_agent_client::failure::Failure;
use weft_agent_client::runtime_info::RuntimeInfo;
use weft_agent_daemon::diagnostics::OfflineTracer;
use weft_api::control::{HopState, TraceHop, TraceReport, TraceRequest};

use crate::cli::{Output, TraceArgs};
use crate::commands::output::{self, printable};
use crate::commands::progress::with_progress;

/// Timeout for the agent's trace; many times its usual duration.
const TRACE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a status request. After two such timeouts, the agent is considered stalled.
const STALL_TIMEOUT: Duration = Duration::from_millis(900);
/// The hint for when this host's agent is unavailable.
const NO_AGENT_HINT: &str = "\
    traffic continues without the agent; diagnose it with `weft doctor`, or run `weft trace` on \
    the other host to check that part of the path";

/// Traces a packet's path and prints the result.
pub(crate) async fn exec(args: TraceArgs) -> Result<(), Failure> {
    let client = Client::new(args.connection.socket);
    let request = TraceRequest { from: args.from, to: args.to };
    let report = with_progress("tracing packets", follow(&client, &request)).await?;
    if args.output.json {
        output::json(&report)?;
    } else {
        output::table(&["HOST", "HOP", "STATE", "SEEN"], report.hops.iter().map(row))?;
    }
    conclude(&report, &args.output)
}

/// Requests the trace from the agent. If the agent is unavailable, traces in this process from its
/// stored state.
async fn follow(client: &Client, request: &TraceRequest) -> Result<TraceReport, Failure> {
    let asked = timeout(TRACE_TIMEOUT, client.trace(request));
    // A stalled agent still accepts connections. An agent that is only slow may still finish first.
    let beside = async {
        timeout(STALL_TIMEOUT, client.status()).await.err()?;
        let report = alone(client).await.ok()?.trace(request).await.ok()?;
        timeout(STALL_TIMEOUT, client.status()).await.err().map(|_| report)
    };
    let answer = tokio::select! {
        biased;
        answer = asked => answer,
        Some(report) = beside => return Ok(report),
    };
    let failed = |words: String| Failure::failed(words).with_hint(NO_AGENT_HINT);
    match answer {
        Ok(Err(error)) if is_absent(&error) => {
            let alone = alone(client).await.map_err(|why| failed(format!("{error}; {why}")))?;
            Ok(alone.trace(request).await.map_err(ClientError::Refused)?)
        }
        Ok(answer) => Ok(answer?),
        Err(_) => Err(failed(format!("the agent did not answer in {} s", TRACE_TIMEOUT.as_secs()))),
    }
}

fn is_absent(error: &ClientError) -> bool {
    matches!(error, ClientError::Socket { source, .. }
        if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

async fn alone(client: &Client) -> anyhow::Result<OfflineTracer> {
    OfflineTracer::read(
        RuntimeInfo::read(client.socket()).context("no stored agent state was found")?,
    )
    .await
}

fn row(hop: &TraceHop) -> Vec<String> {
    let mark = match hop.state {
        HopState::Ok => "ok",
        HopState::Fault => "FAULT",
        HopState::Unknown => "?",
    };
    vec![hop.host.clone(), hop.hop.clone(), mark.to_owned(), hop.detail.clone()]
}

/// Reports the verdict. A fault becomes a failure with a hint.
fn conclude(report: &TraceReport, how: &Output) -> Result<(), Failure> {
    let verdict = printable(&report.verdict);
    let Some(fault) = &report.fault else {
        return if how.json { Ok(()) } else { output::line(&format!("\n{verdict}")) };
    };
    let failure = Failure::failed(verdict);
    Err(match &fault.hint {
        Some(hint) => failure.with_hint(printable(hint)),
        None => failure,
    })
}
