//! Keeps the only working relay of a mesh pair from leaving the cluster.

use weft_agent_client::error::AgentError;
use weft_agent_client::failed_nodes::abridged;
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::NodeId;
use weft_node::{Node, mesh};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::peer_calls::PeerCalls;

/// Names the peers that this node reaches only through `relay`.
pub(crate) fn reached_only_through(node: &Node, relay: NodeId) -> Vec<String> {
    let depends = |id| node.peers().mesh_path(id).is_some_and(|it| it.only_relay == Some(relay));
    node.db().members().filter(|it| depends(it.id)).map(|it| it.name.clone()).collect()
}

/// Fails if a pair has no path but through this node. One end's response is enough.
pub(crate) async fn check_leave(core: &CoreHandle, peers: &PeerCalls) -> Answer<()> {
    let own = core.with_node(|node, _| mesh::is_active(node).then(|| node.id())).await?;
    let Some(own) = own else { return Ok(()) };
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
        return Ok(());
    }
    let error = format!("this node is the only working relay between {}", abridged(&pairs));
    Err(AgentError::forbidden(error).with_hint(
        "first open WireGuard's UDP port and the TCP gossip port of another public member to all \
         addresses; `weft leave --force` disconnects those hosts",
    ))
}
