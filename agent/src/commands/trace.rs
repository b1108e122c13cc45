//! `weft trace`.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::Context;
use tokio::time::timeout;
use weft_agent_client::client::{Client, ClientError};
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::runtime_info::RuntimeInfo;
use weft_agent_client::views::{Backend, Destination, Trace, TraceFinding, TraceStatus};
use weft_agent_daemon::diagnostics::OfflineTracer;
use weft_agent_diagnostics::terms::display_name;
use weft_api::control::{AgentError, HopState, TraceRequest};

use crate::cli::TraceArgs;
use crate::commands::output::{self, printable};
use crate::commands::paint;

/// Timeout for the agent's trace; many times its usual duration.
const TRACE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a status request. After two such timeouts, the agent is considered stalled.
const STALL_TIMEOUT: Duration = Duration::from_millis(900);
/// The hint for when this host's agent is unavailable.
const NO_AGENT_HINT: &str = "\
    traffic continues without the agent; diagnose it with `weft doctor`, or run `weft trace` on \
    the other host to check that part of the path";

/// Runs `weft trace` and prints the result. If the trace finds a fault, the command fails with a
/// hint.
pub(crate) async fn exec(args: TraceArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let request = TraceRequest { from: args.from.clone(), to: args.to.clone() };
    let trace = with_progress("tracing packets", request_trace(&client, &request)).await?;
    if args.output.json {
        output::json(&trace)?;
    } else {
        print(&trace, &args)?;
    }
    let Some(fault) = &trace.report.fault else {
        if let Some(hint) = open_question(&trace).filter(|_| !args.output.json) {
            output::say(&format!("hint: {}", printable(hint)));
        }
        return Ok(());
    };
    let failure = Failure::failed(match (args.output.json, args.verbose) {
        (true, _) => printable(&trace.report.verdict),
        (false, true) => "found a fault".to_owned(),
        (false, false) => "found a fault; `--verbose` shows every hop".to_owned(),
    });
    Err(match &fault.hint {
        Some(hint) => failure.with_hint(printable(hint)),
        None => failure,
    })
}

/// Returns the next step for a trace that could not confirm success.
fn open_question(trace: &Trace) -> Option<&str> {
    let mut unknown = trace.report.hops.iter().filter(|hop| hop.state == HopState::Unknown);
    let last = unknown.rfind(|hop| hop.hint.is_some())?;
    last.hint.as_deref().filter(|_| trace.status == TraceStatus::Unknown)
}

/// Prints the verdict, which names the failing hop. `--verbose` adds the result at each address if
/// there are several, and all hops.
fn print(trace: &Trace, args: &TraceArgs) -> Result<(), Failure> {
    let status = paint::state(match trace.status {
        TraceStatus::Ok => "OK",
        TraceStatus::Unknown => "UNKNOWN",
        TraceStatus::Degraded => "DEGRADED",
        TraceStatus::Failed => "FAILED",
    });
    output::painted(&format!("{status}: {}\n", printable(&trace.report.verdict)))?;
    if !args.verbose {
        return Ok(());
    }
    output::line("")?;
    if trace.backends.len() > 1 {
        let header = ["TARGET", "HOST", "ADDRESS", "STATE", "RESULT"];
        output::table(&header, trace.backends.iter().map(backend_row))?;
        output::line("")?;
    }
    output::table(&["HOST", "HOP", "STATE", "SEEN"], trace.report.hops.iter().map(hop_row))
}

/// Requests the trace from the agent. If the agent is unavailable, runs the trace in this process,
/// using the agent's state file.
async fn request_trace(client: &Client, request: &TraceRequest) -> Result<Trace, Failure> {
    let asked = timeout(TRACE_TIMEOUT, client.trace(request));
    // A stalled agent still accepts connections, so detect a stall with a status request. If that
    // request times out, also run the trace in this process. If the agent is only slow, its own
    // trace may still finish first.
    let beside = async {
        timeout(STALL_TIMEOUT, client.status()).await.err()?;
        let report = trace_offline(&alone(client).await.ok()?, request).await.ok()?;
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
            Ok(trace_offline(&alone, request).await.map_err(ClientError::Refused)?)
        }
        Ok(answer) => Ok(answer?),
        Err(_) => {
            Err(failed(format!("the agent did not respond in {} s", TRACE_TIMEOUT.as_secs())))
        }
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

/// Traces without an agent. This checks the network path, but cannot test the destination port.
async fn trace_offline(
    tracer: &OfflineTracer,
    request: &TraceRequest,
) -> Result<Trace, AgentError> {
    let Destination { host, port } = Destination::parse(&request.to)?;
    let mut report = tracer.trace(&TraceRequest { from: request.from.clone(), to: host }).await?;
    if port.is_some() {
        report.verdict.push_str("; the port was not tested, because that needs the agent");
    }
    Ok(report.into())
}

fn mark(state: HopState) -> String {
    let mark = match state {
        HopState::Ok => "ok",
        HopState::Fault => "FAULT",
        HopState::Unknown => "?",
    };
    mark.to_owned()
}

fn hop_row(hop: &TraceFinding) -> Vec<String> {
    vec![
        hop.host.clone(),
        display_name(hop.hop.id()).to_owned(),
        mark(hop.state),
        hop.detail.clone(),
    ]
}

fn backend_row(one: &Backend) -> Vec<String> {
    let result = match one.state {
        HopState::Ok => one.outcome.words().to_owned(),
        HopState::Fault if one.outcome.passes() => {
            format!("{}, but {}", one.outcome.words(), one.detail)
        }
        HopState::Fault | HopState::Unknown => one.detail.clone(),
    };
    let host = output::or_dash(one.host.as_ref());
    vec![one.name.clone(), host, one.address.to_string(), mark(one.state), result]
}
