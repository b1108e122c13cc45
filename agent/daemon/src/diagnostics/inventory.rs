//! Collects each container's Compose project, published ports and matching label selectors.

use std::collections::BTreeSet;

use futures_util::{StreamExt, stream};
use weft_agent_client::views::{Inventory, InventoryItem};
use weft_agent_diagnostics::peer_messages::{Call, Survey, SurveyDepth};
use weft_api::{EndpointId, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_policy::{Member, Publisher, Selector, Site, Topology, unmatched};

use super::Listings;
use crate::control::Answer;
use crate::peer_calls::SLOW_CALL;
use crate::policies::enforcer::compiling;

const CONCURRENT_NETWORKS: usize = 4;
const CONCURRENT_NODES: usize = 16;
const COMPOSE_PROJECT: &str = "com.docker.compose.project";

impl Listings {
    pub(crate) async fn inventory(&self) -> Answer<Inventory> {
        let networks =
            self.core.with_node(|node, _| Vec::from_iter(node.db().definitions().map(|it| it.id)));
        let parts = stream::iter(networks.await?).map(|id| self.network_inventory(id));
        let mut all = Inventory::default();
        for part in parts.buffer_unordered(CONCURRENT_NETWORKS).collect::<Vec<_>>().await {
            let part = part?;
            all.containers.extend(part.containers);
            all.missing.extend(part.missing);
        }
        Ok(all)
    }

    /// Queries the network's nodes, because ports are replicated only while there is a policy.
    async fn network_inventory(&self, network: NetworkId) -> Answer<Inventory> {
        let read = self.core.with_node(move |node, _| {
            let mut live = node.db().attached(network);
            live.retain(|id| node.db().member(*id).is_some_and(|it| it.state.is_live()));
            let nodes = Vec::from_iter(live.into_iter().map(|id| (id, node.member_name(id))));
            (node.network_name(network), nodes)
        });
        let (name, nodes) = read.await?;
        let calls = stream::iter(nodes).map(|(id, node)| async move {
            let call = Call::Survey(network, SurveyDepth::Members);
            (node, self.peers.call::<Survey>(id, SLOW_CALL, call).await.ok())
        });
        let (mut surveys, mut missing) = (Vec::new(), BTreeSet::new());
        for (node, survey) in calls.buffer_unordered(CONCURRENT_NODES).collect::<Vec<_>>().await {
            if survey.as_ref().is_none_or(|survey| survey.paths.is_none()) {
                missing.insert(node.clone());
            }
            surveys.extend(survey.map(|survey| (node, survey)));
        }
        let site = self.surveys.assemble(network, surveys).await?.site;
        let enforced = self.enforcer.networks().remove(&network);
        compiling(move || {
            let all = enforced.iter().flat_map(|it| it.scoped()).flat_map(|it| it.selectors());
            let labels = all.filter(|it| matches!(it, Selector::Label { .. })).collect();
            Ok(Inventory { containers: items(&name, &site, &labels), missing })
        })
        .await
    }
}

fn items(
    network: &str,
    Site { topology, perimeter, .. }: &Site,
    labels: &BTreeSet<&Selector>,
) -> SortedMap<EndpointId, InventoryItem> {
    let projects = compose_projects(network, topology);
    let mut items = SortedMap::new();
    for member in &topology.members {
        let alone = Topology { members: vec![member.clone()], ..Topology::default() };
        let matching = labels.iter().copied().filter(|it| unmatched([*it], &alone).is_empty());
        let item = InventoryItem {
            project: projects.iter().copied().find(|it| is_in(member, it)).map(str::to_owned),
            selector: topology.selector_of(member),
            labels: matching.cloned().collect(),
            ports: Vec::new(),
        };
        items.insert(member.endpoint, item);
    }
    for port in &perimeter.ports {
        if port.node.is_some() || port.binding.publisher != Publisher::Weft {
            for backend in &port.backends {
                items.entry(*backend).or_default().ports.push(port.binding);
            }
        }
    }
    items
}

/// Labels are replicated as digests, which can only confirm a candidate. Compose starts the default
/// names of networks and containers with the project's name, so their prefixes are the candidates.
fn compose_projects<'a>(network: &'a str, topology: &'a Topology) -> SortedSet<&'a str> {
    let mut projects = SortedSet::new();
    for member in &topology.members {
        for name in [network, member.name.as_str()] {
            let prefixes = name.match_indices(['-', '_']).map(|(end, _)| &name[..end]);
            projects.extend(prefixes.chain([name]).filter(|it| is_in(member, it)));
        }
    }
    projects
}

fn is_in(member: &Member, project: &str) -> bool {
    member.identity.as_ref().is_some_and(|it| it.labels.has(COMPOSE_PROJECT, project))
}
