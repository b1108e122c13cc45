//! Serves the requests for network policies, also for audits and for networks that do not exist
//! yet. `enforcer` applies the stored policies, and `surveys` collects data from all nodes.

mod dependencies;
mod dry_run;
mod editing;
mod effect;
pub(crate) mod enforcer;
mod learning;
mod observation;
mod recording;
mod surveys;

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::{Mutex, watch};
use weft_agent_client::policy::{
    Applied, ApplyRequest, CheckRequest, CheckResult, FlowQuery, Flows, LearnRequest, Learned,
    PolicySummary, RecordingGap,
};
use weft_agent_client::text::nearest;
use weft_agent_diagnostics::peer_messages::SurveyDepth;
use weft_api::control::AgentError;
use weft_api::{Definition, NetworkId};
use weft_collections::{SharedSort, SortedSet};
use weft_node::State;
use weft_node::policies::waiting::{self, Unbound};
use weft_node::policies::{self, Version};
use weft_node::records::BY_NAME;
use weft_policy::{
    Interfaces, Isolation, Mode, Perimeter, Policy, PolicySet, Port, Predictor, Selector, Site,
    TooLarge, Verdict, keep_general_rules, omit_project_flows,
};

use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::networks::check_network_name;
use crate::runtime::settings::Settings;
use dependencies::describe_overlaps;
use dry_run::{Edit, ends_of, open_under};
use editing::{check_name, review_beside};
use enforcer::{Enforced, Enforcer, backends_at, compiling};
use learning::{
    LEARNED, describe_exited, describe_kept, describe_loss, describe_omitted, replaced_by_learning,
};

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
        let summaries = self.core.read(move |state| {
            let versions = policies::versions(state);
            let all = networks.iter().flat_map(|(id, it)| it.policies().map(move |p| (id, p)));
            let summaries = all.filter_map(|(id, policy)| {
                let version = versions.get(id)?.get(&policy.name)?;
                let error = networks[id].error.clone();
                Some(PolicySummary { error, ..summary(state, policy, version) })
            });
            let unbound = policies::waiting::unbound(state);
            let waiting = unbound.iter().filter(|one| !one.is_lost).filter_map(|one| {
                let policy = decode(one).ok()?;
                Some(PolicySummary { waiting: true, ..summary(state, &policy, &one.version) })
            });
            summaries.chain(waiting).collect::<Vec<_>>()
        });
        let mut all = summaries.await?;
        all.shared_sort_by(|one, other| {
            (&one.network, &one.name).cmp(&(&other.network, &other.name))
        });
        Ok(all)
    }

    pub(crate) async fn inspect(&self, network: NetworkRef, name: String) -> Answer<Policy> {
        if let Some(unbound) = self.find_unbound(network.as_str(), &name).await? {
            return decode(&unbound);
        }
        let network = self.definitions.resolve(&network).await?;
        let current = self.current(network.id).await;
        let found = current.and_then(|it| it.policies().find(|p| p.name == name).cloned());
        let Some(policy) = found else { return Err(self.no_such(&network, &name).await) };
        Ok(policy)
    }

    pub(crate) async fn check(
        &self,
        network: NetworkRef,
        request: CheckRequest,
    ) -> Answer<Vec<CheckResult>> {
        let network = self.definitions.resolve(&network).await?;
        let rows = self.surveys.predict(&network, (request.from, request.to), request.port).await?;
        Ok(rows.into_iter().map(|row| CheckResult::new(&network.name, row)).collect())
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

    async fn current_policies(&self, network: NetworkId) -> Vec<Policy> {
        self.current(network).await.iter().flat_map(|it| it.policies()).cloned().collect()
    }

    /// Returns the error for a policy that does not exist.
    async fn no_such(&self, network: &Definition, name: &str) -> AgentError {
        let current = self.current(network.id).await;
        let all = current.as_ref().map(|one| Vec::from_iter(one.policies())).unwrap_or_default();
        let meant = nearest(name, all.iter().map(|policy| policy.name.as_str()));
        let hint = meant.map_or_else(
            || "`weft policy ls` lists the policies".to_owned(),
            |meant| format!("did you mean `{meant}`?"),
        );
        let error = format!("network `{}` has no policy `{name}`", network.name);
        AgentError::not_found(error).with_hint(hint)
    }

    /// Lists the waiting and the lost policies of a network name.
    async fn unbound(&self, network: &str) -> Answer<Vec<Unbound>> {
        let mut all = self.core.read(waiting::unbound).await?;
        all.retain(|one| one.network == network);
        Ok(all)
    }

    async fn find_unbound(&self, network: &str, name: &str) -> Answer<Option<Unbound>> {
        Ok(self.unbound(network).await?.into_iter().find(|one| one.name == name))
    }

    /// Runs the checks for a policy that is to wait.
    async fn review_waiting(&self, policy: &Policy) -> Answer<Applied> {
        let Policy { name, network, .. } = policy;
        check_network_name(network)?;
        check_name(name)?;
        let current = self.unbound(network).await?;
        let current = current.iter().filter(|one| !one.is_lost).map(decode);
        let current = current.collect::<Answer<Vec<_>>>()?;
        let changed = !current.contains(policy);
        let edit = Edit { current, name: name.clone(), policy: Some(policy.clone()) };
        let others = edit.others().cloned().collect();
        let mut warnings = review_beside(policy.clone(), others, (Site::default(), true)).await?;
        let advice = compiling(move || Ok(describe_overlaps(&edit, &Site::default(), None)));
        warnings.extend(advice.await?);
        Ok(Applied { changed, warnings, waiting: true, ..Applied::default() })
    }

    async fn apply_waiting(&self, policy: Policy) -> Answer<Applied> {
        let editing = self.editing.lock().await;
        let applied = self.review_waiting(&policy).await?;
        let (network, name) = (policy.network.clone(), policy.name.clone());
        let (key, stamp) = self.store((BY_NAME, &network), &name, Some(Arc::new(policy))).await?;
        drop(editing);
        Ok(Applied { pending: self.surveys.await_edit(key, stamp).await?, ..applied })
    }

    async fn remove_unbound(&self, policy: Unbound) -> Answer<Applied> {
        let Unbound { network, name, is_lost, .. } = policy;
        let (key, stamp) = self.store((BY_NAME, &network), &name, None).await?;
        let mut applied = Applied { changed: true, ..Applied::default() };
        // A lost policy has no effect on any node, so no node needs to confirm its removal.
        if !is_lost {
            applied.pending = self.surveys.await_edit(key, stamp).await?;
        }
        Ok(applied)
    }

    /// Never replaces a policy: a learned policy inherits the audit's name.
    pub(crate) async fn start_audit(&self, network: NetworkRef) -> Answer<Applied> {
        let network = self.definitions.resolve(&network).await?;
        let current = self.current(network.id).await;
        let current = Vec::from_iter(current.iter().flat_map(|it| it.policies()));
        if current.iter().any(|it| it.covers_all()) {
            return Ok(Applied::default());
        }
        let lost = self.unbound(&network.name).await?;
        let taken = current.iter().map(|it| &it.name).chain(lost.iter().map(|it| &it.name));
        let taken = Vec::from_iter(taken);
        let numbered = (1..=taken.len() + 1).map(|number| format!("audit-{number}"));
        let mut candidates = [network.name.clone()].into_iter().chain(numbered).map(|name| {
            Policy { name, network: network.name.clone(), mode: Mode::Audit, ..Policy::default() }
        });
        // A network's name can be longer than a policy's.
        let free = candidates.find(|it| it.check().is_ok() && !taken.contains(&&it.name));
        let policy = Policy { interfaces: Interfaces::All, ..free.expect("there are more names") };
        let request = ApplyRequest { policy, dry_run: false, before_network: false };
        self.apply_policy(request).await
    }

    pub(crate) async fn learn_policy(
        &self,
        network: NetworkRef,
        request: LearnRequest,
    ) -> Answer<Learned> {
        let network = self.definitions.resolve(&network).await?;
        let query = FlowQuery { network: Some(network.name.clone()), ..FlowQuery::default() };
        let Flows { mut items, missing } = self.surveys.cluster_flows(query).await?;
        let denied = items.extract_if(.., |flow| flow.key.verdict == Verdict::Denied);
        let closed = denied.filter(|flow| flow.key.source == Selector::Host);
        let closed = closed.map(|flow| (flow.key.destination, flow.key.port)).collect();
        let Some(current) = self.current(network.id).await.filter(|_| !items.is_empty()) else {
            let mut error = format!("found no flows of network `{}`", network.name);
            let gap = missing.first().map(|it| (&it.node, &it.reason));
            error.extend(gap.map(|(node, why)| format!(", but cannot query node `{node}`: {why}")));
            let hint = "run `weft policy audit NETWORK`, and use the application for a while";
            return Err(AgentError::not_found(error).with_hint(hint));
        };
        let all = || vec![Selector::All];
        let isolate =
            Isolation { ingress: all(), egress: if request.egress { all() } else { Vec::new() } };
        let flows = items.into_iter().map(|it| (it.key.source, it.key.destination, it.key.port));
        // The filter does not record connections that are idle, or whose direction it cannot infer.
        let survey = self.surveys.survey_cluster(&network, SurveyDepth::Connections).await?;
        let mut warnings = Vec::new();
        let has_bridge = survey.uses_bridge == Some(true) && !network.internal;
        if has_bridge && !current.policies().any(Policy::covers_all) {
            warnings.push(format!(
                "the flows of Docker's published ports and egress were not recorded, so rules may \
                 be missing; run `weft policy audit {}`, and learn again later",
                network.name
            ));
        }
        warnings.extend(survey.lost_flows.iter().cloned().map(|(node, age_s)| {
            format!(
                "{}, so rules may be missing; repeat what the application has not done since",
                RecordingGap::FlowsLost { node, age_s }
            )
        }));
        let enforced = current.clone();
        let learned = compiling(move || {
            let (site, mut flows) = (&survey.site, Vec::from_iter(flows));
            drop_failed_detours(&mut flows, &closed, (enforced.policies().collect(), site))?;
            for connection @ &(_, (from, to, port, _)) in
                open_under(enforced.policies().collect(), &survey)?
            {
                let (client, server) = ends_of(site, connection);
                let backends =
                    backends_at((&site.topology, &perimeter_for(site, from, to)), (to, port));
                let servers = backends.into_iter().chain([(server, port)]);
                flows.extend(servers.map(|(server, port)| (client.clone(), server, port)));
            }
            let flows = Vec::from_iter(SortedSet::from_iter(flows));
            let mut learned = weft_policy::learn(isolate, &site.topology, flows.clone());
            let replaced = replaced_by_learning(enforced.policies().collect());
            let all = Vec::from_iter(enforced.policies());
            let omitted = omit_project_flows(&all, &mut learned, &site.topology);
            let kept = replaced.filter(|old| keep_general_rules(old, &mut learned));
            let mut notes = describe_exited(&learned, &site.topology);
            notes.extend(omitted.iter().map(describe_omitted));
            notes.extend(kept.map(describe_kept));
            learned.interfaces = Interfaces::All;
            let others = Vec::from_iter(enforced.policies().filter(|it| Some(*it) != replaced));
            let (depends_on, advice): (Vec<_>, Vec<_>) =
                dependencies::of_learned(&learned, &others, site, &flows)?.into_iter().unzip();
            notes.extend(advice);
            Ok((learned, notes, depends_on))
        });
        let (mut policy, notes, depends_on) = learned.await?;
        warnings.extend(notes);
        let replaced = replaced_by_learning(current.policies().collect());
        warnings.extend(replaced.and_then(|old| describe_loss(old, &policy)));
        replaced.map_or(LEARNED, |old| &old.name).clone_into(&mut policy.name);
        policy.network = network.name;
        Ok(Learned { policy, warnings, missing, depends_on })
    }
}

fn summary(state: &State, policy: &Policy, version: &Version) -> PolicySummary {
    PolicySummary {
        name: policy.name.clone(),
        network: policy.network.clone(),
        mode: policy.mode,
        interfaces: policy.interfaces,
        allow_rules: policy.allow.len(),
        deny_rules: policy.deny.len(),
        applied_on: state.member_name(version.stamp.node),
        overruled: version.overruled.iter().map(|id| state.member_name(*id)).collect(),
        error: None,
        waiting: false,
    }
}

fn decode(policy: &Unbound) -> Answer<Policy> {
    Policy::from_record(&policy.json).map_err(|error| {
        let name = &policy.name;
        AgentError::internal(format!("this release cannot read policy `{name}`: {error}"))
    })
}

/// Drops the flows that passed their client's filter on the way to a published port, but that no
/// path allows. `closed` has the servers and ports at which `host` was denied.
fn drop_failed_detours(
    flows: &mut Vec<(Selector, Selector, Port)>,
    closed: &SortedSet<(Selector, Port)>,
    (policies, site): (PolicySet<'_>, &Site),
) -> Result<(), TooLarge> {
    let suspects = flows.extract_if(.., |(from, to, port)| {
        from.is_identity() && closed.contains(&(to.clone(), *port))
    });
    let suspects = Vec::from_iter(suspects);
    let ends = suspects.iter().flat_map(|(from, to, _)| [from, to]).collect();
    let predictor = Predictor::new(policies, Cow::Borrowed(site), ends)?;
    flows.extend(suspects.into_iter().filter(|(from, to, port)| {
        let has = |verdict| predictor.with_verdict((from, to), *port, verdict).next().is_some();
        has(Verdict::Allowed) || has(Verdict::WouldDeny)
    }));
    Ok(())
}

/// Returns the ports that a client can reach at an address. Several hosts can have one bridge
/// address, which then leads only to the ports of the client's own host.
fn perimeter_for(site: &Site, client: IpAddr, to: IpAddr) -> Cow<'_, Perimeter> {
    let member = site.topology.member_at(client).filter(|_| site.host_local.contains(&to));
    member.map_or(Cow::Borrowed(&site.perimeter), |member| {
        let (owners, ports) = ([(to, [member.node].into())].into(), site.perimeter.ports.clone());
        Cow::Owned(Perimeter { owners, ports, ..Perimeter::default() })
    })
}
