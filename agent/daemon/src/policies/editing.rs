//! Applies and removes policies, and finds the live flows that such a change would cut.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use weft_agent_client::error::AgentError;
use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::policy::{Applied, ApplyRequest, Flow, FlowKey, FlowQuery};
use weft_agent_client::views::{Severity, Topic};
use weft_agent_diagnostics::doctor::policy::{Unmatched, describe_gaps};
use weft_agent_diagnostics::peer_messages::{Connections, SurveyDepth};
use weft_api::control::ErrorKind;
use weft_api::{Definition, NetworkId, Stamp};
use weft_collections::{SortedMap, SortedSet};
use weft_node::Node;
use weft_node::access::BY_NAME;
use weft_node::capabilities::{Capability, members_without};
use weft_node::policies::{self, waiting};
use weft_node::release::{self, UNSUPPORTED};
use weft_node::swarm::swarm_network_id;
use weft_policy::{
    Gaps, Mode, POLICIES_MAX, Policy, PolicySet, Predictor, Protocol, Review, ScopedPolicy,
    Selector, Site, TooLarge, Verdict, Via, Zone, adds_to, run_tests,
};

use super::enforcer::selector_at;
use super::surveys::ClusterSurvey;
use super::{Policies, compiling};
use crate::control::{Answer, NetworkRef};
use crate::runtime::errors::record_error;
use crate::runtime::journal::now_ms;

/// A flow of a protocol without connections counts as live for this long after its last record.
const DATAGRAM_FLOW_S: u64 = 180;
const PARTIAL_LISTED_MAX: usize = 50;
/// How long a member that has just joined or restarted may take to announce its capabilities.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);

impl Policies {
    pub(crate) async fn apply_policy(&self, request: ApplyRequest) -> Answer<Applied> {
        let ApplyRequest { mut policy, dry_run, before_network } = request;
        policy.check().map_err(|error| AgentError::invalid(error.to_string()))?;
        if policy.selects_projects() {
            self.require_project_policies(&policy.name).await?;
        }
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
        let mut survey = self.surveys.survey_cluster(&network, depth).await?;
        survey.check_complete()?;
        let editing = self.editing.lock().await;
        let current = self.current(network.id).await;
        let current = Vec::from_iter(current.iter().flat_map(|it| it.scoped()).cloned());
        let others = Vec::from_iter(current.iter().filter(|it| it.name != policy.name).cloned());
        let may_use_bridge =
            !network.internal && survey.uses_bridge.unwrap_or(swarm_network_id(&network).is_some());
        let site = (survey.site.clone(), may_use_bridge);
        let mut warnings = review_beside(policy.clone(), others.clone(), site).await?;
        let unmatched = Unmatched::among(policy.all_selectors(), &survey.site.topology);
        warnings.extend(unmatched.into_iter().map(|it| it.text));
        warnings.append(&mut survey.warnings);
        warnings.extend(self.core.with_node(|node, _| describe_unsupported(node)).await?);
        let changed = !current.contains(&policy);
        if dry_run {
            if current.is_empty() {
                let text = "only TCP connections were examined; other flows are recorded while \
                            the network has a policy, which can be in audit mode";
                warnings.push(text.to_owned());
            } else if may_use_bridge
                && policy.covers_all() != current.iter().any(|it| it.covers_all())
            {
                let text = "on Docker's published ports and egress, only the result for TCP \
                            connections is exact, because the policy changes `interfaces`";
                warnings.push(text.to_owned());
            }
            let (network, within_s) = (Some(network.name), Some(DATAGRAM_FLOW_S));
            let query = FlowQuery { network, denied: false, within_s };
            let mut recent = self.surveys.cluster_flows(query).await?.items;
            recent.retain(|it| {
                it.key.port.protocol != Protocol::TCP && it.key.verdict != Verdict::Denied
            });
            policy.mode = Mode::Enforce;
            let cut = compiling(move || {
                let sets = (current.iter().collect(), others.iter().chain([&policy]).collect());
                cut(sets, (&policy.network, &survey), &recent)
            });
            let (cut, warning) = cut.await?;
            warnings.extend(warning);
            return Ok(Applied { changed, warnings, cut, ..Applied::default() });
        }
        let name = policy.name.clone();
        let (key, stamp) =
            self.store((network.id, &network.name), &name, Some(Arc::new(policy))).await?;
        drop(editing);
        let waiting = key.0 == BY_NAME;
        let pending = self.surveys.await_edit(key, stamp).await?;
        Ok(Applied { changed, warnings, pending, waiting, ..Applied::default() })
    }

    /// Fails if any member, also a failed one, may be unable to evaluate the policy.
    async fn require_project_policies(&self, name: &str) -> Answer<()> {
        let lacking = |node: &Node| {
            members_without(node, Capability::ProjectPolicies).next().map(|one| one.name.clone())
        };
        self.core.wait_until(ANNOUNCEMENT_TIMEOUT, move |node, _| lacking(node).is_none()).await?;
        let Some(member) = self.core.with_node(move |node, _| lacking(node)).await? else {
            return Ok(());
        };
        Err(AgentError::forbidden(format!(
            "policy `{name}` has `same` or a name prefix, but node `{member}` may run a release \
             before 0.5.0"
        ))
        .with_hint("upgrade that node, or remove it with `weft forget` if it no longer exists"))
    }

    pub(crate) async fn remove_policy(&self, network: NetworkRef, name: String) -> Answer<Applied> {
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
        let pending = self.surveys.await_edit(key, stamp).await?;
        Ok(Applied { changed: true, pending, ..Applied::default() })
    }

    /// Writes an edit, even if it changes nothing: it must win against an older edit that was made
    /// elsewhere and has not arrived yet. Returns the record's key and the edit's stamp.
    pub(super) async fn store(
        &self,
        (id, network): (NetworkId, &str),
        name: &str,
        policy: Option<Arc<ScopedPolicy>>,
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
        let edit = self
            .core
            .with_node(write)
            .await?
            .map_err(|error| record_error(&format!("policy `{name}`"), &error))?;
        let (journal, subject) = (&self.settings.journal, format!("policy {name}"));
        journal.record((Severity::Info, Topic::Policy), Some(network), &subject, &text);
        self.access_changes.send_replace(());
        Ok(edit)
    }
}

/// Warns of the members that are listed as failed, but may run containers without the policy.
fn describe_unsupported(node: &Node) -> Option<String> {
    let members = release::unsupported_members(node);
    let names: Vec<String> = members.map(|member| format!("`{}`", member.name)).collect();
    if names.is_empty() {
        return None;
    }
    let names = abridged(&names);
    Some(format!("the policy may not be in force on {names}, where {UNSUPPORTED} last ran"))
}

/// Runs a policy's tests beside the network's other policies, and returns the warnings.
pub(super) async fn review_beside(
    policy: ScopedPolicy,
    others: Vec<ScopedPolicy>,
    (site, may_use_bridge): (Site, bool),
) -> Answer<Vec<String>> {
    let (name, network) = (policy.name.clone(), &policy.network);
    if others.len() >= POLICIES_MAX {
        let error = format!("network `{network}` has {POLICIES_MAX} policies, which is the limit");
        return Err(AgentError::invalid(error).with_hint("merge some of the policies"));
    }
    let reviewed = compiling(move || {
        let mut review = run_tests((&policy, policy.interfaces), &others.iter().collect(), &site)?;
        let adding = others.iter().filter(|other| adds_to(other, &policy, &site.topology));
        review.warnings.extend(adding.map(|other| {
            let Policy { name, network, .. } = &other.policy;
            format!(
                "policy `{name}` also allows traffic of the same containers, and stays in force; \
                 if it is outdated, run `weft policy rm {name} --network {network}`"
            )
        }));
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

/// Returns the open TCP connections and the `recent` other flows that only `after` denies, with a
/// warning if some of them may continue.
pub(super) fn cut(
    (before, after): (PolicySet<'_>, PolicySet<'_>),
    (network, survey): (&str, &ClusterSurvey),
    recent: &[Flow],
) -> Result<(Vec<Flow>, Option<String>), TooLarge> {
    let mut cut = SortedMap::<FlowKey, u64>::new();
    let mut add = |(source, destination), port, count: u64| {
        let (network, verdict) = (network.to_owned(), Verdict::WouldDeny);
        *cut.entry(FlowKey { network, source, destination, port, verdict }).or_default() += count;
    };
    let (old, new) = (open_under(before, survey)?, open_under(after.clone(), survey)?);
    for connection @ (_, (_, _, port, count)) in old.difference(&new) {
        add(ends_of(&survey.site, connection), *port, *count);
    }
    let ends = recent.iter().flat_map(|flow| [&flow.key.source, &flow.key.destination]);
    let predictor = Predictor::new(after, Cow::Borrowed(&survey.site), ends.collect())?;
    let mut partial = SortedSet::new();
    for Flow { key: FlowKey { source, destination, port, .. }, count, .. } in recent {
        if predictor.strictest((source, destination), *port, None) == Verdict::Denied {
            add((source.clone(), destination.clone()), *port, *count);
            if predictor.has_open_path((source, destination), *port) {
                partial.insert(format!("{port} from `{source}` to `{destination}`"));
            }
        }
    }
    let warning = (!partial.is_empty()).then(|| {
        let more = if partial.len() > PARTIAL_LISTED_MAX { ", and more" } else { "" };
        let listed = Vec::from_iter(partial.into_iter().take(PARTIAL_LISTED_MAX)).join(", ");
        format!(
            "these flows may continue, because only some of their addresses or paths would be \
             denied: {listed}{more}"
        )
    });
    let flows = cut.into_iter().map(|(key, count)| Flow { key, count, last_ms: now_ms() });
    Ok((flows.collect(), warning))
}
