//! Claims about networks that the cluster refused, in words that say what to do.

use weft_api::control::ControlError;
use weft_api::{Definition, NetworkId};
use weft_networkdb::ClaimError;

use super::Controller;
use super::cluster::listed;
use crate::control::ErrorKind;

impl Controller {
    /// What a network has that another of its name may lack; nothing of one that is gone.
    async fn shape_in_words(&self, id: NetworkId) -> String {
        let definition = self.node(move |node, _| node.db().definition(id).cloned()).await;
        let Ok(Some(Definition { subnets, internal, mtu, .. })) = definition else {
            return String::new();
        };
        let subnets = subnets.iter().map(|subnet| subnet.pool.to_string());
        let internal = internal.then(|| "--internal".to_owned());
        let mtu = mtu.map(|mtu| format!("--mtu {mtu}"));
        format!(": {}", subnets.chain(internal).chain(mtu).collect::<Vec<_>>().join(", "))
    }

    pub(super) async fn claim_error(&self, error: ClaimError) -> ControlError {
        let names = self.node_names().await;
        match error {
            ClaimError::NameTaken { name, id } => ControlError::conflict(format!(
                "network `{name}` exists already with another shape{} (id {})",
                self.shape_in_words(id).await,
                id.short()
            ))
            .with_hint(format!(
                "`weft network inspect {name}` shows it; take another name or agree"
            )),
            ClaimError::PoolOverlap { pool, other_pool, other } => ControlError::forbidden(
                format!("subnet `{pool}` overlaps `{other_pool}` of network `{other}`"),
            )
            .with_hint(
                "`weft network ls` shows the pools in use; leave --subnet out for a free one",
            ),
            error @ ClaimError::VniTaken { .. } => ControlError::forbidden(error.to_string())
                .with_hint("take another VNI, or leave it out"),
            ClaimError::InUse { network, nodes } => {
                let refused = ControlError::forbidden(format!(
                    "the network is in use on {}",
                    listed(&nodes, &names)
                ));
                refused.with_hint(if self.is_held(network).await.unwrap_or_default() {
                    "the Docker Engine of this host has it: `docker network rm` there; if the \
                     engine forgot it, `weft network rm --force`"
                } else {
                    "there, detach its endpoints (`weft endpoint ls`), and `docker network rm` \
                     what a Docker Engine has of it"
                })
            }
            ClaimError::Unanswered { members } => ControlError::new(
                ErrorKind::Timeout,
                format!("no answer from {}", listed(&members, &names)),
            )
            .with_hint(
                "try again when they answer or are declared failed; `weft members` shows them",
            ),
            ClaimError::NoSuchNetwork(id) => {
                ControlError::not_found(format!("network `{id}` does not exist any more"))
            }
            error @ ClaimError::Invalid { .. } => ControlError::invalid(error.to_string()),
            error @ (ClaimError::Contended { .. }
            | ClaimError::IdUsed(_)
            | ClaimError::Answers { .. }
            | ClaimError::Half { .. }
            | ClaimError::NoSuchMember(_)
            | ClaimError::AlreadyGone { .. }
            | ClaimError::Named { .. }
            | ClaimError::Rotated
            | ClaimError::Rotating
            | ClaimError::Full
            | ClaimError::Leaving) => {
                ControlError::unavailable(error.to_string()).with_hint("try again in a moment")
            }
        }
    }
}
