//! Reads the state of the quorum (ADR 54), predicts whether it can remove nodes, declares the
//! evidence on which this node may be removed, and reports removals.

use std::time::Instant;

use weft_agent_client::quorum::{AutomaticRemoval, QuorumNode, QuorumStatus};
use weft_agent_client::views::{Severity, Topic};
use weft_agent_docker::swarm::SwarmIdentity;
use weft_api::NodeId;
use weft_collections::SharedSort;
use weft_networkdb::Member;
use weft_networkdb::quorum::{Evidence, VOTERS_MIN};
use weft_node::State;
use weft_node::records::Declaration;
use weft_node::release;

use super::{Core, CoreHandle};
use crate::runtime::journal::Journal;

pub(crate) fn status(state: &State) -> QuorumStatus {
    let quorum = state.quorum_status();
    let voters = quorum.voters.unwrap_or_default();
    let members = state.members().filter(|member| !member.state.is_gone());
    let members = members.map(|member| QuorumNode {
        id: member.id,
        name: member.name.clone(),
        state: member.state,
        voter: voters.contains(&member.id),
        older_release: release::is_unsupported_member(state, member),
        forget_after_seconds: state.declaration_of(member.id).forget_after_seconds,
        swarm_node: SwarmIdentity::of(state, member.id).map(|identity| identity.node),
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
    let can_vote = |one: &&QuorumNode| one.voter && one.state.is_live();
    QuorumStatus {
        enabled: !voters.is_empty(),
        voters: voters.len(),
        reachable_voters: nodes.iter().filter(can_vote).count(),
        has_majority: quorum.has_majority,
        allocation_paused: is_paused(state),
        automatic_removal,
        nodes,
    }
}

/// Returns whether this disposable node refuses allocations although it is synchronised.
pub(crate) fn is_paused(state: &State) -> bool {
    state.is_ready() && state.quorum_status().is_allocation_paused
}

/// Returns whether the pause is the cause of an allocation error.
pub(crate) async fn is_pause(core: &CoreHandle, error: &weft_ipam::Error) -> bool {
    matches!(error, weft_ipam::Error::NotReady) && core.read(is_paused).await.unwrap_or_default()
}

/// Returns whether the voters decide an unforced removal. Otherwise all members must agree.
pub(crate) fn decides(state: &State) -> bool {
    state.quorum_status().voters.is_some()
}

/// Returns whether there are too few voters for an unforced removal.
pub(crate) fn lacks_voters(state: &State, is_target: impl Fn(&Member) -> bool) -> bool {
    let Some(voters) = state.quorum_status().voters else { return false };
    let remaining = || state.members().filter(|one| one.state.is_live() && !is_target(one));
    let has_too_few = remaining().count() + 1 < VOTERS_MIN;
    remaining().filter(|one| voters.contains(&one.id)).count() * 2 <= voters.len() || has_too_few
}

/// The settings that go into this node's tunnel record, which carries the declaration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Declared {
    pub(crate) forget_after_seconds: Option<u32>,
    /// Without the Docker plugin, nothing would keep a stored Swarm identity up to date.
    pub(crate) has_engine: bool,
    pub(crate) vxlan_port: u16,
}

/// Applies the settings to the current and all later memberships.
pub(crate) fn configure(core: &mut Core, declared: Declared, journal: Journal, now: Instant) {
    (core.declared, core.journal) = (Some(declared), journal);
    declare(core, now);
}

pub(super) fn declare(core: &mut Core, now: Instant) {
    let (Some(node), Some(declared)) = (&mut core.node, core.declared) else { return };
    let stored =
        if declared.has_engine { node.declaration_of(node.id()) } else { Declaration::default() };
    node.declare(
        Declaration { forget_after_seconds: declared.forget_after_seconds, ..stored },
        now,
    );
}

/// Publishes this node's tunnel record with its declaration. A new member does so at once, because
/// it may die before it has synchronised with all peers.
pub(crate) fn publish(core: &mut Core, now: Instant) {
    if let (Some(node), Some(own), Some(keys)) = (&mut core.node, core.declared, &core.tunnel_keys)
    {
        let encrypted = (*keys.public.as_bytes(), core.local.wireguard_port.number);
        if let Err(error) = node.publish_tunnel(own.vxlan_port, encrypted, now) {
            tracing::warn!(%error, "cannot publish this host's tunnel endpoint");
        }
    }
}

pub(super) fn report(core: &Core, removed: &[NodeId], evidence: Evidence, successor: NodeId) {
    let Some(node) = &core.node else { return };
    let reason = match evidence {
        Evidence::Operator => "an operator ran `weft forget` or `weft evict`",
        Evidence::Swarm => "it is unreachable and the Swarm has removed it",
        Evidence::Expired => "it was unreachable for its `forget_after_seconds`",
        Evidence::Departed => return,
    };
    let successor = node.member_name(successor);
    for id in removed {
        let (member, id) = (node.member_name(*id), id.short());
        tracing::info!(member, id, reason, successor, "member removed");
        let text =
            format!("({id}) was removed because {reason}; `{successor}` takes over its addresses");
        core.journal.record((Severity::Warning, Topic::Member), None, &member, &text);
    }
}
