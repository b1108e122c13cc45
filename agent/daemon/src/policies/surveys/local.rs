//! Inspects this host's containers for policy requests and for `weft doctor`.

use weft_agent_diagnostics::doctor::policy::{self, Loss, NetworkObservation, Unmatched};
use weft_agent_diagnostics::peer_messages::{Survey, SurveyDepth, SurveyedPaths};
use weft_api::NetworkId;
use weft_api::control::Check;
use weft_collections::SortedMap;
use weft_node::access::is_docker_id;
use weft_node::endpoints::EgressProvider;
use weft_node::{Node, policies, release};
use weft_policy::{Gaps, Mode, Via};

use super::Surveys;
use crate::control::Answer;
use crate::policies::enforcer::compiling;

/// Reports the policies that no later network will receive.
fn unbound_checks(node: &Node) -> Vec<Check> {
    let checks = policies::waiting::unbound(node).into_iter().filter_map(|one| {
        let cause = if is_docker_id(&one.network) {
            Loss::UnnamedNetwork
        } else if one.is_lost {
            Loss::OlderNode
        } else {
            node.db().definition_by_name(&one.network).map(|_| Loss::ThirdPartyDriver)?
        };
        Some(policy::lost(&one.network, &one.name, cause))
    });
    checks.collect()
}

impl Surveys {
    /// Reports this node's containers in a network.
    pub(crate) async fn survey(&self, network: NetworkId, depth: SurveyDepth) -> Answer<Survey> {
        let mut topology = self.local_topology(network).await?;
        let read = self.core.with_node(move |node, _| {
            let catalog = node.catalog().network(network);
            let own = catalog.records().filter(|(_, it)| it.node == node.id());
            let backends = own.flat_map(|(id, it)| it.serves.iter().map(move |ip| (*ip, id)));
            let holds = node.endpoints().holds().filter(|hold| hold.network == network);
            let uses_bridge = holds.map(|hold| hold.way_out == EgressProvider::Engine).max();
            let is_mixed = release::older_members(node).next().is_some();
            (node.id(), Vec::from_iter(backends), uses_bridge, is_mixed)
        });
        let (node, backends, uses_bridge, is_mixed) = read.await?;
        topology.members.retain(|member| member.node == node);
        let mut survey = Survey { members: topology.members.clone(), ..Survey::default() };
        let status = match depth {
            SurveyDepth::Members => self.overlay.policy_status().await,
            SurveyDepth::Enforcement | SurveyDepth::Connections => {
                self.overlay.check_policies().await?
            }
        };
        survey.unavailable = status.unavailable;
        if survey.unavailable.is_some() {
            survey.members.iter_mut().for_each(|member| member.identity = None);
        }
        let addresses = self.enforcer.perimeter.read_addresses().await;
        // A policy is about to be applied, and the peers need these records to compile it. Release
        // 0.2.0 cannot store them.
        if depth == SurveyDepth::Enforcement && !is_mixed {
            self.enforcer.perimeter.publish(network).await;
        }
        let inspection = self.inspect_containers(network).await?;
        let (mut counts, mut interfaces) = (SortedMap::<_, u64>::new(), Vec::new());
        for container in inspection.containers {
            survey.bypasses.extend(container.bypasses());
            if depth == SurveyDepth::Connections {
                for connection in container.connections(&topology) {
                    *counts.entry(connection).or_default() += 1;
                }
            }
            interfaces.push((container.endpoint.id, container.interfaces.into_values().collect()));
        }
        let all = counts.into_iter().map(|((via, from, to, port), n)| (via, (from, to, port, n)));
        let (inside, connections): (Vec<_>, _) = all.partition(|(via, _)| *via == Via::Network);
        survey.connections = inside.into_iter().map(|(_, it)| it).collect();
        let outdated = self.enforcer.networks().get(&network).and_then(|it| it.error.clone());
        survey.paths = Some(SurveyedPaths {
            node,
            addresses,
            ports: self.enforcer.perimeter.ports(network).await?,
            interfaces,
            backends,
            connections,
            uses_bridge,
            fault: outdated.or(status.error).or(inspection.error),
        });
        Ok(survey)
    }

    /// Returns the `weft doctor` checks of the network policies.
    pub(crate) async fn checks(&self) -> Answer<Vec<Check>> {
        let (mut observations, mut status) = (Vec::new(), self.overlay.policy_status().await);
        for (id, network) in self.enforcer.networks() {
            if self.core.with_node(move |node, _| node.db().is_deleted(id)).await? {
                continue;
            }
            let survey = self.survey(id, SurveyDepth::Members).await?;
            let fault = survey.paths.as_ref().and_then(|paths| paths.fault.clone());
            if network.error.is_none() && network.scoped().any(|it| it.covers_all()) {
                status.error = status.error.take().or(fault);
            }
            // A starting container may be the one that a selector is meant for.
            let is_running = !survey.members.is_empty()
                && network.topology.members.iter().all(|it| it.identity.is_some());
            let site = self.assemble(id, vec![(String::new(), survey)]).await?.site;
            let enforced = network.clone();
            let examined = compiling(move || {
                let selectors = enforced.scoped().flat_map(|it| it.all_selectors());
                let unmatched = Unmatched::among(selectors.filter(|_| is_running), &site.topology);
                // The network's error reports tables that are too large.
                Ok((Gaps::find(&enforced.scoped().collect(), &site).unwrap_or_default(), unmatched))
            });
            let (gaps, unmatched) = examined.await?;
            let members = network.topology.members.clone();
            let named = self.core.with_node(move |node, _| {
                let own =
                    members.iter().filter(|it| it.node == node.id()).map(|it| it.name.clone());
                let unidentified = members.iter().filter(|member| member.identity.is_none());
                let unidentified =
                    unidentified.map(|it| (node.member_name(it.node), it.name.clone()));
                (own.collect(), unidentified.collect())
            });
            let (containers, unidentified) = named.await?;
            observations.push(NetworkObservation {
                name: network.name.clone(),
                is_enforced: network.policies().iter().any(|policy| policy.mode == Mode::Enforce),
                error: network.error.clone(),
                containers,
                unidentified,
                gaps,
                unmatched,
            });
        }
        let conflicts = self.core.with_node(|node, _| {
            let all = policies::versions(node).into_iter();
            let all = all.flat_map(|(id, versions)| versions.into_iter().map(move |one| (id, one)));
            let conflicts = all.filter(|(_, (_, version))| !version.overruled.is_empty());
            let describe = |(id, (name, version)): (_, (String, _))| {
                let text = policies::describe_conflict(node, &version);
                format!("policy `{name}` of network `{}` {text}", node.network_name(id))
            };
            conflicts.map(describe).collect::<Vec<_>>()
        });
        let mut checks = self.core.with_node(|node, _| unbound_checks(node)).await?;
        checks.extend(policy::checks(&status, &observations, &conflicts.await?));
        Ok(checks)
    }
}
