//! Keeps the only working relay of a mesh pair from leaving the cluster.

use weft_agent_client::failed_nodes::abridged;
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::NodeId;
use weft_api::control::AgentError;
use weft_node::{State, mesh};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::peer_calls::PeerCalls;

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
    let mut pairs = Vec::new();
    for (one, others) in &responses.received {
        for other in others {
            let pair = format!("`{}` and `{}`", one.min(other), one.max(other));
            if !pairs.contains(&pair) {
                pairs.push(pair);
            }
        }
    }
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
    Err(AgentError::forbidden(error).with_hint(
        "first open WireGuard's UDP port and the TCP gossip port of another public member to all \
         addresses; `weft leave --force` disconnects those hosts",
    ))
}
