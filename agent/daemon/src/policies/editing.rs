//! Applies and removes policies.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_agent_client::policy::{Applied, ApplyRequest, Flow, FlowKey, FlowQuery};
use weft_agent_client::views::{Severity, Topic};
use weft_agent_diagnostics::peer_messages::SurveyDepth;
use weft_api::control::{ControlError, ErrorKind};
use weft_api::{Definition, NetworkId, Stamp};
use weft_node::Node;
use weft_node::access::BY_NAME;
use weft_node::policies::{self, waiting};
use weft_policy::{
    Checker, Mode, POLICIES_MAX, Policy, Protocol, Review, Table, TooLarge, Topology, Verdict,
    review,
};

use super::{Policies, compiling};
use crate::control::{Answer, NetworkRef};
use crate::diagnostics::ClusterSurvey;
use crate::enforcer::{Enforced, now_ms, selector_at};

/// A flow of a protocol without connections counts as live for this long after its last record.
const DATAGRAM_FLOW_S: u64 = 180;

/// A policy that is about to be applied, with the policies that it joins.
#[derive(Clone)]
struct Candidate {
    policy: Arc<Policy>,
    current: Option<Arc<Enforced>>,
}

impl Candidate {
    fn current(&self) -> Vec<&Policy> {
        self.current.as_ref().map(|one| one.policies()).unwrap_or_default()
    }

    fn others(&self) -> Vec<&Policy> {
        self.current().into_iter().filter(|other| other.name != self.policy.name).collect()
    }

    /// Returns the open TCP connections and the `recent` other flows that the policy would deny.
    fn cut(&self, survey: &ClusterSurvey, recent: Vec<Flow>) -> Result<Vec<Flow>, TooLarge> {
        let enforced = Policy { mode: Mode::Enforce, ..(*self.policy).clone() };
        let (topology, after): (&Topology, _) =
            (&survey.topology, [self.others(), vec![&enforced]].concat());
        let (old, new) =
            (Table::compile(&self.current(), topology)?, Table::compile(&after, topology)?);
        let mut cut = BTreeMap::<FlowKey, u64>::new();
        let key = |source, destination, port| {
            let network = enforced.network.clone();
            FlowKey { network, source, destination, port, verdict: Verdict::WouldDeny }
        };
        for &(from, to, port, count) in &survey.connections {
            let is_denied = |table: &Table| table.verdict(from, to, port) == Verdict::Denied;
            if is_denied(&new) && !is_denied(&old) {
                let (source, destination) =
                    (selector_at(topology, from), selector_at(topology, to));
                *cut.entry(key(source, destination, port)).or_default() += count;
            }
        }
        let ends = recent.iter().flat_map(|flow| [&flow.key.source, &flow.key.destination]);
        let checker = Checker::new(&after, topology, ends.collect())?;
        for Flow { key: FlowKey { source, destination, port, .. }, count, .. } in &recent {
            if checker.with_verdict((source, destination), *port, Verdict::Denied).next().is_some()
            {
                *cut.entry(key(source.clone(), destination.clone(), *port)).or_default() += count;
            }
        }
        Ok(cut.into_iter().map(|(key, count)| Flow { key, count, last_ms: now_ms() }).collect())
    }
}

impl Policies {
    pub(super) async fn apply_policy(&self, request: ApplyRequest) -> Answer<Applied> {
        let ApplyRequest { mut policy, dry_run, before_network } = request;
        policy.check().map_err(|error| ControlError::invalid(error.to_string()))?;
        let network = match self.definitions.resolve(&NetworkRef::new(&policy.network)).await {
            _ if before_network && self.definitions.named(&policy.network).await?.is_none() => {
                if dry_run {
                    return self.review_waiting(&policy).await;
                }
                return self.apply_waiting(policy).await;
            }
            resolved => resolved.map_err(suggest_waiting)?,
        };
        check_editable(&network, &policy.name)?;
        policy.network.clone_from(&network.name);
        let depth = if dry_run { SurveyDepth::Connections } else { SurveyDepth::Enforcement };
        let mut survey = self.diagnostics.survey_cluster(&network, depth).await?;
        survey.check_complete()?;
        let editing = self.editing.lock().await;
        let candidate =
            Candidate { policy: Arc::new(policy), current: self.current(network.id).await };
        let others = candidate.others().into_iter().cloned().collect();
        let mut warnings =
            review_beside(Policy::clone(&candidate.policy), others, survey.topology.clone())
                .await?;
        warnings.append(&mut survey.warnings);
        let changed = !candidate.current().contains(&&*candidate.policy);
        if dry_run {
            if candidate.current.is_none() {
                let text = "only TCP connections were examined; other flows are recorded while \
                            the network has a policy, which can be in audit mode";
                warnings.push(text.to_owned());
            }
            let (network, within_s) = (Some(network.name), Some(DATAGRAM_FLOW_S));
            let query = FlowQuery { network, denied: false, within_s };
            let mut recent = self.diagnostics.cluster_flows(query).await?.items;
            recent.retain(|it| {
                it.key.port.protocol != Protocol::TCP && it.key.verdict != Verdict::Denied
            });
            let cut = compiling(move || candidate.cut(&survey, recent)).await?;
            return Ok(Applied { changed, warnings, cut, ..Applied::default() });
        }
        let name = candidate.policy.name.clone();
        let (key, stamp) =
            self.store((network.id, &network.name), &name, Some(candidate.policy)).await?;
        drop(editing);
        let waiting = key.0 == BY_NAME;
        let pending = self.diagnostics.await_edit(key, stamp).await?;
        Ok(Applied { changed, warnings, pending, waiting, ..Applied::default() })
    }

    pub(super) async fn remove_policy(&self, network: NetworkRef, name: String) -> Answer<Applied> {
        if let Some(unbound) = self.find_unbound(network.as_str(), &name).await? {
            return self.remove_unbound(unbound).await;
        }
        let network = self.definitions.resolve(&network).await?;
        let (id, key) = (network.id, name.clone());
        let editing = self.editing.lock().await;
        let known = self.core.with_node(move |node, _| policies::version(node, id, &key)).await?;
        // Removing a removed policy again settles a conflict that the removal has won.
        if known.is_none_or(|version| version.digest.is_none() && version.overruled.is_empty()) {
            return Err(self.no_such(&network, &name).await);
        }
        check_editable(&network, &name)?;
        let (key, stamp) = self.store((network.id, &network.name), &name, None).await?;
        drop(editing);
        let pending = self.diagnostics.await_edit(key, stamp).await?;
        Ok(Applied { changed: true, pending, ..Applied::default() })
    }

    /// Writes an edit, even if it changes nothing: it must win against an older edit that was made
    /// elsewhere and has not arrived yet. Returns the record's key and the edit's stamp.
    pub(super) async fn store(
        &self,
        (id, network): (NetworkId, &str),
        name: &str,
        policy: Option<Arc<Policy>>,
    ) -> Answer<((NetworkId, String), Stamp)> {
        let text = policy.as_ref().map_or_else(
            || "was removed".to_owned(),
            |policy| format!("was applied in {} mode", policy.mode.name()),
        );
        let (own, copy) = ((id, name.to_owned()), (BY_NAME, waiting::key(network, name)));
        let write = move |node: &mut Node, now| {
            // An engine may have removed the network since the request began.
            let key = if node.db().definition(id).is_some() { own } else { copy };
            let stamp = policies::write(node, (key.0, &key.1), policy.as_deref(), now);
            stamp.map(|stamp| (key, stamp))
        };
        let edit = self.core.with_node(write).await?.map_err(|error| {
            ControlError::invalid(format!("cannot store policy `{name}`: {error}"))
        })?;
        let (journal, subject) = (&self.settings.journal, format!("policy {name}"));
        journal.record((Severity::Info, Topic::Policy), Some(network), &subject, &text);
        self.access_changes.send_replace(());
        Ok(edit)
    }
}

/// Runs a policy's tests beside the network's other policies, and returns the warnings.
pub(super) async fn review_beside(
    policy: Policy,
    others: Vec<Policy>,
    topology: Topology,
) -> Answer<Vec<String>> {
    let (name, network) = (policy.name.clone(), &policy.network);
    if others.len() >= POLICIES_MAX {
        let error = format!("network `{network}` has {POLICIES_MAX} policies, which is the limit");
        return Err(ControlError::invalid(error).with_hint("merge some of the policies"));
    }
    let reviewed = compiling(move || review(&policy, &Vec::from_iter(&others), &topology));
    let Review { failures, warnings } = reviewed.await?;
    if failures.is_empty() {
        return Ok(warnings);
    }
    let error = format!("policy `{name}` was not applied: {}", failures.join("\n"));
    Err(ControlError::invalid(error).with_hint("correct the rules or the tests"))
}

fn suggest_waiting(mut error: ControlError) -> ControlError {
    if error.kind != ErrorKind::NotFound {
        return error;
    }
    let first = error.hint.take().map(|hint| format!("; otherwise, {hint}")).unwrap_or_default();
    error.with_hint(format!("add `--before-network` if the network will be created later{first}"))
}

fn check_editable(network: &Definition, name: &str) -> Answer<()> {
    if !Definition::is_built_in(&network.driver) {
        let error = format!("network `{}` uses a third-party driver", network.name);
        return Err(ControlError::invalid(error).with_hint("policies need Weft's built-in drivers"));
    }
    check_name(name)
}

pub(super) fn check_name(name: &str) -> Answer<()> {
    if name == Policy::ICC {
        let error = format!("the policy name `{name}` is reserved for the network option");
        return Err(ControlError::invalid(error)
            .with_hint("use another name; to change the option, create the network again"));
    }
    Ok(())
}
