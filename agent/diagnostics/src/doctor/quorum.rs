//! Checks that the cluster can remove dead nodes.

use weft_agent_client::quorum::{AutomaticRemoval, PAUSED, QuorumNode, QuorumStatus, RECONNECT};
use weft_agent_client::views::{Condition, Finding};

/// Reports a quorum that is disabled or has no majority, and evidence that has no effect.
pub fn check(status: &QuorumStatus) -> Finding {
    if status.allocation_paused {
        return Finding::fail(Condition::QuorumAllocationPaused, PAUSED, RECONNECT);
    }
    let summary = status.summary();
    let (condition, hint) =
        match (status.automatic_removal, status.names(|node| node.older_release)) {
            (AutomaticRemoval::Active, _) => return Finding::ok(Condition::QuorumOk, summary),
            (AutomaticRemoval::Disabled, None) => {
                let detail = "not enabled, so dead nodes are not removed automatically";
                return Finding::warn(
                    Condition::QuorumDisabled,
                    detail,
                    "all nodes support it: run `weft quorum enable`",
                );
            }
            (AutomaticRemoval::NoMajority, _) => {
                return match status.names(|node| node.voter && node.older_release) {
                    Some(names) => Finding::warn(
                        Condition::QuorumNeedsUpgrade,
                        summary,
                        format!("upgrade {names}"),
                    ),
                    None => Finding::warn(Condition::QuorumNoMajority, summary, RECONNECT),
                };
            }
            (AutomaticRemoval::Disabled, Some(older)) => (
                Condition::QuorumNeedsUpgrade,
                format!("upgrade {older}, then run `weft quorum enable`"),
            ),
            (AutomaticRemoval::OlderRelease, older) => (
                Condition::QuorumNeedsUpgrade,
                format!("upgrade or remove {}", older.unwrap_or_default()),
            ),
            (AutomaticRemoval::TooFewVoters, _) => {
                (Condition::QuorumTooFewVoters, "add nodes until three are running".to_owned())
            }
        };
    // A small or partly upgraded cluster is healthy, unless it relies on automatic removal.
    let relies = |node: &QuorumNode| {
        node.forget_after_seconds.is_some() || (node.swarm_node.is_some() && !node.state.is_live())
    };
    match status.names(relies) {
        None => Finding::ok(Condition::QuorumUnneeded, summary),
        Some(names) => {
            let detail = format!("{names} cannot be removed automatically");
            Finding::warn(condition, detail, hint).with_specifics(&summary)
        }
    }
}
