//! The trace rules with their released types, kept only for compatibility. `weft-agent` re-exports
//! them.

use serde::{Deserialize, Serialize};
use weft_agent_client::views::{TraceCode, TraceFinding};
use weft_api::control::{TraceEnd, TraceHop, TraceReport};

use super::side::{self, HostObservation, REPAIR_HINT};
use super::{Loss, Ping, SideReport, report};

/// One host's results for the traced path, from its local container to the path's other end.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Side {
    /// The trace hops (the individual checks along the path), in the order in which an outgoing
    /// packet passes the checked components.
    pub hops: Vec<TraceHop>,
    /// Pings from the container to the other end.
    pub pings: Vec<Ping>,
    /// The container's MTU, if its interface could be inspected.
    pub mtu: Option<u32>,
    /// Whether the container replies to pings from its own host. `None` if this could not be
    /// tested.
    pub answers_here: Option<bool>,
    /// Whether the other end's host replies to pings. `None` if it was not pinged.
    pub host_answers: Option<bool>,
    /// All tunnel probes timed out without an error.
    pub is_silent: bool,
    /// This host's WireGuard port. Set only if no WireGuard packet arrived from the other host.
    pub deaf_at: Option<u16>,
    /// Partial packet loss, if any.
    pub loss: Option<Loss>,
}

impl SideReport {
    /// Converts the released type, whose hops have no codes.
    pub(crate) fn from_released(side: Side) -> Self {
        let Side { hops, pings, mtu, answers_here, host_answers, is_silent, deaf_at, loss } = side;
        let hops = hops.into_iter().map(Into::into).collect();
        Self { hops, pings, mtu, answers_here, host_answers, is_silent, deaf_at, loss }
    }

    fn into_released(self) -> Side {
        let Self { hops, pings, mtu, answers_here, host_answers, is_silent, deaf_at, loss } = self;
        let hops = hops.into_iter().map(Into::into).collect();
        Side { hops, pings, mtu, answers_here, host_answers, is_silent, deaf_at, loss }
    }
}

/// Turns a host's observations into trace hops (one result per checked component), in the order in
/// which an outgoing packet passes the components.
pub fn judge(seen: &HostObservation) -> Vec<TraceHop> {
    side::judge(seen).into_iter().map(Into::into).collect()
}

/// Returns whether the only faults are timeouts, which a busy host can also cause.
pub fn has_only_timeouts(report: &TraceReport) -> bool {
    report::has_only_timeouts(&report.clone().into())
}

/// Builds the trace report for a source and a destination that have no network in common.
pub fn no_common_network(from: TraceEnd, to: TraceEnd) -> TraceReport {
    report::no_common_network(from, to).into()
}

/// Adjusts the results for a host whose agent is down.
///
/// Hints say to start the agent instead of promising an automatic repair, and the path between the
/// hosts is judged by pings instead of tunnel probes.
pub fn without_agent(host: &str, side: Side) -> Side {
    let mut side = SideReport::from_released(side);
    for hop in &mut side.hops {
        hop.code = repairable_code_of_released_hop(hop);
    }
    report::without_agent(host, side).into_released()
}

/// Returns a code for a fault that the agent repairs. The released `TraceHop` shows that only in
/// its hint. The agent never calls this function, and the code does not reach the caller.
fn repairable_code_of_released_hop(hop: &TraceFinding) -> Option<TraceCode> {
    if hop.hint.as_deref() != Some(REPAIR_HINT) {
        return None;
    }
    TraceCode::ALL.iter().copied().find(|code| code.is_repaired_by_agent() && code.hop() == hop.hop)
}
