//! Checks that the cluster can remove dead nodes.

use weft_agent_client::quorum::{AutomaticRemoval, PAUSED, QuorumNode, QuorumStatus, RECONNECT};
use weft_api::control::Check;

/// Reports a quorum that is disabled or has no majority, and evidence that has no effect.
pub fn check(status: &QuorumStatus) -> Check {
    if status.allocation_paused {
        return Check::fail("quorum", PAUSED, RECONNECT);
    }
    let summary = status.summary();
    let hint = match (status.automatic_removal, status.names(|node| node.older_release)) {
        (AutomaticRemoval::Active, _) => return Check::ok("quorum", summary),
        (AutomaticRemoval::Disabled, None) => {
            let detail = "not enabled, so dead nodes are not removed automatically";
            return Check::warn("quorum", detail, "all nodes support it: run `weft quorum enable`");
        }
        (AutomaticRemoval::NoMajority, _) => {
            let older = status.names(|node| node.voter && node.older_release);
            let hint = older.map_or(RECONNECT.to_owned(), |names| format!("upgrade {names}"));
            return Check::warn("quorum", summary, hint);
        }
        (AutomaticRemoval::Disabled, Some(older)) => {
            format!("upgrade {older}, then run `weft quorum enable`")
        }
        (AutomaticRemoval::OlderRelease, older) => {
            format!("upgrade or remove {}", older.unwrap_or_default())
        }
        (AutomaticRemoval::TooFewVoters, _) => "add nodes until three are running".to_owned(),
    };
    // A small or partly upgraded cluster is healthy, unless it relies on automatic removal.
    let relies = |node: &QuorumNode| {
        node.forget_after_seconds.is_some() || (node.swarm_node.is_some() && !node.state.is_live())
    };
    match status.names(relies) {
        None => Check::ok("quorum", summary),
        Some(names) => {
            let detail = format!("{names} cannot be removed automatically: {summary}");
            Check::warn("quorum", detail, hint)
        }
    }
}
