//! Declares the evidence on which this node may be removed, and reports removals (ADR 54).

use std::time::Instant;

use weft_agent_client::views::{Severity, Topic};
use weft_api::NodeId;
use weft_networkdb::quorum::Evidence;
use weft_node::tunnel_ends;
use weft_node::voting::Declaration;

use super::Core;
use crate::runtime::journal::Journal;

/// The settings that go into this node's tunnel record, which carries the declaration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Declared {
    pub(crate) forget_after_seconds: Option<u32>,
    /// Without the Docker plugin, nothing would keep a stored Swarm identity up to date.
    pub(crate) has_engine: bool,
    pub(crate) vxlan_port: u16,
    pub(crate) wireguard_port: u16,
}

/// Applies the settings to the current and all later memberships.
pub(crate) fn configure(core: &mut Core, declared: Declared, journal: Journal, now: Instant) {
    (core.declared, core.journal) = (Some(declared), journal);
    declare(core, now);
}

pub(super) fn declare(core: &mut Core, now: Instant) {
    let (Some(node), Some(declared)) = (&mut core.node, core.declared) else { return };
    let swarm = node.declaration_of(node.id()).swarm.filter(|_| declared.has_engine);
    node.declare(Declaration { forget_after_seconds: declared.forget_after_seconds, swarm }, now);
}

/// Publishes the declaration of a new member, which may die before it has synchronised with all
/// peers.
pub(super) fn publish(core: &mut Core, now: Instant) {
    if let (Some(node), Some(own), Some(keys)) = (&mut core.node, core.declared, &core.tunnel_keys)
    {
        let encrypted = (*keys.public.as_bytes(), own.wireguard_port);
        // The agent publishes the record again when the node is ready, and logs a failure then.
        _ = tunnel_ends::publish(node, own.vxlan_port, encrypted, now);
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
