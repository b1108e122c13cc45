//! Reviews, applies and removes policies.

use std::sync::Arc;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::policy::{Applied, ApplyRequest, RecordingGap};
use weft_agent_client::views::{Severity, Topic};
use weft_agent_diagnostics::doctor::policy::{Unmatched, describe_gaps};
use weft_agent_diagnostics::peer_messages::SurveyDepth;
use weft_api::control::{AgentError, ErrorKind};
use weft_api::{Definition, NetworkId, Stamp};
use weft_node::State;
use weft_node::policies::{self, waiting};
use weft_node::records::BY_NAME;
use weft_node::release::{self, UNSUPPORTED};
use weft_policy::{Gaps, POLICIES_MAX, Policy, Review, Site, run_tests};

use super::dependencies::{describe_overlaps, overlapping};
use super::dry_run::Edit;
use super::surveys::ClusterSurvey;
use super::{Policies, compiling};
use crate::control::{Answer, NetworkRef};
use crate::runtime::errors::record_error;

impl Policies {
    pub(crate) async fn apply_policy(&self, request: ApplyRequest) -> Answer<Applied> {
        let ApplyRequest { mut policy, dry_run, before_network } = request;
        policy.check().map_err(|error| AgentError::invalid(error.to_string()))?;
        let network = match self.definitions.resolve(&NetworkRef::new(&policy.network)).await {
            _ if before_network && self.definitions.named(&policy.network).await?.is_none() => {
                if dry_run {
                    let mut applied = self.review_waiting(&policy).await?;
                    applied.add_gap(RecordingGap::NoNetwork);
                    return Ok(applied);
                }
                return self.apply_waiting(policy).await;
            }
            resolved => resolved.map_err(suggest_waiting)?,
        };
        check_editable(&network, &policy.name)?;
        policy.network.clone_from(&network.name);
        let depth = if dry_run { SurveyDepth::Connections } else { SurveyDepth::Enforcement };
        let mut survey = self.surveys.survey_cluster(&network, depth).await?;
        survey.check_complete()?;
        let editing = self.editing.lock().await;
        let current = self.current_policies(network.id).await;
        let changed = !current.contains(&policy);
        let edit = Edit { current, name: policy.name.clone(), policy: Some(policy.clone()) };
        let site = (survey.site.clone(), survey.may_use_bridge(&network));
        let mut warnings =
            review_beside(policy.clone(), edit.others().cloned().collect(), site).await?;
        let unmatched = Unmatched::among(policy.all_selectors(), &survey.site.topology);
        warnings.extend(unmatched.into_iter().map(|it| it.text));
        warnings.append(&mut survey.warnings);
        warnings.extend(self.core.read(describe_unsupported).await?);
        if dry_run {
            drop(editing);
            let recording = self.recording_for(&network, &edit, &survey).await?;
            let advice = compiling(move || {
                let advice = describe_overlaps(&edit, &survey.site, Some(&recording));
                Ok((advice, edit, survey, recording))
            });
            let (advice, edit, survey, recording) = advice.await?;
            let mut predicted = self.predict_edit(&network, edit, survey, recording).await?;
            warnings.extend(advice.into_iter().chain(predicted.warnings.drain(..)));
            return Ok(Applied { changed, warnings, ..predicted });
        }
        let (key, stamp) =
            self.store((network.id, &network.name), &edit.name, Some(Arc::new(policy))).await?;
        drop(editing);
        let waiting = key.0 == BY_NAME;
        let pending = self.surveys.await_edit(key, stamp).await?;
        warnings.extend(self.advise_on_overlaps(&network, edit, survey).await?);
        Ok(Applied { changed, warnings, pending, waiting, ..Applied::default() })
    }

    /// Warns of the policies that overlap with one that was just applied. Most edits have none, and
    /// then need no query of the flows.
    async fn advise_on_overlaps(
        &self,
        network: &Definition,
        edit: Edit,
        survey: ClusterSurvey,
    ) -> Answer<Vec<String>> {
        let checked = compiling(move || Ok((overlapping(&edit, &survey.site).len(), edit, survey)));
        let (count, edit, survey) = checked.await?;
        if count == 0 {
            return Ok(Vec::new());
        }
        let recording = self.recording_for(network, &edit, &survey).await.ok();
        compiling(move || Ok(describe_overlaps(&edit, &survey.site, recording.as_ref()))).await
    }

    pub(crate) async fn remove_policy(&self, network: NetworkRef, name: String) -> Answer<Applied> {
        if let Some(unbound) = self.find_unbound(network.as_str(), &name).await? {
            return self.remove_unbound(unbound).await;
        }
        let network = self.definitions.resolve(&network).await?;
        let editing = self.editing.lock().await;
        self.check_removable(&network, &name).await?;
        let (key, stamp) = self.store((network.id, &network.name), &name, None).await?;
        drop(editing);
        let pending = self.surveys.await_edit(key, stamp).await?;
        Ok(Applied { changed: true, pending, ..Applied::default() })
    }

    pub(super) async fn check_removable(&self, network: &Definition, name: &str) -> Answer<()> {
        let (id, key) = (network.id, name.to_owned());
        let known = self.core.read(move |state| policies::version(state, id, &key)).await?;
        // Removing a removed policy again settles a conflict that the removal has won.
        if known.is_none_or(|version| version.digest.is_none() && version.overruled.is_empty()) {
            return Err(self.no_such(network, name).await);
        }
        check_editable(network, name)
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
        let edit = move |state: &State| {
            // An engine may have removed the network since the request began.
            let key = if state.definition(id).is_some() { own } else { copy };
            let (stamp, writes) = policies::edit(state, (key.0, &key.1), policy.as_deref());
            ((key, stamp), writes)
        };
        let edit = self
            .core
            .write_with(edit)
            .await?
            .map_err(|error| record_error(&format!("policy `{name}`"), &error))?;
        let (journal, subject) = (&self.settings.journal, format!("policy {name}"));
        journal.record((Severity::Info, Topic::Policy), Some(network), &subject, &text);
        self.access_changes.send_replace(());
        Ok(edit)
    }
}

/// Warns of the members that are listed as failed, but may run containers without the policy.
fn describe_unsupported(state: &State) -> Option<String> {
    let members = release::unsupported_members(state);
    let names: Vec<String> = members.map(|member| format!("`{}`", member.name)).collect();
    if names.is_empty() {
        return None;
    }
    let names = abridged(&names);
    Some(format!("the policy may not be in force on {names}, where {UNSUPPORTED} last ran"))
}

/// Runs a policy's tests beside the network's other policies, and returns the warnings.
pub(super) async fn review_beside(
    policy: Policy,
    others: Vec<Policy>,
    (site, may_use_bridge): (Site, bool),
) -> Answer<Vec<String>> {
    let (name, network) = (policy.name.clone(), &policy.network);
    if others.len() >= POLICIES_MAX {
        let error = format!("network `{network}` has {POLICIES_MAX} policies, which is the limit");
        return Err(AgentError::invalid(error).with_hint("merge some of the policies"));
    }
    let reviewed = compiling(move || {
        let mut review = run_tests(&policy, &others.iter().collect(), &site)?;
        let gaps = Gaps::find(&others.iter().chain([&policy]).collect(), &site)?;
        let described = describe_gaps(&gaps).into_iter();
        review.warnings.extend(described.map(|(detail, hint)| format!("{detail}; {hint}")));
        if may_use_bridge
            && gaps.uncovered.is_empty()
            && gaps.partial_policies.contains(&policy.name)
        {
            let text = "without `interfaces: all`, the policy will not filter the published ports \
                        and the egress of containers that use Docker's gateway";
            review.warnings.push(text.to_owned());
        }
        Ok(review)
    });
    let Review { failures, warnings } = reviewed.await?;
    if failures.is_empty() {
        return Ok(warnings);
    }
    let error = format!("policy `{name}` was not applied: {}", failures.join("\n"));
    Err(AgentError::invalid(error).with_hint("correct the rules or the tests"))
}

fn suggest_waiting(mut error: AgentError) -> AgentError {
    if error.kind() != ErrorKind::NotFound {
        return error;
    }
    let first = error.hint.take().map(|hint| format!("; otherwise, {hint}")).unwrap_or_default();
    error.with_hint(format!("add `--before-network` if the network will be created later{first}"))
}

fn check_editable(network: &Definition, name: &str) -> Answer<()> {
    if !Definition::is_built_in(&network.driver) {
        let error = format!("network `{}` uses a third-party driver", network.name);
        return Err(AgentError::invalid(error).with_hint("policies need Weft's built-in drivers"));
    }
    check_name(name)
}

pub(super) fn check_name(name: &str) -> Answer<()> {
    if name == Policy::ICC {
        let error = format!("the policy name `{name}` is reserved for the network option");
        return Err(AgentError::invalid(error)
            .with_hint("use another name; to change the option, create the network again"));
    }
    Ok(())
}
