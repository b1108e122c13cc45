//! Collects from all nodes what policy requests need: containers, flows, and whether a policy is in
//! force.

mod containers;
mod local;

use std::borrow::Cow;
use std::sync::Arc;

use weft_agent_client::policy::{Flow, FlowQuery, Flows, MissingNode};
use weft_agent_diagnostics::doctor::policy::Unmatched;
use weft_agent_diagnostics::peer_messages::{Call, Connections, Survey, SurveyDepth};
use weft_api::control::ControlError;
use weft_api::{Definition, NetworkId, Stamp};
use weft_collections::SortedMap;
use weft_node::access::exposures;
use weft_node::policies::TopologySource;
use weft_node::policies::perimeter::{HostAddresses, PerimeterSource};
use weft_policy::{Port, Prediction, Predictor, Selector, Site, Topology, Verdict, Via};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::peer_calls::{PeerCalls, Responses, combine};
use crate::policies::enforcer::{Enforcer, compiling};

/// The maximum number of predictions per verdict.
const PREDICTIONS_MAX: usize = 100;

fn missing<T>(responses: &Responses<T>) -> Vec<MissingNode> {
    let errors = responses.errors.iter().map(|(node, error)| (node, error.error.as_str()));
    let all = errors.chain(responses.failed_nodes.iter().map(|node| (node, "it is unreachable")));
    all.map(|(node, why)| MissingNode { node: node.clone(), reason: why.to_owned() }).collect()
}

/// What all nodes report about one network.
#[derive(Debug, Default)]
pub(crate) struct ClusterSurvey {
    pub(crate) site: Site,
    /// Whether new containers get an interface on `docker_gwbridge`, if any engine has the network.
    pub(crate) uses_bridge: Option<bool>,
    /// The nodes that cannot enforce policies.
    pub(crate) warnings: Vec<String>,
    pub(crate) connections: Vec<(Via, Connections)>,
    errors: Vec<(String, ControlError)>,
}

impl ClusterSurvey {
    /// Fails if a live node did not confirm that its release supports policies.
    pub(crate) fn check_complete(&self) -> Answer<()> {
        combine(&self.errors).map_err(|mut error| {
            error.error.insert_str(0, "not every node can enforce the policy: ");
            error
        })
    }
}

/// Inspects the containers and flows of this host, and collects those of other nodes.
#[derive(Debug)]
pub(crate) struct Surveys {
    pub(crate) core: CoreHandle,
    pub(crate) overlay: OverlayDriver,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) peers: Arc<PeerCalls>,
}

impl Surveys {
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

    pub(crate) async fn survey_cluster(
        &self,
        network: &Definition,
        depth: SurveyDepth,
    ) -> Answer<ClusterSurvey> {
        let responses = self.peers.call_all::<Survey>(Call::Survey(network.id, depth)).await?;
        let survey = self.assemble(network.id, responses.received).await?;
        Ok(ClusterSurvey { errors: responses.errors, ..survey })
    }

    /// Combines the replicated records with the more recent surveys of some nodes.
    pub(crate) async fn assemble(
        &self,
        network: NetworkId,
        surveys: Vec<(String, Survey)>,
    ) -> Answer<ClusterSurvey> {
        let read = self.core.with_node(move |node, _| {
            let mut site = Site::default();
            for member in node.db().members() {
                let name = node.member_name(member.id);
                let doubt =
                    format!("node `{name}` did not report its containers' other interfaces");
                site.doubts.insert(member.id, doubt);
            }
            let own = exposures(node).into_iter().filter(|((id, _), _)| *id == network);
            site.exposed.extend(own.filter_map(|((_, id), exposure)| {
                exposure.local_address.or(Some(node.db().member(id)?.addr.ip()))
            }));
            let topology = node.db().definition(network).map(|it| TopologySource::of(node, it));
            (site, topology, PerimeterSource::of(node, network, &HostAddresses::default()))
        });
        let (mut site, topology, mut perimeter) = read.await?;
        site.topology = topology.map(|source| source.build()).unwrap_or_default();
        let mut members: SortedMap<_, _> =
            site.topology.members.drain(..).map(|it| (it.endpoint, it)).collect();
        let mut all = ClusterSurvey::default();
        for (name, survey) in surveys {
            let unprotected = survey.unavailable.map(|cause| {
                format!(
                    "node `{name}` cannot enforce policies, so its containers are unprotected: \
                     {cause}"
                )
            });
            all.warnings.extend(unprotected.clone());
            members.extend(survey.members.into_iter().map(|member| (member.endpoint, member)));
            all.connections.extend(survey.connections.into_iter().map(|it| (Via::Network, it)));
            let Some(paths) = survey.paths else { continue };
            let fault = paths.fault.map(|it| format!("the filter of `{name}` is outdated: {it}"));
            site.doubts.remove(&paths.node);
            site.doubts.extend(unprotected.or(fault).map(|doubt| (paths.node, doubt)));
            site.interfaces.extend(paths.interfaces);
            site.host_local.extend(&paths.addresses.local);
            for (ip, backend) in paths.backends {
                site.virtual_ips.entry(ip).or_default().insert(backend);
            }
            perimeter.addresses.insert(paths.node, paths.addresses);
            perimeter.ports.insert(paths.node, paths.ports);
            all.connections.extend(paths.connections);
            all.uses_bridge = all.uses_bridge.max(paths.uses_bridge);
        }
        site.topology.members = members.into_values().collect();
        site.perimeter = perimeter.build(&mut site.topology);
        Ok(ClusterSurvey { site, ..all })
    }

    /// Evaluates a network's policies for the connections between two selectors, denied ones first.
    pub(crate) async fn predict(
        &self,
        network: &Definition,
        (from, to): (Selector, Selector),
        port: Port,
    ) -> Answer<Vec<Prediction>> {
        self.enforcer.update().await;
        let current = self.enforcer.networks().remove(&network.id);
        let site = self.survey_cluster(network, SurveyDepth::Members).await?.site;
        compiling(move || {
            let policies = current.iter().flat_map(|it| it.scoped()).collect();
            let predictor = Predictor::new(policies, Cow::Borrowed(&site), [&from, &to].into())?;
            let verdicts = [Verdict::Denied, Verdict::WouldDeny, Verdict::Allowed].into_iter();
            let rows = |it| predictor.with_verdict((&from, &to), port, it).take(PREDICTIONS_MAX);
            let mut rows = Vec::from_iter(verdicts.flat_map(rows));
            for unmatched in Unmatched::among([&from, &to], &site.topology) {
                rows.iter_mut().for_each(|row| row.add_doubt(&unmatched.text));
            }
            Ok(rows)
        })
        .await
    }

    /// Waits until an edit is in force on all live nodes, and returns the nodes where it is not.
    pub(crate) async fn await_edit(
        &self,
        (network, name): (NetworkId, String),
        stamp: Stamp,
    ) -> Answer<Vec<MissingNode>> {
        Ok(missing(&self.peers.call_all::<()>(Call::AwaitPolicy(network, name, stamp)).await?))
    }

    /// Returns the sum of all nodes' flows.
    pub(crate) async fn cluster_flows(&self, query: FlowQuery) -> Answer<Flows> {
        if self.enforcer.networks().is_empty() {
            return Ok(Flows::default());
        }
        let responses = self.peers.call_all::<Vec<Flow>>(Call::Flows(query)).await?;
        let (missing, mut sums) = (missing(&responses), SortedMap::<_, (u64, u64)>::new());
        for flow in responses.received.into_iter().flat_map(|(_, flows)| flows) {
            let (count, last_ms) = sums.entry(flow.key).or_default();
            (*count, *last_ms) = (count.saturating_add(flow.count), flow.last_ms.max(*last_ms));
        }
        let items = sums.into_iter().map(|(key, (count, last_ms))| Flow { key, count, last_ms });
        Ok(Flows { items: items.collect(), missing })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer_calls::RequestError;

    #[test]
    fn an_upgrade_is_suggested_only_for_a_silent_node() {
        let hint = |error: RequestError| {
            let errors = vec![("h2".to_owned(), error.into())];
            let survey = ClusterSurvey { errors, ..ClusterSurvey::default() };
            survey.check_complete().expect_err("a node is missing").hint.expect("a hint")
        };
        assert!(hint(RequestError::Silent).contains("upgrade"));
        assert!(!hint(RequestError::Failed("timed out".to_owned())).contains("upgrade"));
    }
}
