//! Predicts which recorded and live flows an edit of a policy would deny.

use std::borrow::Cow;

use weft_agent_client::policy::{Applied, Flow, RecordedEffect, RecordingGap};
use weft_agent_diagnostics::peer_messages::{Connections, SurveyDepth};
use weft_api::Definition;
use weft_collections::{SortedMap, SortedSet};
use weft_policy::{
    Mode, Policy, PolicySet, Predictor, Protocol, Selector, Site, TooLarge, Verdict, Via, Zone,
};

use super::effect::{Change, Effect, FlowEnds, enforced, list_flows, lost_restrictions};
use super::enforcer::selector_at;
use super::recording::{Recording, denied_key};
use super::surveys::ClusterSurvey;
use super::{Policies, compiling};
use crate::control::{Answer, NetworkRef};
use crate::runtime::journal::now_ms;

/// A flow of a protocol without connections counts as live for this long after its last record.
const DATAGRAM_FLOW_S: u64 = 180;
const FLOWS_LISTED_MAX: usize = 50;

/// The replacement or removal of one policy.
#[derive(Debug, Clone)]
pub(super) struct Edit {
    /// The network's policies before the edit.
    pub(super) current: Vec<Policy>,
    /// The name of the edited policy.
    pub(super) name: String,
    /// `None` removes the policy.
    pub(super) policy: Option<Policy>,
}

impl Edit {
    /// Lists the policies that the edit leaves as they are.
    pub(super) fn others(&self) -> impl Iterator<Item = &Policy> {
        self.current.iter().filter(|it| it.name != self.name)
    }

    fn change_to<'a>(&'a self, policy: Option<&'a Policy>) -> Change<'a> {
        let after = self.others().chain(policy).collect();
        Change { before: self.current.iter().collect(), after }
    }
}

impl Policies {
    /// The dry run of `weft policy rm`.
    pub(crate) async fn predict_removal(
        &self,
        network: NetworkRef,
        name: String,
    ) -> Answer<Applied> {
        if let Some(unbound) = self.find_unbound(network.as_str(), &name).await? {
            let mut applied = Applied { changed: true, ..Applied::default() };
            // A lost policy is in force nowhere, and never will be.
            applied.recorded = Some(RecordedEffect::default());
            if !unbound.is_lost {
                applied.waiting = true;
                applied.add_gap(RecordingGap::NoNetwork);
            }
            return Ok(applied);
        }
        let network = self.definitions.resolve(&network).await?;
        self.check_removable(&network, &name).await?;
        let survey = self.surveys.survey_cluster(&network, SurveyDepth::Connections).await?;
        let edit = Edit { current: self.current_policies(network.id).await, name, policy: None };
        let recording = self.recording_for(&network, &edit, &survey).await?;
        let is_last = edit.others().next().is_none();
        let removed = edit.current.iter().find(|it| it.name == edit.name).filter(|_| !is_last);
        let lost = removed.and_then(|it| lost_restrictions(it, &Vec::from_iter(edit.others())));
        let mut applied = self.predict_edit(&network, edit, survey, recording).await?;
        applied
            .warnings
            .extend(lost.map(|lost| format!("the removal allows more connections: {lost}")));
        if is_last {
            applied.warnings.push(format!(
                "without a policy, network `{}` allows all connections, and its recorded flows \
                 are deleted",
                network.name
            ));
        }
        Ok(Applied { changed: true, ..applied })
    }

    /// Returns the recorded flows, with the gaps that matter for an edit.
    pub(super) async fn recording_for(
        &self,
        network: &Definition,
        edit: &Edit,
        survey: &ClusterSurvey,
    ) -> Answer<Recording> {
        let mut recording = Recording::query(&self.surveys, network, None).await?;
        recording.add_gaps_of(survey);
        if survey.may_use_bridge(network)
            && !edit.current.is_empty()
            && !edit.current.iter().any(Policy::covers_all)
            && edit.policy.iter().any(Policy::covers_all)
        {
            recording.gaps.push(RecordingGap::DockerInterfaces);
        }
        if self.enforcer.networks().get(&network.id).is_some_and(|it| it.error.is_some()) {
            recording.gaps.push(RecordingGap::TableOutdated);
        }
        Ok(recording)
    }

    /// Predicts the effect of an edit. The new policy counts as enforced, whatever its mode is.
    pub(super) async fn predict_edit(
        &self,
        network: &Definition,
        edit: Edit,
        survey: ClusterSurvey,
        recording: Recording,
    ) -> Answer<Applied> {
        let recent = Recording::query(&self.surveys, network, Some(DATAGRAM_FLOW_S)).await?;
        let network = network.name.clone();
        compiling(move || predict((&network, &edit), &survey, (&recording, &recent))).await
    }
}

fn predict(
    (network, edit): (&str, &Edit),
    survey: &ClusterSurvey,
    (recording, recent): (&Recording, &Recording),
) -> Result<Applied, TooLarge> {
    let (flows, policy) = (recording.ends(), edit.policy.as_ref().map(enforced));
    let change = edit.change_to(policy.as_ref());
    let mut effects = change.effects(&survey.site, &flows)?;
    let mut applied = Applied::default();
    if let Some(audit) = edit.policy.as_ref().filter(|it| it.mode == Mode::Audit) {
        let at_once = edit.change_to(Some(audit)).effects(&survey.site, &flows)?;
        let harmed = flows.iter().zip(&at_once).filter(|(_, effect)| effect.is_harmful());
        let harmed = list_flows(harmed.map(|(flow, _)| flow), FLOWS_LISTED_MAX);
        applied.warnings.extend((!harmed.is_empty()).then(|| {
            format!(
                "an allow rule in audit mode permits nothing that an enforced policy denies, so \
                 these flows would be denied even in audit mode: {harmed}"
            )
        }));
        effects.iter_mut().zip(at_once).for_each(|(one, other)| *one = other.max(*one));
    }
    let mut recorded = RecordedEffect { examined: flows.len(), ..RecordedEffect::default() };
    let (mut cut, mut partial) = (cut_connections(&change, survey)?, Vec::new());
    for (ends, effect) in flows.iter().zip(effects) {
        match effect {
            Effect::Unaffected => {}
            Effect::AlreadyDenied => recorded.already_denied += 1,
            Effect::MayDeny => recorded.uncertain.extend(recording.as_denied(network, ends)),
            Effect::Denies => recorded.denied.extend(recording.as_denied(network, ends)),
        }
        if effect.is_harmful()
            && ends.2.protocol != Protocol::TCP
            && let Some(live) = recent.as_denied(network, ends)
        {
            cut.insert(ends.clone(), live.count);
            partial.extend((effect == Effect::MayDeny).then_some(ends));
        }
    }
    if !partial.is_empty() {
        applied.warnings.push(format!(
            "these flows may continue, because only some of their addresses or paths would be \
             denied: {}",
            list_flows(partial, FLOWS_LISTED_MAX)
        ));
    }
    let as_flow = |(ends, count)| Flow { key: denied_key(network, ends), count, last_ms: now_ms() };
    applied.cut = cut.into_iter().map(as_flow).collect();
    applied.recorded = Some(recorded);
    recording.gaps.iter().cloned().for_each(|gap| applied.add_gap(gap));
    Ok(applied)
}

/// Counts the open TCP connections that are denied only after the change.
fn cut_connections(
    change: &Change<'_>,
    survey: &ClusterSurvey,
) -> Result<SortedMap<FlowEnds, u64>, TooLarge> {
    let old = open_under(change.before.iter().copied().collect(), survey)?;
    let new = open_under(change.after.iter().copied().collect(), survey)?;
    let mut cut = SortedMap::<FlowEnds, u64>::new();
    for connection @ (_, (_, _, port, count)) in old.difference(&new) {
        let (client, server) = ends_of(&survey.site, connection);
        *cut.entry((client, server, *port)).or_default() += count;
    }
    Ok(cut)
}

/// Returns the selectors under which an open connection is listed.
pub(super) fn ends_of(
    site: &Site,
    &(via, (from, to, ..)): &(Via, Connections),
) -> (Selector, Selector) {
    let client =
        if via == Via::Mesh { Selector::Outside } else { selector_at(&site.topology, from) };
    (client, selector_at(&site.topology, to))
}

/// Returns the open TCP connections that these policies do not deny.
pub(super) fn open_under<'a>(
    policies: PolicySet<'_>,
    survey: &'a ClusterSurvey,
) -> Result<SortedSet<&'a (Via, Connections)>, TooLarge> {
    let ClusterSurvey { site, connections, .. } = survey;
    // A backend that is its own client sees the virtual IP. No policy applies to that connection.
    let connections = connections.iter().filter(|(_, it)| !site.virtual_ips.contains_key(&it.0));
    let ends = connections.clone().map(|(_, it)| [it.0, it.1].map(|ip| Selector::Cidr(ip.into())));
    let ends = Vec::from_iter(ends);
    let predictor = Predictor::new(policies, Cow::Borrowed(site), ends.iter().flatten().collect())?;
    let open = connections.zip(&ends).filter(|((via, (_, server, port, _)), [from, to])| {
        let is_inbound = site.topology.zone_of((*server).into()) == Zone::Container;
        predictor.strictest((from, to), *port, is_inbound.then_some(*via)) != Verdict::Denied
    });
    Ok(open.map(|(connection, _)| connection).collect())
}
