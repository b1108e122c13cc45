//! Decides whether a host joins as a direct node or as a mesh node (ADR 101).

use std::net::SocketAddr;

use weft_agent_client::token::{Credential, Token};
use weft_api::control::AgentError;

use super::Cluster;
use super::both_ways::OneWay;
use super::mesh::{JoinOptions, Offer};
use crate::control::Answer;
use crate::core::Snapshot;

const MESH_HINT: &str =
    "`weft join --mesh` needs no open port on this host, which then uses only encrypted networks";

impl Cluster {
    /// Returns whether this is a mesh node that has reached its cluster with its own keys, and so
    /// does not need the credential.
    pub(super) async fn reconnects_mesh_node(
        &self,
        credential: &Credential,
        seeds: &[SocketAddr],
        options: &JoinOptions,
    ) -> Answer<bool> {
        if !self.mesh.is_member_of(credential.cluster()).await? {
            return Ok(false);
        }
        let issuer = match credential {
            Credential::Invitation(invitation) => Some(invitation.issuer),
            Credential::Token(_) => None,
        };
        self.mesh.reconnect(&Vec::from_iter(seeds.iter().copied().chain(issuer)), options).await
    }

    pub(super) async fn join_with_token(
        &self,
        token: Token,
        seeds: Vec<SocketAddr>,
        options: &JoinOptions,
    ) -> Answer<()> {
        if self.mesh.is_member_of(token.cluster).await? {
            return self.mesh.readmit(&token, &seeds, options).await;
        }
        let is_configured = |it: &Snapshot| it.local.mesh.options.iter().any(|it| it.is_requested);
        let is_requested = options.is_requested || self.core.read_snapshot(is_configured).await?;
        if is_requested && !seeds.is_empty() && !self.core.is_member().await {
            return self.accept(&token, self.mesh.inquire(&token, &seeds, options).await?).await;
        }
        let Err(one_way) = self.try_join(&token, seeds.clone()).await? else { return Ok(()) };
        // A mesh node stays one after its firewall has opened, so that must be the user's choice.
        let is_firewall = matches!(one_way, OneWay::Inbound { may_be_behind_nat: false, .. });
        let error = one_way.into_error(token.cluster);
        if self.core.is_member().await {
            return Err(error);
        }
        match self.mesh.inquire(&token, &seeds, options).await {
            Ok(offer) if offer.is_encrypted() && !is_firewall => self.accept(&token, offer).await,
            Ok(_) if is_firewall => {
                let hint =
                    format!("{}; or, {MESH_HINT}", error.hint.as_deref().unwrap_or_default());
                Err(error.with_hint(hint))
            }
            Ok(_) => Err(suggest_mesh(error)),
            // Without an offer, only the remedies for a direct node remain.
            Err(_) => Err(error),
        }
    }

    async fn accept(&self, token: &Token, offer: Offer) -> Answer<()> {
        self.require_wireguard("join as a mesh node").await?;
        self.mesh.join(token, offer).await
    }
}

fn suggest_mesh(error: AgentError) -> AgentError {
    let hint = format!("{MESH_HINT}; otherwise, {}", error.hint.as_deref().unwrap_or_default());
    error.with_hint(hint)
}
