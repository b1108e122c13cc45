//! `weft doctor`.

use std::path::Path;
use std::time::Duration;

use weft_agent_client::client::{Client, ClientError};
use weft_agent_client::exit_reason::ExitReason;
use weft_agent_client::failure::Failure;
use weft_agent_client::views::{DoctorQuery, Finding, Views};
use weft_agent_daemon::diagnostics::kernel;
use weft_agent_diagnostics::doctor;
use weft_agent_diagnostics::terms::display_name;
use weft_api::control::{Check, CheckStatus, DoctorReport};

use crate::cli::{DoctorArgs, DoctorScope};
use crate::commands::output::{self, printable};
use crate::commands::paint;
use crate::commands::progress::with_progress;

/// Timeout for the agent's checks; many times their usual duration.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of node names beside a finding.
const NODES_SHOWN_MAX: usize = 4;

/// Runs the `weft doctor` checks, and returns an error if any check fails.
pub(crate) async fn exec(args: DoctorArgs, scope: DoctorScope) -> Result<(), Failure> {
    let client = Client::new(args.connection.socket);
    let report = if scope.cluster || scope.node.is_some() {
        let query = DoctorQuery { node: scope.node };
        let findings = with_progress("running checks", Views(&client).doctor(&query)).await?;
        if args.output.json {
            output::json(&findings)?;
        }
        let check = |one: Finding| if scope.cluster { with_nodes(one) } else { one.check };
        DoctorReport { checks: findings.checks.into_iter().map(check).collect() }
    } else {
        let report = with_progress("running checks", local(&client)).await?;
        if args.output.json {
            output::json(&report)?;
        }
        report
    };
    if !args.output.json {
        output::painted(&render(&report, paint::state))?;
    }
    match report.worst() {
        CheckStatus::Ok | CheckStatus::Warn => Ok(()),
        CheckStatus::Fail => Err(Failure::failed("at least one check failed: see above")),
    }
}

/// Runs this host's checks. If the agent does not respond, reports that first and runs the checks
/// that need no agent in this process.
pub(super) async fn local(client: &Client) -> Result<DoctorReport, ClientError> {
    match tokio::time::timeout(TIMEOUT, client.doctor()).await {
        Ok(Err(error @ ClientError::Socket { .. })) => {
            Ok(without_agent(absent(client, &error)).await)
        }
        Ok(result) => result,
        Err(_) => Ok(without_agent(unresponsive(client.socket())).await),
    }
}

/// Appends the names of the nodes that reported a finding to the finding's text.
fn with_nodes(Finding { check, nodes }: Finding) -> Check {
    let shown = match nodes.len() {
        count if count <= NODES_SHOWN_MAX => nodes.join(", "),
        count if check.status == CheckStatus::Ok => format!("{count} nodes"),
        count => {
            format!("{} and {} more", nodes[..NODES_SHOWN_MAX].join(", "), count - NODES_SHOWN_MAX)
        }
    };
    Check { detail: format!("on {shown}: {}", check.detail), ..check }
}

/// Returns the check for an unreachable agent, with the last exit reason if one was stored.
fn absent(client: &Client, error: &ClientError) -> Check {
    let last = ExitReason::read(client.socket());
    doctor::absent(&error.to_string(), &error.hint().unwrap_or_default(), last.as_ref())
}

/// Returns the check for an agent that accepts connections but does not respond.
fn unresponsive(socket: &Path) -> Check {
    Check::fail(
        "agent",
        format!("the agent at `{}` did not respond in {} s", socket.display(), TIMEOUT.as_secs()),
        "it is stalled, overloaded or still starting: check its process and its log. Traffic \
         continues without it",
    )
}

async fn without_agent(agent: Check) -> DoctorReport {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let privileges = doctor::privileges(&status);
    let may_try = privileges.status != CheckStatus::Fail;
    let mut checks = vec![agent, privileges];
    if may_try {
        checks.extend(kernel().await);
    }
    DoctorReport { checks }
}

fn render(report: &DoctorReport, paint: impl Fn(&str) -> String) -> String {
    let names = report.checks.iter().map(|check| display_name(&check.check));
    let width = names.map(|name| name.chars().count()).max().unwrap_or(0);
    report
        .checks
        .iter()
        .map(|check| {
            let mark = match check.status {
                CheckStatus::Ok => "ok  ",
                CheckStatus::Warn => "warn",
                CheckStatus::Fail => "FAIL",
            };
            let name = printable(display_name(&check.check));
            let line = format!("{}  {name:width$}  {}\n", paint(mark), printable(&check.detail));
            match &check.hint {
                Some(hint) => format!("{line}      {:width$}  hint: {}\n", "", printable(hint)),
                None => line,
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_has_its_hint_below() {
        let report = DoctorReport {
            checks: vec![
                Check::ok("clock", "monotonic"),
                Check::fail("kernel vxlan", "missing", "load the module vxlan"),
            ],
        };
        let text = "ok    clock         monotonic\n\
                    FAIL  kernel vxlan  missing\n\
                    \x20                   hint: load the module vxlan\n";
        assert_eq!(render(&report, str::to_owned), text);
    }
}
