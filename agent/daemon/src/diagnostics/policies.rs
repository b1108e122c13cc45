//! Collects from all nodes what policy requests need: containers, flows, and whether a policy is in
//! force.

mod local;

use std::collections::BTreeMap;

use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use weft_agent_client::policy::{Flow, FlowQuery, Flows, MissingNode};
use weft_agent_diagnostics::doctor::policy::describe_bypasses;
use weft_agent_diagnostics::peer_messages::{Call, Connections, Survey, SurveyDepth};
use weft_api::control::{ControlError, ErrorKind};
use weft_api::{Definition, NetworkId, Stamp};
use weft_node::policies::TopologySource;
use weft_policy::Topology;

use super::Diagnostics;
use super::peer_client::Timeouts;
use crate::control::Answer;

/// They leave time for a node to load its eBPF program, or to compile large policies.
const TIMEOUTS: Timeouts = Timeouts::from_millis(3000, 14_000);
const CONCURRENT_CALLS: usize = 64;
const NODES_LISTED_MAX: usize = 5;

/// The responses of all nodes to one call, by node name.
struct Responses<T> {
    received: Vec<(String, T)>,
    /// The live nodes that did not respond, or responded with an error.
    errors: Vec<(String, ControlError)>,
    failed_nodes: Vec<String>,
}

impl<T> Responses<T> {
    fn missing(&self) -> Vec<MissingNode> {
        let errors = self.errors.iter().map(|(node, error)| (node, error.error.as_str()));
        let all = errors.chain(self.failed_nodes.iter().map(|node| (node, "it is unreachable")));
        all.map(|(node, why)| MissingNode { node: node.clone(), reason: why.to_owned() }).collect()
    }
}

/// What all nodes report about one network.
#[derive(Debug)]
pub(crate) struct ClusterSurvey {
    pub(crate) topology: Topology,
    /// The traffic that policies cannot filter.
    pub(crate) warnings: Vec<String>,
    pub(crate) connections: Vec<Connections>,
    errors: Vec<(String, ControlError)>,
}

impl ClusterSurvey {
    /// Fails if a live node did not confirm that its release supports policies.
    pub(crate) fn check_complete(&self) -> Answer<()> {
        let Some((_, first)) = self.errors.first() else { return Ok(()) };
        let listed = self.errors.iter().take(NODES_LISTED_MAX);
        let listed: Vec<_> =
            listed.map(|(name, error)| format!("node `{name}`: {error}")).collect();
        let hint = first.hint.as_deref().unwrap_or(if first.kind == ErrorKind::Timeout {
            "upgrade that node, or try again once `weft members` lists it as failed"
        } else {
            "run `weft doctor` on that node"
        });
        let error = format!("not every node can enforce the policy: {}", listed.join("; "));
        Err(ControlError::new(first.kind, error).with_hint(hint))
    }
}

impl Diagnostics {
    async fn call_all<T: DeserializeOwned>(&self, call: Call) -> Answer<Responses<T>> {
        let members = self.core.with_node(|node, _| {
            let all = node.db().members().filter(|member| !member.state.is_gone());
            all.map(|one| (node.member_name(one.id), one.id, one.state.is_live()))
                .collect::<Vec<_>>()
        });
        let mut members = members.await?;
        members.sort();
        let (live, failed): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| member.2);
        let call = &call;
        let calls = futures_util::stream::iter(live).map(|(name, id, _)| async move {
            (name, self.call(id, TIMEOUTS, call.clone()).await)
        });
        let failed_nodes = failed.into_iter().map(|member| member.0).collect();
        let mut responses = Responses { received: Vec::new(), errors: Vec::new(), failed_nodes };
        for (name, response) in calls.buffered(CONCURRENT_CALLS).collect::<Vec<_>>().await {
            match response {
                Ok(response) => responses.received.push((name, response)),
                Err(error) => responses.errors.push((name, error)),
            }
        }
        Ok(responses)
    }

    /// Returns the containers that this node knows. It knows none unless it is in the network.
    async fn local_topology(&self, network: NetworkId) -> Answer<Topology> {
        if let Some(enforced) = self.enforcer.networks().get(&network) {
            return Ok(Topology::clone(&enforced.topology));
        }
        let topology = self.core.with_node(move |node, _| {
            let definition = node.db().definition(network)?;
            Some(TopologySource::of(node, definition))
        });
        Ok(topology.await?.map(|source| source.build()).unwrap_or_default())
    }

    /// Returns a network's containers on all nodes.
    pub(crate) async fn cluster_topology(&self, network: &Definition) -> Answer<Topology> {
        let id = network.id;
        if self.core.with_node(move |node, _| node.db().is_attached(id)).await? {
            return self.local_topology(id).await;
        }
        Ok(self.survey_cluster(network, SurveyDepth::Members).await?.topology)
    }

    pub(crate) async fn survey_cluster(
        &self,
        network: &Definition,
        depth: SurveyDepth,
    ) -> Answer<ClusterSurvey> {
        let responses = self.call_all::<Survey>(Call::Survey(network.id, depth)).await?;
        let mut topology = self.local_topology(network.id).await?;
        let mut members: BTreeMap<_, _> =
            topology.members.into_iter().map(|it| (it.endpoint, it)).collect();
        let (mut warnings, mut bypasses, mut connections) = (Vec::new(), Vec::new(), Vec::new());
        for (node, survey) in responses.received {
            warnings.extend(survey.unavailable.map(|cause| {
                format!(
                    "node `{node}` cannot enforce policies, so its containers are unprotected: \
                     {cause}"
                )
            }));
            members.extend(survey.members.into_iter().map(|member| (member.endpoint, member)));
            bypasses.extend(survey.bypasses);
            connections.extend(survey.connections);
        }
        warnings.extend(describe_bypasses(&bypasses));
        topology.members = members.into_values().collect();
        Ok(ClusterSurvey { topology, warnings, connections, errors: responses.errors })
    }

    /// Waits until an edit is in force on all live nodes, and returns the nodes where it is not.
    pub(crate) async fn await_edit(
        &self,
        (network, name): (NetworkId, String),
        stamp: Stamp,
    ) -> Answer<Vec<MissingNode>> {
        Ok(self.call_all::<()>(Call::AwaitPolicy(network, name, stamp)).await?.missing())
    }

    /// Returns the sum of all nodes' flows.
    pub(crate) async fn cluster_flows(&self, query: FlowQuery) -> Answer<Flows> {
        if self.enforcer.networks().is_empty() {
            return Ok(Flows::default());
        }
        let responses = self.call_all::<Vec<Flow>>(Call::Flows(query)).await?;
        let (missing, mut sums) = (responses.missing(), BTreeMap::<_, (u64, u64)>::new());
        for flow in responses.received.into_iter().flat_map(|(_, flows)| flows) {
            let (count, last_ms) = sums.entry(flow.key).or_default();
            (*count, *last_ms) = (count.saturating_add(flow.count), flow.last_ms.max(*last_ms));
        }
        let items = sums.into_iter().map(|(key, (count, last_ms))| Flow { key, count, last_ms });
        Ok(Flows { items: items.collect(), missing })
    }
}
