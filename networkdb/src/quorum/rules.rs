//! Derives a decision from a change, if the change is allowed.

use std::collections::BTreeSet;

use weft_api::NodeId;

use super::{Change, Decision, Evidence, History, Members};

/// A smaller cluster removes no node, and a demotion never leaves fewer voters.
pub const VOTERS_MIN: usize = 3;
/// The maximum number of voters.
pub const VOTERS_MAX: usize = 7;
/// The maximum number of nodes that one decision removes.
pub const TARGETS_MAX: usize = 256;

/// The reason why this node cannot propose a change. Nothing was stored or sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Only [`Change::Enable`] is possible.
    #[error("the quorum is not enabled")]
    Disabled,
    /// The proposer, or a node that the change names, has been removed.
    #[error("node `{}` has been removed from the cluster", .0.short())]
    Removed(NodeId),
    /// The change has been made already, or names the wrong voters.
    #[error("the change does not apply to the current voters")]
    Outdated,
    /// There are too few voters, or too few would remain.
    #[error("the cluster has too few voters for this change")]
    TooFewVoters,
    /// A limit would be exceeded.
    #[error("the limits are {VOTERS_MAX} voters, and 1 to {TARGETS_MAX} nodes in one removal")]
    Limit,
    /// For example, a node to remove is reachable.
    #[error("the state or release of a member does not allow this change")]
    Unsupported,
}

pub(super) fn apply(
    history: &History,
    author: NodeId,
    change: Change,
    members: &Members,
) -> Result<Decision, Refusal> {
    check_nodes(history, author, &change, members)?;
    let mut voters = history.voters().cloned().unwrap_or_default();
    let before = voters.len();
    match &change {
        Change::Enable => {
            require(before == 0, Refusal::Outdated)?;
            voters.extend(members.current().take(VOTERS_MAX));
        }
        Change::Reelect { .. } => {
            require(members.has_lost(&voters), Refusal::Outdated)?;
            let remaining = members.participants().filter(|node| !history.is_removed(*node));
            voters = remaining.take(VOTERS_MAX).collect();
        }
        Change::Promote(node) => require(voters.insert(*node), Refusal::Outdated)?,
        Change::Demote(node) => {
            require(voters.remove(node), Refusal::Outdated)?;
            require(before > VOTERS_MIN, Refusal::TooFewVoters)?;
        }
        Change::Replace { old, new } => {
            require(voters.insert(*new) && voters.remove(old), Refusal::Outdated)?;
        }
        Change::Leave(node) => require(voters.remove(node), Refusal::Outdated)?,
        Change::Remove { targets, evidence } => {
            voters.retain(|voter| !targets.contains(voter));
            // Fewer voters may remove a node without a vote, unless the cluster is as small.
            let nodes = || members.current().filter(|node| !history.is_removed(*node));
            let has_peer = nodes().any(|node| node != author && members.can_vote(node));
            let has_enough = before >= VOTERS_MIN
                || (has_peer && nodes().count() >= VOTERS_MIN)
                || *evidence == Evidence::Departed;
            require(has_enough && voters.len() * 2 > before, Refusal::TooFewVoters)?;
        }
    }
    require(!voters.is_empty(), Refusal::TooFewVoters)?;
    require(voters.len() <= VOTERS_MAX, Refusal::Limit)?;
    Ok(Decision { epoch: history.epoch().next(), author, change, voters })
}

pub(super) fn forced(
    history: &History,
    author: NodeId,
    targets: BTreeSet<NodeId>,
    members: &Members,
) -> Result<Decision, Refusal> {
    let change = Change::Remove { targets, evidence: Evidence::Operator };
    check_nodes(history, author, &change, members)?;
    Ok(Decision { epoch: history.epoch().reset(author), author, change, voters: [author].into() })
}

/// Checks the conditions that do not depend on who the voters are.
fn check_nodes(
    history: &History,
    author: NodeId,
    change: &Change,
    members: &Members,
) -> Result<(), Refusal> {
    require(history.voters().is_some() || *change == Change::Enable, Refusal::Disabled)?;
    let remains = |node: &NodeId| require(!history.is_removed(*node), Refusal::Removed(*node));
    remains(&author)?;
    match change {
        Change::Enable | Change::Reelect { .. } | Change::Demote(_) | Change::Leave(_) => {}
        Change::Promote(new) | Change::Replace { new, .. } => remains(new)?,
        Change::Remove { targets, .. } => {
            require((1..=TARGETS_MAX).contains(&targets.len()), Refusal::Limit)?;
            require(!targets.contains(&author), Refusal::Unsupported)?;
            targets.iter().try_for_each(remains)?;
        }
    }
    require(members.supports(change, author), Refusal::Unsupported)
}

const fn require(condition: bool, refusal: Refusal) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(refusal) }
}
