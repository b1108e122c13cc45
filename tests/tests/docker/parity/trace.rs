//! Compares `weft trace` with what the real client observes.

use std::thread;
use std::time::Duration;

use weft_agent_client::views::{Outcome, TraceStatus};

use super::check::{self, Check, Client, Flow};
use super::observer::Observer;
use super::probe::NO_REPLY;
use super::scenario::{NetworkKind, Scenario};

/// The number of flows that are traced after each step of a scenario. It is small, because a trace
/// that finds a fault takes over a second.
const PER_STATE: usize = 10;

/// Selects flows from containers on Weft networks. `offset` varies the selection.
pub(super) fn select(scenario: &Scenario, offset: usize) -> Vec<Flow> {
    let is_on_weft = |index: usize| {
        let mut networks = scenario.containers[index].networks.keys();
        networks.any(|network| scenario.networks.get(*network) != Some(&NetworkKind::LocalBridge))
    };
    let flow = |check| match check {
        Check::Open(flow @ Flow { client: Client::Container(index), .. }) if is_on_weft(index) => {
            Some(flow)
        }
        Check::Open(_) | Check::Reuse(_) | Check::Resolve(..) | Check::ResolveAtStartup(_) => None,
    };
    let all: Vec<Flow> = check::all(scenario, None, &[]).into_iter().filter_map(flow).collect();
    // The list alternates between TCP and UDP flows, so an odd stride selects both protocols.
    let stride = (all.len() / PER_STATE) | 1;
    all.iter()
        .cycle()
        .skip(offset)
        .step_by(stride)
        .take(PER_STATE.min(all.len()))
        .copied()
        .collect()
}

/// Returns the flows for which the trace and the client disagree.
pub(super) fn disagreements(
    observer: &mut Observer<'_>,
    scenario: &Scenario,
    flows: &[Flow],
    timeout: Duration,
) -> Vec<(Flow, String)> {
    let checks: Vec<Check> = flows.iter().copied().map(Check::Open).collect();
    let replies = observer.observe(scenario, &checks, timeout);
    let judge = |index: usize, flow: Flow, reply: &str| {
        let to = format!(
            "{}/{}",
            observer.destination(scenario, flow.target).replace(' ', ":"),
            flow.protocol
        );
        let (host, reply) = (observer.deployment.host(index % 2), reply.to_owned());
        move || {
            let trace = host.try_trace(&flow.client.to_string(), &to);
            let agrees = trace.as_ref().is_ok_and(|trace| {
                if reply == NO_REPLY {
                    return trace.status != TraceStatus::Ok;
                }
                let has_reply = |outcome| matches!(outcome, Outcome::Connected | Outcome::Replied);
                trace.report.fault.is_none()
                    && trace.backends.iter().all(|one| has_reply(one.outcome))
            });
            (!agrees).then(|| (flow, format!("the client got `{reply}`, the trace {trace:#?}")))
        }
    };
    thread::scope(|scope| {
        let each = flows.iter().zip(&replies).enumerate();
        let threads: Vec<_> =
            each.map(|(index, (flow, reply))| scope.spawn(judge(index, *flow, reply))).collect();
        threads.into_iter().filter_map(|thread| thread.join().expect("the trace runs")).collect()
    })
}
