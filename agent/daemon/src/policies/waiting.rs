//! Serves the requests for policies whose network does not exist.

use std::sync::Arc;

use weft_agent_client::policy::Applied;
use weft_api::control::ControlError;
use weft_node::access::BY_NAME;
use weft_node::policies::waiting::{self, Unbound};
use weft_node::release::older_members;
use weft_policy::{Policy, ScopedPolicy, Site};

use super::Policies;
use super::editing::{check_name, review_beside};
use crate::control::Answer;
use crate::networks::check_network_name;

pub(super) fn decode(policy: &Unbound) -> Answer<ScopedPolicy> {
    ScopedPolicy::from_record(&policy.json).map_err(|error| {
        let name = &policy.name;
        ControlError::internal(format!("this release cannot read policy `{name}`: {error}"))
    })
}

impl Policies {
    /// Lists the waiting and the lost policies of a network name.
    pub(super) async fn unbound(&self, network: &str) -> Answer<Vec<Unbound>> {
        let mut all = self.core.with_node(|node, _| waiting::unbound(node)).await?;
        all.retain(|one| one.network == network);
        Ok(all)
    }

    pub(super) async fn find_unbound(&self, network: &str, name: &str) -> Answer<Option<Unbound>> {
        Ok(self.unbound(network).await?.into_iter().find(|one| one.name == name))
    }

    pub(super) async fn older_member(&self) -> Answer<Option<String>> {
        self.core.with_node(|node, _| older_members(node).next().map(|one| one.name.clone())).await
    }

    /// Runs the checks for a policy that is to wait.
    pub(super) async fn review_waiting(&self, policy: &ScopedPolicy) -> Answer<Applied> {
        let Policy { name, network, .. } = &policy.policy;
        check_network_name(network)?;
        check_name(name)?;
        if let Some(member) = self.older_member().await? {
            return Err(ControlError::forbidden(format!(
                "policy `{name}` cannot wait for network `{network}`, because node `{member}` \
                 runs release 0.3.0 or earlier"
            ))
            .with_hint("upgrade all nodes, or create the network first"));
        }
        let current = self.unbound(network).await?;
        let current = current.iter().filter(|one| !one.is_lost).map(decode);
        let mut others = current.collect::<Answer<Vec<_>>>()?;
        let changed = !others.contains(policy);
        others.retain(|other| other.name != *name);
        let warnings = review_beside(policy.clone(), others, (Site::default(), true)).await?;
        Ok(Applied { changed, warnings, waiting: true, ..Applied::default() })
    }

    pub(super) async fn apply_waiting(&self, policy: ScopedPolicy) -> Answer<Applied> {
        let editing = self.editing.lock().await;
        let applied = self.review_waiting(&policy).await?;
        let (network, name) = (policy.network.clone(), policy.name.clone());
        let (key, stamp) = self.store((BY_NAME, &network), &name, Some(Arc::new(policy))).await?;
        drop(editing);
        Ok(Applied { pending: self.surveys.await_edit(key, stamp).await?, ..applied })
    }

    pub(super) async fn remove_unbound(&self, policy: Unbound) -> Answer<Applied> {
        let Unbound { network, name, is_lost, .. } = policy;
        let (key, stamp) = self.store((BY_NAME, &network), &name, None).await?;
        let mut applied = Applied { changed: true, ..Applied::default() };
        // A lost policy has no effect on any node, and older nodes cannot confirm its removal.
        if !is_lost {
            applied.pending = self.surveys.await_edit(key, stamp).await?;
        }
        Ok(applied)
    }
}
