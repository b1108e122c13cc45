//! The requirement of an encrypted cluster, and the exposure of unencrypted networks.

use weft_agent_client::encryption::{EncryptionStatus, is_public};
use weft_agent_diagnostics::doctor::encryption::{OPT_OUT_HINT, Obstacle, remedy};
use weft_api::Definition;
use weft_api::control::{AgentError, ErrorCode};
use weft_collections::SortedSet;
use weft_node::encryption;

use super::Cluster;
use crate::control::Answer;
use crate::host::kernel_release;
use crate::networks::encryption::request_of;

/// Adds the opt-out to the remedies of a host that cannot create an encrypted cluster.
pub(super) fn offer_opt_out(error: AgentError) -> AgentError {
    let hint = format!("{}; {OPT_OUT_HINT}", error.hint.as_deref().unwrap_or_default());
    error.with_hint(hint)
}

impl Cluster {
    /// Refuses `action` if this host cannot use WireGuard, and is not yet a member.
    pub(super) async fn require_wireguard(&self, action: &str) -> Answer<()> {
        if self.core.is_member().await {
            return Ok(());
        }
        self.wireguard.try_encryption().await.map_err(|error| {
            let code = match error.obstacle {
                Obstacle::Kernel => ErrorCode::WireguardMissing,
                Obstacle::Port => ErrorCode::WireguardPortInUse,
            };
            AgentError::with_code(code, format!("cannot {action}: {error}"))
                .with_hint(remedy(error.obstacle, &kernel_release()))
        })
    }

    pub(crate) async fn encryption_status(&self) -> Answer<EncryptionStatus> {
        let by_default = self.wireguard.encrypts_by_default().await?;
        let wireguard = self.wireguard.implementation().await?;
        let wireguard_port = Some(self.wireguard.port().await?);
        let accept_plaintext = self.settings.accept_plaintext;
        // In a cluster that encrypts, only an option makes a network unencrypted.
        let is_chosen = accept_plaintext
            || self.settings.declines_encryption()
            || self.core.snapshot().await?.cluster_encrypts();
        let status = self.core.read(move |state| {
            let networks = state.definitions().filter(|one| one.driver == Definition::OVERLAY);
            let names: SortedSet<String> = networks.map(|one| one.name.clone()).collect();
            let members = state.members().filter(|member| !member.state.is_gone());
            EncryptionStatus {
                by_default,
                unencrypted_networks: names.into_iter().collect(),
                public_address: members.map(|one| one.addr.ip()).filter(|ip| is_public(*ip)).min(),
                accept_plaintext,
                plaintext_chosen: is_chosen || encryption::is_declined(state),
                wireguard,
                wireguard_port,
                encrypted_names: encryption::required_names(state).map(str::to_owned).collect(),
                unfinished: encryption::unfinished(state).iter().map(request_of).collect(),
            }
        });
        status.await
    }
}
