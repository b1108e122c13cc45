//! Keeps the invitations of a host behind NAT on a member that new hosts can reach (ADR 105).

use weft_agent_client::invitations::{InvitationResource, InviteRequest, InviteResponse};
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::NodeId;
use weft_api::control::AgentError;
use weft_node::mesh::{self, CandidateKind, MeshPeer};
use weft_node::{State, tunnel_ends};

use super::Cluster;
use crate::control::{Answer, ErrorKind};
use crate::peer_calls::{PeerCalls, SLOW_CALL};
use crate::runtime::type_erasure::join_all;

/// Lists the live members with a public endpoint, except those of release 0.6.0. Empty unless this
/// is a mesh node without such an endpoint.
fn delegates(state: &State) -> Vec<NodeId> {
    let is_public = |it: &MeshPeer| it.candidates.iter().any(|it| it.kind == CandidateKind::Public);
    if !mesh::is_mesh_node(state) || mesh::own(state).is_some_and(|own| is_public(&own)) {
        return Vec::new();
    }
    let public = mesh::peers(state).into_iter().filter(is_public).map(|peer| peer.node);
    public
        .filter(|id| state.is_in_contact(*id) && tunnel_ends::measures_paths(state, *id))
        .collect()
}

impl Cluster {
    /// Creates an invitation on a delegate whose gossip port is open, or else on this node.
    pub(crate) async fn invite_anywhere(
        &self,
        request: InviteRequest,
        peers: &PeerCalls,
    ) -> Answer<InviteResponse> {
        match self.mesh.first_open(&self.core.read(delegates).await?).await {
            Some(node) => peers.call(node, SLOW_CALL, Call::Invite(request)).await,
            None => self.invite(request).await,
        }
    }

    /// Lists the invitations of this node and of the delegates.
    pub(crate) async fn list_invitations_anywhere(
        &self,
        peers: &PeerCalls,
    ) -> Answer<Vec<InvitationResource>> {
        let delegated = self.delegated(peers).await?.into_iter().map(|(_, it)| it);
        Ok(self.list_invitations().await?.into_iter().chain(delegated).collect())
    }

    /// Revokes an invitation of this node, or else of a delegate.
    pub(crate) async fn revoke_anywhere(&self, prefix: String, peers: &PeerCalls) -> Answer<()> {
        let unknown = match self.revoke_invitation(prefix.clone()).await {
            Err(error) if error.kind() == ErrorKind::NotFound => error,
            result => return result,
        };
        let mut found = self.delegated(peers).await?;
        found.retain(|(_, it)| it.id.starts_with(&prefix));
        match &found[..] {
            [] => Err(unknown),
            [(node, it)] => {
                peers.call(*node, SLOW_CALL, Call::RevokeInvitation(it.id.clone())).await
            }
            [..] => Err(AgentError::invalid(format!("several invitations start with `{prefix}`"))
                .with_hint("give the whole ID from `weft invite ls`")),
        }
    }

    async fn delegated(&self, peers: &PeerCalls) -> Answer<Vec<(NodeId, InvitationResource)>> {
        let state = self.core.state().await?;
        let calls = delegates(&state).into_iter().map(async |node| {
            (node, peers.call::<Vec<InvitationResource>>(node, SLOW_CALL, Call::Invitations).await)
        });
        let mut all = Vec::new();
        for (node, listed) in join_all(calls).await {
            let context = format!("cannot read the invitations of `{}`", state.member_name(node));
            let listed = listed.map_err(|error| error.with_context(&context))?;
            all.extend(listed.into_iter().map(|invitation| (node, invitation)));
        }
        Ok(all)
    }
}
