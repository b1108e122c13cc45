//! Serves the requests for network policies. `enforcer` applies the stored policies.

mod dry_run;
mod editing;
pub(crate) mod enforcer;
mod learning;
mod surveys;
mod waiting;

use std::sync::Arc;

use tokio::sync::{Mutex, watch};
use weft_agent_client::policy::{CheckRequest, FlowQuery, Flows, PolicySummary};
use weft_agent_client::text::nearest;
use weft_api::control::ControlError;
use weft_api::{Definition, NetworkId};
use weft_collections::SharedSort;
use weft_node::Node;
use weft_node::policies::{self, Version};
use weft_policy::{Prediction, ScopedPolicy};

use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::policies::enforcer::{Enforced, Enforcer, compiling};
use crate::runtime::settings::Settings;

pub(crate) use surveys::Surveys;

/// Serves the requests for network policies.
#[derive(Debug)]
pub(crate) struct Policies {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) access_changes: watch::Sender<()>,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) surveys: Arc<Surveys>,
    /// Locked from the review of a policy until it is stored, so that its tests still hold.
    pub(crate) editing: Mutex<()>,
}

impl Policies {
    pub(crate) async fn list(&self) -> Answer<Vec<PolicySummary>> {
        self.enforcer.update().await;
        let networks = self.enforcer.networks();
        let summaries = self.core.with_node(move |node, _| {
            let versions = policies::versions(node);
            let all = networks.iter().flat_map(|(id, it)| it.scoped().map(move |p| (id, p)));
            let summaries = all.filter_map(|(id, policy)| {
                let version = versions.get(id)?.get(&policy.name)?;
                let error = networks[id].error.clone();
                Some(PolicySummary { error, ..summary(node, policy, version) })
            });
            let unbound = policies::waiting::unbound(node);
            let waiting = unbound.iter().filter(|one| !one.is_lost).filter_map(|one| {
                let policy = waiting::decode(one).ok()?;
                Some(PolicySummary { waiting: true, ..summary(node, &policy, &one.version) })
            });
            summaries.chain(waiting).collect::<Vec<_>>()
        });
        let mut all = summaries.await?;
        all.shared_sort_by(|one, other| {
            (&one.network, &one.name).cmp(&(&other.network, &other.name))
        });
        Ok(all)
    }

    pub(crate) async fn inspect(&self, network: NetworkRef, name: String) -> Answer<ScopedPolicy> {
        if let Some(unbound) = self.find_unbound(network.as_str(), &name).await? {
            return waiting::decode(&unbound);
        }
        let network = self.definitions.resolve(&network).await?;
        let current = self.current(network.id).await;
        let found = current.and_then(|it| it.scoped().find(|p| p.name == name).cloned());
        match found {
            Some(policy) => Ok(policy),
            None => Err(self.no_such(&network, &name).await),
        }
    }

    pub(crate) async fn check(
        &self,
        network: NetworkRef,
        request: CheckRequest,
    ) -> Answer<Vec<Prediction>> {
        let network = self.definitions.resolve(&network).await?;
        self.surveys.predict(&network, (request.from, request.to), request.port).await
    }

    pub(crate) async fn flows(&self, mut query: FlowQuery) -> Answer<Flows> {
        if let Some(network) = &query.network {
            query.network = Some(self.definitions.resolve(&NetworkRef::new(network)).await?.name);
        }
        self.surveys.cluster_flows(query).await
    }

    async fn current(&self, network: NetworkId) -> Option<Arc<Enforced>> {
        self.enforcer.update().await;
        self.enforcer.networks().remove(&network)
    }

    /// Returns the error for a policy that does not exist.
    async fn no_such(&self, network: &Definition, name: &str) -> ControlError {
        let current = self.current(network.id).await;
        let all = current.as_ref().map(|one| one.policies()).unwrap_or_default();
        let meant = nearest(name, all.iter().map(|policy| policy.name.as_str()));
        let hint = meant.map_or_else(
            || "`weft policy ls` lists the policies".to_owned(),
            |meant| format!("did you mean `{meant}`?"),
        );
        let error = format!("network `{}` has no policy `{name}`", network.name);
        ControlError::not_found(error).with_hint(hint)
    }
}

fn summary(node: &Node, policy: &ScopedPolicy, version: &Version) -> PolicySummary {
    PolicySummary {
        name: policy.name.clone(),
        network: policy.network.clone(),
        mode: policy.mode,
        interfaces: policy.interfaces,
        allow_rules: policy.allow.len(),
        deny_rules: policy.deny.len(),
        applied_on: node.member_name(version.stamp.node),
        overruled: version.overruled.iter().map(|id| node.member_name(*id)).collect(),
        error: None,
        waiting: false,
    }
}
