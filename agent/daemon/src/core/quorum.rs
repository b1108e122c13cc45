//! Reads the state of the quorum (ADR 54), and predicts whether it can remove nodes.

use weft_agent_client::quorum::{AutomaticRemoval, QuorumNode, QuorumStatus};
use weft_agent_docker::swarm::SwarmIdentity;
use weft_collections::SharedSort;
use weft_networkdb::Member;
use weft_networkdb::quorum::VOTERS_MIN;
use weft_node::Node;
use weft_node::release::{is_older, older_members};

use crate::core::CoreHandle;

pub(crate) fn status(node: &Node) -> QuorumStatus {
    let quorum = node.quorum_status();
    let voters = quorum.voters.unwrap_or_default();
    let members = node.db().members().filter(|member| !member.state.is_gone());
    let members = members.map(|member| QuorumNode {
        id: member.id,
        name: member.name.clone(),
        state: member.state,
        voter: voters.contains(&member.id),
        older_release: is_older(member.boot.nonce),
        forget_after_seconds: node.declaration_of(member.id).forget_after_seconds,
        swarm_node: SwarmIdentity::of(node, member.id).map(|identity| identity.node),
    });
    let mut nodes: Vec<QuorumNode> = members.collect();
    nodes.shared_sort_by(|one, other| one.name.cmp(&other.name));
    let automatic_removal = if voters.is_empty() {
        AutomaticRemoval::Disabled
    } else if !quorum.has_majority {
        AutomaticRemoval::NoMajority
    } else if nodes.iter().any(|one| one.older_release) {
        AutomaticRemoval::OlderRelease
    } else if voters.len() < VOTERS_MIN {
        AutomaticRemoval::TooFewVoters
    } else {
        AutomaticRemoval::Active
    };
    let can_vote = |one: &&QuorumNode| one.voter && one.state.is_live() && !one.older_release;
    QuorumStatus {
        enabled: !voters.is_empty(),
        voters: voters.len(),
        reachable_voters: nodes.iter().filter(can_vote).count(),
        has_majority: quorum.has_majority,
        allocation_paused: is_paused(node),
        automatic_removal,
        nodes,
    }
}

/// Returns whether this disposable node refuses allocations although it is synchronised.
pub(crate) fn is_paused(node: &Node) -> bool {
    node.db().is_ready() && node.quorum_status().is_allocation_paused
}

/// Returns whether the pause is the cause of an allocation error.
pub(crate) async fn is_pause(core: &CoreHandle, error: &weft_ipam::Error) -> bool {
    matches!(error, weft_ipam::Error::NotReady)
        && core.with_node(|node, _| is_paused(node)).await.unwrap_or_default()
}

/// Returns whether the voters decide an unforced removal. Otherwise all members must agree.
pub(crate) fn decides(node: &Node, is_target: impl Fn(&Member) -> bool) -> bool {
    node.quorum_status().voters.is_some() && older_members(node).all(is_target)
}

/// Returns whether there are too few voters for an unforced removal.
pub(crate) fn lacks_voters(node: &Node, is_target: impl Fn(&Member) -> bool) -> bool {
    let Some(voters) = node.quorum_status().voters else { return false };
    let remaining = || node.db().members().filter(|one| one.state.is_live() && !is_target(one));
    let has_too_few = remaining().count() + 1 < VOTERS_MIN;
    remaining().filter(|one| voters.contains(&one.id)).count() * 2 <= voters.len()
        || (has_too_few && decides(node, &is_target))
}
