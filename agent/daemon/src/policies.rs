//! Serves the requests for network policies. [`crate::enforcer`] applies the stored policies.

mod editing;
mod waiting;

use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::{Mutex, watch};
use weft_agent_client::policy::{
    Applied, ApplyRequest, CheckRequest, FlowQuery, Flows, LearnRequest, Learned, PolicySummary,
};
use weft_agent_client::text::nearest;
use weft_agent_diagnostics::peer_messages::SurveyDepth;
use weft_api::control::ControlError;
use weft_api::{Definition, NetworkId};
use weft_node::Node;
use weft_node::policies::{self, Version};
use weft_policy::{Checked, Checker, Isolation, Mode, Policy, Selector, Table, TooLarge, Verdict};

use crate::control::{Answer, NetworkRef, PolicyApi};
use crate::core::CoreHandle;
use crate::definitions::Definitions;
use crate::diagnostics::Diagnostics;
use crate::enforcer::{Enforced, Enforcer, selector_at};
use crate::settings::Settings;
use crate::supervisor::RequestTasks;

/// The maximum number of rows per verdict in the result of a check.
const CHECKED_MAX: usize = 100;

/// Serves the requests for network policies.
#[derive(Debug)]
pub(crate) struct Policies {
    core: CoreHandle,
    settings: Arc<Settings>,
    tasks: RequestTasks,
    access_changes: watch::Sender<()>,
    enforcer: Arc<Enforcer>,
    definitions: Arc<Definitions>,
    diagnostics: Arc<Diagnostics>,
    /// Locked from the review of a policy until it is stored, so that its tests still hold.
    editing: Mutex<()>,
}

impl Policies {
    pub(crate) fn new(
        core: CoreHandle,
        settings: Arc<Settings>,
        tasks: RequestTasks,
        access_changes: watch::Sender<()>,
        enforcer: Arc<Enforcer>,
        definitions: Arc<Definitions>,
        diagnostics: Arc<Diagnostics>,
    ) -> Self {
        Self {
            core,
            settings,
            tasks,
            access_changes,
            enforcer,
            definitions,
            diagnostics,
            editing: Mutex::new(()),
        }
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

fn summary(node: &Node, policy: &Policy, version: &Version) -> PolicySummary {
    PolicySummary {
        name: policy.name.clone(),
        network: policy.network.clone(),
        mode: policy.mode,
        allow_rules: policy.allow.len(),
        deny_rules: policy.deny.len(),
        applied_on: node.member_name(version.stamp.node),
        overruled: version.overruled.iter().map(|id| node.member_name(*id)).collect(),
        error: None,
        waiting: false,
    }
}

/// Runs the compiler, which can take a while, off the runtime's threads.
async fn compiling<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TooLarge> + Send + 'static,
) -> Answer<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| ControlError::internal(error.to_string()))?.map_err(|error| {
        ControlError::invalid(error.to_string())
            .with_hint("merge CIDRs, or replace long lists of selectors with one label")
    })
}

/// Changes run on their own tasks, so that they finish even if the client disconnects.
#[async_trait]
impl PolicyApi for Policies {
    async fn apply(self: Arc<Self>, request: ApplyRequest) -> Answer<Applied> {
        let tasks = self.tasks.clone();
        tasks.run(async move { self.apply_policy(request).await }).await?
    }

    async fn remove(self: Arc<Self>, network: NetworkRef, name: String) -> Answer<Applied> {
        let tasks = self.tasks.clone();
        tasks.run(async move { self.remove_policy(network, name).await }).await?
    }

    async fn list(&self) -> Answer<Vec<PolicySummary>> {
        self.enforcer.update().await;
        let networks = self.enforcer.networks();
        let summaries = self.core.with_node(move |node, _| {
            let versions = policies::versions(node);
            let all = networks
                .iter()
                .flat_map(|(id, it)| it.policies().into_iter().map(move |p| (id, p)));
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
        all.sort_by(|one, other| (&one.network, &one.name).cmp(&(&other.network, &other.name)));
        Ok(all)
    }

    async fn inspect(&self, network: NetworkRef, name: String) -> Answer<Policy> {
        if let Some(unbound) = self.find_unbound(network.as_str(), &name).await? {
            return waiting::decode(&unbound);
        }
        let network = self.definitions.resolve(&network).await?;
        let current = self.current(network.id).await;
        let found =
            current.and_then(|it| it.policies().into_iter().find(|p| p.name == name).cloned());
        match found {
            Some(policy) => Ok(policy),
            None => Err(self.no_such(&network, &name).await),
        }
    }

    async fn check(&self, network: NetworkRef, request: CheckRequest) -> Answer<Vec<Checked>> {
        let network = self.definitions.resolve(&network).await?;
        let current = self.current(network.id).await;
        let topology = self.diagnostics.cluster_topology(&network).await?;
        compiling(move || {
            let CheckRequest { from, to, port } = request;
            let policies = current.as_ref().map(|one| one.policies()).unwrap_or_default();
            let checker = Checker::new(&policies, &topology, [&from, &to].into())?;
            let verdicts = [Verdict::Denied, Verdict::WouldDeny, Verdict::Allowed].into_iter();
            let rows =
                |verdict| checker.with_verdict((&from, &to), port, verdict).take(CHECKED_MAX);
            Ok(verdicts.flat_map(rows).collect())
        })
        .await
    }

    async fn learn(&self, network: NetworkRef, request: LearnRequest) -> Answer<Learned> {
        let network = self.definitions.resolve(&network).await?;
        let query = FlowQuery { network: Some(network.name.clone()), ..FlowQuery::default() };
        let Flows { mut items, missing } = self.diagnostics.cluster_flows(query).await?;
        items.retain(|flow| flow.key.verdict != Verdict::Denied);
        let Some(current) = self.current(network.id).await.filter(|_| !items.is_empty()) else {
            let error = format!("no flows of network `{}` have been recorded", network.name);
            return Err(ControlError::not_found(error).with_hint(
                "run `weft policy audit NETWORK`, and use the application for a while",
            ));
        };
        let all = || vec![Selector::All];
        let isolate =
            Isolation { ingress: all(), egress: if request.egress { all() } else { Vec::new() } };
        let flows = items.into_iter().map(|it| (it.key.source, it.key.destination, it.key.port));
        // The filter does not record connections that are idle, or whose direction it cannot infer.
        let survey = self.diagnostics.survey_cluster(&network, SurveyDepth::Connections).await?;
        let enforced = current.clone();
        let learned = compiling(move || {
            let topology = &survey.topology;
            let table = Table::compile(&enforced.policies(), topology)?;
            let open = survey.connections.iter().filter_map(|&(from, to, port, _)| {
                let is_allowed = table.verdict(from, to, port) != Verdict::Denied;
                is_allowed.then(|| (selector_at(topology, from), selector_at(topology, to), port))
            });
            Ok(weft_policy::learn(isolate, topology, flows.chain(open)))
        });
        let learned = learned.await?;
        // With the audited policy's name, applying the result replaces that policy.
        let audited = current.policies().into_iter().find(|policy| policy.mode == Mode::Audit);
        let name = audited.map_or("learned", |policy| &policy.name).to_owned();
        Ok(Learned { policy: Policy { name, network: network.name, ..learned }, missing })
    }

    async fn flows(&self, mut query: FlowQuery) -> Answer<Flows> {
        if let Some(network) = &query.network {
            query.network = Some(self.definitions.resolve(&NetworkRef::new(network)).await?.name);
        }
        self.diagnostics.cluster_flows(query).await
    }
}
