//! Keeps the only working relay of a mesh pair in the cluster.

use std::collections::BTreeSet;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::NodeId;
use weft_api::control::AgentError;
use weft_api::mesh::is_mesh_address;
use weft_node::{State, mesh};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::peer_calls::PeerCalls;

const ADD_RELAY: &str = "first add a public host, or open WireGuard's UDP port and the TCP gossip \
    port of another public member to all addresses";

/// Names the peers that this node reaches only through `relay`.
pub(crate) fn reached_only_through(state: &State, relay: NodeId) -> Vec<String> {
    let depends = |id| state.peers().mesh_path(id).is_some_and(|it| it.only_relay == Some(relay));
    state.members().filter(|it| depends(it.id)).map(|it| it.name.clone()).collect()
}

/// Lists the live members' names, each with whether it is a mesh node, if this node can be a relay.
fn possible_ends(state: &State) -> Option<Vec<(String, bool)>> {
    mesh::own(state).filter(|own| mesh::is_active(state) && own.relay_offer.exists())?;
    let live = state.members().filter(|it| it.state.is_live());
    Some(live.map(|it| (state.member_name(it.id), mesh::is_mesh_member(state, it.id))).collect())
}

/// Fails if a pair may have no path but through this node. One end's response is enough.
pub(crate) async fn check_leave(core: &CoreHandle, peers: &PeerCalls) -> Answer<()> {
    let read = core.read(|state| Some((state.id(), possible_ends(state)?))).await?;
    let Some((own, mut silent)) = read else { return Ok(()) };
    let responses = peers.call_all::<Vec<String>>(Call::ReachedOnlyThrough(own)).await?;
    let pairs = pairs_in(&responses.received, &[]);
    if pairs.is_empty() {
        silent.retain(|(name, _)| responses.received.iter().all(|(other, _)| other != name));
        if silent.len() < 2 || !silent.iter().any(|(_, is_mesh_node)| *is_mesh_node) {
            return Ok(());
        }
        let names = abridged(&Vec::from_iter(silent.into_iter().map(|(name, _)| name)));
        let error = format!("{names} did not respond, and may need this node as their relay");
        return Err(AgentError::unavailable(error)
            .with_hint("repeat the command; `weft leave --force` skips this check"));
    }
    let error = format!("this node is the only working relay between {}", abridged(&pairs));
    Err(AgentError::forbidden(error)
        .with_hint(format!("{ADD_RELAY}; `weft leave --force` disconnects those hosts")))
}

/// Fails if a pair of the remaining nodes may have no path but through the `removed` ones.
pub(super) async fn check_removal(
    core: &CoreHandle,
    peers: &PeerCalls,
    removed: &BTreeSet<NodeId>,
) -> Answer<()> {
    let state = core.state().await?;
    let (mut relays, mut others) = (Vec::new(), Vec::new());
    for node in mesh::nodes(&state).into_iter().chain(mesh::own(&state)) {
        if !removed.contains(&node.node) {
            others.push(node);
        } else if node.relay_offer.exists() && mesh::is_active(&state) {
            relays.push(node.node);
        }
    }
    let names = Vec::from_iter(removed.iter().map(|id| state.member_name(*id)));
    for relay in &relays {
        let responses = peers.call_all::<Vec<String>>(Call::ReachedOnlyThrough(*relay)).await?;
        let pairs = pairs_in(&responses.received, &names);
        if !pairs.is_empty() {
            let name = state.member_name(*relay);
            let error = format!("`{name}` is the only working relay between {}", abridged(&pairs));
            let hint = format!("{ADD_RELAY}; --force disconnects those hosts");
            return Err(AgentError::forbidden(error).with_hint(hint));
        }
    }
    // No pair depends on one relay alone while it has several.
    let is_live = |id| state.member(id).is_some_and(|it| it.state.is_live());
    let has_mesh_pair = others.len() > 1 && others.iter().any(|it| is_mesh_address(it.address));
    if has_mesh_pair && relays.iter().filter(|id| is_live(**id)).count() > 1 {
        let error = "the hosts behind NAT may need one of these members as their relay";
        return Err(AgentError::forbidden(error).with_hint("remove one at a time, or add --force"));
    }
    Ok(())
}

/// Describes each pair in the responses to [`Call::ReachedOnlyThrough`] once, unless one of its
/// ends is among the `ignored` names.
fn pairs_in(responses: &[(String, Vec<String>)], ignored: &[String]) -> Vec<String> {
    let all = responses.iter().flat_map(|(one, others)| others.iter().map(move |it| (one, it)));
    let kept = all.filter(|(one, other)| !ignored.contains(one) && !ignored.contains(other));
    let pairs = kept.map(|(one, other)| format!("`{}` and `{}`", one.min(other), one.max(other)));
    BTreeSet::from_iter(pairs).into_iter().collect()
}
