//! `weft trace`.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::Context;
use tokio::time::timeout;
use weft_agent_client::client::{Client, ClientError};
use weft_agent_client::failure::Failure;
use weft_agent_client::runtime_info::RuntimeInfo;
use weft_agent_daemon::diagnostics::Alone;
use weft_api::control::{HopState, TraceHop, TraceReport, TraceRequest};

use crate::cli::{Output, TraceArgs};
use crate::commands::output::{self, printable};
use crate::commands::progress::patiently;

/// How long an agent may take: many times of what it needs.
const PATIENCE: Duration = Duration::from_secs(20);
/// How long one may take to tell its status, twice, before it is taken to stand still.
const STIRS_WITHIN: Duration = Duration::from_millis(900);
/// What can be done without this host's agent.
const ELSEWHERE: &str = "packets flow without it. `weft doctor` says what is wrong with it; until \
                         it runs, `weft trace` on the other host tells the other part of the way";

/// Follows a packet, and says where it ends.
pub(crate) async fn exec(args: TraceArgs) -> Result<(), Failure> {
    let client = Client::new(args.connection.socket);
    let request = TraceRequest { from: args.from, to: args.to };
    let report = patiently("following packets", follow(&client, &request)).await?;
    if args.output.json {
        output::json(&report)?;
    } else {
        output::table(&["HOST", "HOP", "STATE", "SEEN"], report.hops.iter().map(row))?;
    }
    conclude(&report, &args.output)
}

/// Asks the agent; where none answers, this process looks at what it left.
async fn follow(client: &Client, request: &TraceRequest) -> Result<TraceReport, Failure> {
    let asked = timeout(PATIENCE, client.trace(request));
    // One that stands still takes connections all the same. One that is only slow may yet win.
    let beside = async {
        timeout(STIRS_WITHIN, client.status()).await.err()?;
        let report = alone(client).await.ok()?.trace(request).await.ok()?;
        timeout(STIRS_WITHIN, client.status()).await.err().map(|_| report)
    };
    let answer = tokio::select! {
        biased;
        answer = asked => answer,
        Some(report) = beside => return Ok(report),
    };
    let failed = |words: String| Failure::failed(words).with_hint(ELSEWHERE);
    match answer {
        Ok(Err(error)) if is_absent(&error) => {
            let alone = alone(client).await.map_err(|why| failed(format!("{error}; {why}")))?;
            Ok(alone.trace(request).await.map_err(ClientError::Refused)?)
        }
        Ok(answer) => Ok(answer?),
        Err(_) => Err(failed(format!("the agent did not answer in {} s", PATIENCE.as_secs()))),
    }
}

fn is_absent(error: &ClientError) -> bool {
    matches!(error, ClientError::Socket { source, .. }
        if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

async fn alone(client: &Client) -> anyhow::Result<Alone> {
    Alone::read(RuntimeInfo::read(client.socket()).context("none has left its state")?).await
}

fn row(hop: &TraceHop) -> Vec<String> {
    let mark = match hop.state {
        HopState::Ok => "ok",
        HopState::Fault => "FAULT",
        HopState::Unknown => "?",
    };
    vec![hop.host.clone(), hop.hop.clone(), mark.to_owned(), hop.detail.clone()]
}

/// Says it in one sentence, and what to do.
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
