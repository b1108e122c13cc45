//! `weft doctor`.

mod podman;

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use weft_agent_client::client::{Client, ClientError};
use weft_agent_client::exit_reason::ExitReason;
use weft_agent_client::failed_nodes::abridged_to;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::views::{Code, Condition, DoctorQuery, Finding, NodeReport, SharedFinding};
use weft_agent_daemon::diagnostics::kernel;
use weft_agent_diagnostics::doctor;
use weft_agent_diagnostics::doctor::causes::{Problem, problems};
use weft_agent_diagnostics::terms::display_name;
use weft_api::control::CheckStatus;
use weft_collections::SortedSet;

use crate::cli::DoctorArgs;
use crate::commands::output::{self, printable};
use crate::commands::paint;

/// Timeout for the agent's checks; many times their usual duration.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of node names beside a finding.
const NODES_SHOWN_MAX: usize = 4;

/// Runs the `weft doctor` checks, and returns an error if any check fails.
pub(crate) async fn exec(args: DoctorArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let findings = if args.cluster || args.node.is_some() {
        let query = DoctorQuery { node: args.node };
        let findings = with_progress("running checks", client.doctor(&query)).await?;
        if args.output.json {
            output::json(&findings)?;
        }
        findings.checks
    } else {
        let report = with_progress("running checks", local(&client)).await?;
        if args.output.json {
            output::json(&report)?;
        }
        report
            .checks
            .into_iter()
            .map(|finding| SharedFinding { finding, nodes: Vec::new() })
            .collect()
    };
    let mut rows = problems(&findings);
    let mut summary = summary(&findings, rows.len());
    if args.verbose {
        rows = findings.iter().cloned().map(Problem::from).collect();
    } else if !rows.is_empty() && !args.output.json {
        summary.push_str("; `--verbose` shows every check");
    }
    if args.cluster {
        rows.iter_mut().for_each(|row| prefix_nodes(&mut row.cause));
    }
    if !args.output.json {
        let healthy = rows.is_empty().then(|| format!("{}  {summary}\n", paint::state("ok")));
        output::painted(&healthy.unwrap_or_else(|| render(&rows, paint::state)))?;
    }
    match findings.iter().map(|it| it.finding.status).max() {
        Some(CheckStatus::Fail) => return Err(Failure::failed(summary)),
        Some(CheckStatus::Warn) if !args.output.json => output::say(&summary),
        Some(CheckStatus::Ok | CheckStatus::Warn) | None => {}
    }
    Ok(())
}

fn summary(findings: &[SharedFinding], problems: usize) -> String {
    let nodes: SortedSet<&String> = findings.iter().flat_map(|finding| &finding.nodes).collect();
    match (problems, nodes.len()) {
        (0, 0 | 1) => "all checks passed".to_owned(),
        (0, nodes) => format!("all checks passed on {nodes} nodes"),
        (1, _) => "found 1 problem".to_owned(),
        _ => format!("found {problems} problems"),
    }
}

/// Runs this host's checks. If the agent does not respond, reports that first and runs the checks
/// that need no agent in this process.
pub(super) async fn local(client: &Client) -> Result<NodeReport, ClientError> {
    match tokio::time::timeout(TIMEOUT, client.local_doctor()).await {
        Ok(Err(error @ ClientError::Socket { .. })) => {
            let mut report = without_agent(absent(client, &error)).await;
            // An agent may be running, and the user's own privileges say nothing about it.
            if matches!(&error, ClientError::Socket { source, .. }
                if source.kind() == ErrorKind::PermissionDenied)
            {
                report.checks.truncate(1);
            }
            Ok(report)
        }
        Ok(Ok(mut report)) => {
            report.checks.extend(podman::checks(client).await);
            Ok(report)
        }
        Ok(Err(error)) => Err(error),
        Err(_) => Ok(without_agent(unresponsive(client.socket())).await),
    }
}

/// Starts a finding's text with the names of the nodes that reported it.
fn prefix_nodes(SharedFinding { finding: check, nodes }: &mut SharedFinding) {
    let shown = match nodes.len() {
        0 => return,
        count if count > NODES_SHOWN_MAX && check.status == CheckStatus::Ok => {
            format!("{count} nodes")
        }
        _ => abridged_to(nodes.as_slice(), NODES_SHOWN_MAX),
    };
    check.detail = format!("on {shown}: {}", check.detail);
}

/// Returns the check for an unreachable agent, with the last exit reason if one was stored.
fn absent(client: &Client, error: &ClientError) -> Finding {
    let last = ExitReason::read(client.socket());
    doctor::absent(&error.to_string(), &error.hint().unwrap_or_default(), last.as_ref())
}

/// Returns the check for an agent that accepts connections but does not respond.
fn unresponsive(socket: &Path) -> Finding {
    Finding::fail(
        Condition::AgentUnresponsive,
        format!("the agent at `{}` did not respond in {} s", socket.display(), TIMEOUT.as_secs()),
        "it is stalled, overloaded or still starting: check its process and its log. Traffic \
         continues without it",
    )
}

async fn without_agent(agent: Finding) -> NodeReport {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mut privileges = doctor::privileges(&status);
    let may_try = privileges.code != Some(Code::PrivilegesMissing);
    if !may_try {
        privileges.detail.insert_str(0, "this command cannot test the kernel: ");
        privileges.hint = Some("run `weft doctor` as root".to_owned());
    }
    let mut checks = vec![agent, privileges];
    if may_try {
        checks.extend(kernel().await);
    }
    NodeReport { checks }
}

fn render(rows: &[Problem], paint: impl Fn(&str) -> String) -> String {
    let names = rows.iter().map(|row| display_name(&row.cause.finding.check));
    let width = names.map(|name| name.chars().count()).max().unwrap_or(0);
    let mut text = String::new();
    for Problem { cause: SharedFinding { finding: check, .. }, effects, .. } in rows {
        let mark = match check.status {
            CheckStatus::Ok => "ok  ",
            CheckStatus::Warn => "warn",
            CheckStatus::Fail => "FAIL",
        };
        let name = printable(display_name(&check.check));
        text += &format!("{}  {name:width$}  {}\n", paint(mark), printable(&check.detail));
        let effects = effects.iter().map(|effect| ("effect", effect));
        for (label, note) in effects.chain(check.hint.iter().map(|hint| ("hint", hint))) {
            text += &format!("      {:width$}  {label}: {}\n", "", printable(note));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_has_its_effects_and_hint_below() {
        let checks = [
            Finding::ok(Condition::ClockOk, "monotonic"),
            Finding::fail(
                Condition::KernelFeatureMissing("vxlan"),
                "missing",
                "load the module vxlan",
            ),
        ];
        let mut rows =
            checks.map(|finding| Problem::from(SharedFinding { finding, nodes: Vec::new() }));
        rows[1].effects.push("no tunnels".to_owned());
        let text = "ok    clock         monotonic\n\
                    FAIL  kernel vxlan  missing\n\
                    \x20                   effect: no tunnels\n\
                    \x20                   hint: load the module vxlan\n";
        assert_eq!(render(&rows, str::to_owned), text);
    }
}
