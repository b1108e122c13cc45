//! Collects from all nodes what policy requests need: containers, flows, and whether a policy is in
//! force. Also inspects this host's containers for those requests and for `weft doctor`.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use weft_agent_client::policy::{Flow, FlowQuery, Flows, MissingNode};
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::policy::{self, Loss, NetworkObservation, Unmatched};
use weft_agent_diagnostics::peer_messages::{
    Call, Connections, Survey, SurveyDepth, SurveyedPaths,
};
use weft_agent_diagnostics::probe::sockets::tcp_connections;
use weft_api::control::AgentError;
use weft_api::{Definition, Mac, NetworkId, Stamp};
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::filters::engine_interfaces;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::{Namespace, visit};
use weft_datapath::kernel::{address, link, route};
use weft_node::State;
use weft_node::access::exposures;
use weft_node::endpoints::{EgressProvider, Endpoint};
use weft_node::policies::perimeter::{HostAddresses, PerimeterSource};
use weft_node::policies::{self, TopologySource};
use weft_node::swarm::swarm_network_id;
use weft_policy::{
    Gaps, Interface, Port, Prediction, Predictor, Protocol, Selector, Site, Topology, Verdict, Via,
    Zone, closed_ports,
};

use super::enforcer::{Enforcer, compiling};
use super::observation::observe;
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::peer_calls::{PeerCalls, combine};

/// Docker creates a container's namespace within this many seconds after it joins a network.
const STARTUP_S: u64 = 60;

/// The maximum number of predictions per verdict.
const PREDICTIONS_MAX: usize = 100;

/// What all nodes report about one network.
#[derive(Debug, Default)]
pub(crate) struct ClusterSurvey {
    pub(crate) site: Site,
    /// Whether new containers get an interface on `docker_gwbridge`, if any engine has the network.
    pub(crate) uses_bridge: Option<bool>,
    /// The nodes that cannot enforce policies.
    pub(crate) warnings: Vec<String>,
    /// The names of those nodes.
    pub(crate) unfiltered: Vec<String>,
    /// The nodes that lost their recorded flows, each with the seconds since its reboot.
    pub(crate) lost_flows: Vec<(String, u64)>,
    /// The nodes that did not respond, including the failed ones.
    pub(crate) missing: Vec<MissingNode>,
    pub(crate) connections: Vec<(Via, Connections)>,
    errors: Vec<(String, AgentError)>,
}

impl ClusterSurvey {
    /// Whether the network's containers may have an interface on `docker_gwbridge`.
    pub(crate) fn may_use_bridge(&self, network: &Definition) -> bool {
        !network.internal && self.uses_bridge.unwrap_or(swarm_network_id(network).is_some())
    }

    /// Fails if a live node did not confirm that its release supports policies.
    pub(crate) fn check_complete(&self) -> Answer<()> {
        combine(&self.errors)
            .map_err(|error| error.with_context("not every node can enforce the policy"))
    }
}

/// A local container of a network.
struct Container {
    endpoint: Endpoint,
    namespace: Namespace,
    /// Its interfaces outside the network that have a global address, by name.
    interfaces: SortedMap<String, Interface>,
}

/// The containers of a network on this host.
#[derive(Default)]
struct Inspection {
    containers: Vec<Container>,
    /// Why some interfaces are unknown.
    error: Option<String>,
}

impl Container {
    /// `weft` and `engine` classify the interfaces of Weft's networks and of Docker's bridges.
    async fn read_interfaces(
        &mut self,
        weft: &SortedMap<Mac, Via>,
        engine: &SortedMap<(u64, u32), Via>,
    ) -> Result<(), NetlinkError> {
        // This file is far cheaper to read. It has two headings, `lo` and the network's interface.
        let count =
            || std::fs::read_to_string("/proc/thread-self/net/dev").map(|it| it.lines().count());
        if self.endpoint.engine.is_none() && visit(&self.namespace, count)?.is_ok_and(|it| it == 4)
        {
            return Ok(());
        }
        let connection = &mut Connection::open(&self.namespace).await?;
        let mut links = link::list(connection).await?;
        let weft = |link: &link::Link| weft.get(&link.mac?).copied();
        links.retain(|it| it.up && it.name != "lo" && weft(it) != Some(Via::Network));
        if links.is_empty() {
            return Ok(());
        }
        let addresses = address::list(connection).await?;
        // The kernel lists the routes to one destination in the order of their metrics.
        let (mut routes, mut seen) = (route::list(connection).await?, SortedSet::new());
        routes.retain(|it| {
            let is_link_local =
                matches!(it.route.to.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local());
            it.table == route::MAIN && !is_link_local && seen.insert(it.route.to)
        });
        for link in links {
            let on_bridge = engine.get(&(self.namespace.inode(), link.index)).copied();
            let own = addresses.iter().filter(|(index, _)| *index == link.index);
            let interface = Interface {
                via: on_bridge.or(weft(&link)).unwrap_or(Via::Unfiltered),
                addresses: own.map(|(_, address)| address.ip()).collect(),
                routes: routes
                    .iter()
                    .filter(|it| it.link == link.index)
                    .map(|it| it.route.to)
                    .collect(),
            };
            if !interface.addresses.is_empty() {
                self.interfaces.insert(link.name, interface);
            }
        }
        Ok(())
    }

    /// Lists the open TCP connections that a policy can filter. A connection between two containers
    /// is listed only by its server, which sees the real client and not a virtual IP.
    fn connections(&self, topology: &Topology) -> Vec<(Via, IpAddr, IpAddr, Port)> {
        let own = |ip: IpAddr| {
            if self.endpoint.has(ip) {
                return Some((Via::Network, ip));
            }
            let via = self.interfaces.values().find(|it| it.addresses.contains(&ip))?.via;
            let address = self.endpoint.addresses().next()?.ip();
            matches!(via, Via::Bridge | Via::Mesh).then_some((via, address))
        };
        let all = tcp_connections(&self.namespace).into_iter().filter_map(|(client, server)| {
            let port = Port { protocol: Protocol::TCP, number: server.port() };
            let (client, server) = (client.ip(), server.ip());
            match (own(client), own(server)) {
                (None, Some((via, server))) => Some((via, client, server, port)),
                (Some((via, client)), None)
                    if topology.zone_of(server.into()) != Zone::Container =>
                {
                    Some((via, client, server, port))
                }
                _ => None,
            }
        });
        all.collect()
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
        let topology = self.core.read(move |state| {
            let definition = state.definition(network)?;
            Some(TopologySource::of(state, definition))
        });
        Ok(topology.await?.map(|source| source.build()).unwrap_or_default())
    }

    pub(crate) async fn survey_cluster(
        &self,
        network: &Definition,
        depth: SurveyDepth,
    ) -> Answer<ClusterSurvey> {
        let responses = self.peers.call_all::<Survey>(Call::Survey(network.id, depth)).await?;
        let missing = responses.missing();
        let survey = self.assemble(network.id, responses.received).await?;
        Ok(ClusterSurvey { errors: responses.errors, missing, ..survey })
    }

    /// Combines the replicated records with the more recent surveys of some nodes.
    pub(crate) async fn assemble(
        &self,
        network: NetworkId,
        surveys: Vec<(String, Survey)>,
    ) -> Answer<ClusterSurvey> {
        let read = self.core.read(move |state| {
            let mut site = Site::default();
            for member in state.members() {
                let name = state.member_name(member.id);
                let doubt =
                    format!("node `{name}` did not report its containers' other interfaces");
                site.doubts.insert(member.id, doubt);
            }
            let own = exposures(state).into_iter().filter(|((id, _), _)| *id == network);
            site.exposed.extend(own.filter_map(|((_, id), exposure)| {
                exposure.local_address.or(Some(state.member(id)?.addr.ip()))
            }));
            let topology = state.definition(network).map(|it| TopologySource::of(state, it));
            (site, topology, PerimeterSource::of(state, network, &HostAddresses::default()))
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
            all.unfiltered.extend(unprotected.is_some().then(|| name.clone()));
            all.lost_flows.extend(survey.flows_lost_s.map(|age_s| (name.clone(), age_s)));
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
        let at = |ip: IpAddr| Selector::Cidr(ip.into());
        let is_published = |ip: &IpAddr| {
            site.perimeter.ports_at(*ip).any(|it| it.1.binding.target_of(port).is_some())
        };
        let client = self.node_address(&from, &site).await?;
        // A stopped service can have the node's name, and a node behind NAT has another address.
        let doubt = client.map(|ip| format!("`{from}` is taken to be the node at {ip}"));
        let from = client.map_or(from, at);
        let to = self.node_address(&to, &site).await?.filter(is_published).map_or(to, at);
        compiling(move || {
            let policies = current.iter().flat_map(|it| it.policies()).collect();
            let predictor = Predictor::new(policies, Cow::Borrowed(&site), [&from, &to].into())?;
            let verdicts = [Verdict::Denied, Verdict::WouldDeny, Verdict::Allowed].into_iter();
            let rows = |it| predictor.with_verdict((&from, &to), port, it).take(PREDICTIONS_MAX);
            let mut rows = Vec::from_iter(verdicts.flat_map(rows));
            let unmatched = Unmatched::among([&from, &to], &site.topology);
            for doubt in unmatched.into_iter().map(|it| it.text).chain(doubt) {
                rows.iter_mut().for_each(|row| row.add_doubt(&doubt));
            }
            Ok(rows)
        })
        .await
    }

    /// Returns a node's address if `selector` has that node's name, and matches no container.
    async fn node_address(&self, selector: &Selector, site: &Site) -> Answer<Option<IpAddr>> {
        let Selector::Service(name) = selector.clone() else { return Ok(None) };
        let address = self.core.read(move |state| {
            let named = state.members().filter(|it| it.name.eq_ignore_ascii_case(&name));
            let present = named.filter(|it| !it.state.is_gone());
            present.min_by_key(|it| !it.state.is_live()).map(|it| it.addr.ip())
        });
        Ok(address.await?.filter(|_| !Unmatched::among([selector], &site.topology).is_empty()))
    }

    /// Waits until an edit is in force on all live nodes, and returns the nodes where it is not.
    pub(crate) async fn await_edit(
        &self,
        (network, name): (NetworkId, String),
        stamp: Stamp,
    ) -> Answer<Vec<MissingNode>> {
        Ok(self.peers.call_all::<()>(Call::AwaitPolicy(network, name, stamp)).await?.missing())
    }

    /// Returns the sum of all nodes' flows.
    pub(crate) async fn cluster_flows(&self, query: FlowQuery) -> Answer<Flows> {
        if self.enforcer.networks().is_empty() {
            return Ok(Flows::default());
        }
        let responses = self.peers.call_all::<Vec<Flow>>(Call::Flows(query)).await?;
        let (missing, mut sums) = (responses.missing(), SortedMap::<_, (u64, u64)>::new());
        for flow in responses.received.into_iter().flat_map(|(_, flows)| flows) {
            let (count, last_ms) = sums.entry(flow.key).or_default();
            (*count, *last_ms) = (count.saturating_add(flow.count), flow.last_ms.max(*last_ms));
        }
        let items = sums.into_iter().map(|(key, (count, last_ms))| Flow { key, count, last_ms });
        Ok(Flows { items: items.collect(), missing })
    }

    /// Reports this node's containers in a network.
    pub(crate) async fn survey(&self, network: NetworkId, depth: SurveyDepth) -> Answer<Survey> {
        let mut topology = self.local_topology(network).await?;
        let read = self.core.read(move |state| {
            let catalog = state.catalog().network(network);
            let own = catalog.containers().filter(|(_, it)| it.node == state.id());
            let backends = own.flat_map(|(id, it)| it.virtual_ips().map(move |ip| (ip, id)));
            let holds = state.endpoints().holds().filter(|hold| hold.network == network);
            let uses_bridge = holds.map(|hold| hold.way_out == EgressProvider::Engine).max();
            (state.id(), Vec::from_iter(backends), uses_bridge)
        });
        let (node, backends, uses_bridge) = read.await?;
        topology.members.retain(|member| member.node == node);
        let mut survey = Survey { members: topology.members.clone(), ..Survey::default() };
        let status = match depth {
            SurveyDepth::Members => self.overlay.policy_status().await,
            SurveyDepth::Enforcement | SurveyDepth::Connections => {
                self.overlay.check_policies().await?
            }
        };
        survey.flows_lost_s = self.enforcer.flows_lost_s(network);
        survey.unavailable = status.unavailable;
        if survey.unavailable.is_some() {
            survey.members.iter_mut().for_each(|member| member.identity = None);
        }
        let addresses = self.enforcer.perimeter.read_addresses().await;
        // A policy is about to be applied, and the peers need these records to compile it.
        if depth == SurveyDepth::Enforcement {
            self.enforcer.perimeter.publish(network).await;
        }
        let inspection = self.inspect_containers(network).await?;
        let (mut counts, mut interfaces) = (SortedMap::<_, u64>::new(), Vec::new());
        for container in inspection.containers {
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
    pub(crate) async fn checks(&self) -> Answer<Vec<Finding>> {
        let (mut observations, mut status) = (Vec::new(), self.overlay.policy_status().await);
        for (id, network) in self.enforcer.networks() {
            if self.core.state().await?.is_deleted(id) {
                continue;
            }
            let survey = self.survey(id, SurveyDepth::Members).await?;
            let fault = survey.paths.as_ref().and_then(|paths| paths.fault.clone());
            if network.error.is_none() && network.policies().any(|it| it.covers_all()) {
                status.error = status.error.take().or(fault);
            }
            // A starting container may be the one that a selector is meant for.
            let is_running = !survey.members.is_empty()
                && network.topology.members.iter().all(|it| it.identity.is_some());
            let site = self.assemble(id, vec![(String::new(), survey)]).await?.site;
            let enforced = network.clone();
            let examined = compiling(move || {
                let selectors = enforced.policies().flat_map(|it| it.all_selectors());
                let unmatched = Unmatched::among(selectors.filter(|_| is_running), &site.topology);
                let policies = enforced.policies().collect();
                // The network's error reports tables that are too large.
                let gaps = Gaps::find(&policies, &site).unwrap_or_default();
                Ok((gaps, unmatched, closed_ports(&policies, &site)))
            });
            let (gaps, unmatched, closed_ports) = examined.await?;
            let observed = self.core.read(move |state| observe(state, &network));
            let observed = observed.await?;
            observations.push(NetworkObservation { gaps, unmatched, closed_ports, ..observed });
        }
        let conflicts = self.core.read(|state| {
            let all = policies::versions(state).into_iter();
            let all = all.flat_map(|(id, versions)| versions.into_iter().map(move |one| (id, one)));
            let conflicts = all.filter(|(_, (_, version))| !version.overruled.is_empty());
            let describe = |(id, (name, version)): (_, (String, policies::Version))| {
                let text = policies::describe_conflict(state, &version);
                policy::conflict(&state.network_name(id), &name, &text, version.digest.is_none())
            };
            conflicts.map(describe).collect::<Vec<_>>()
        });
        let mut checks = self.core.read(unbound_checks).await?;
        checks.extend(policy::checks(&status, &observations, conflicts.await?));
        Ok(checks)
    }

    async fn inspect_containers(&self, network: NetworkId) -> Answer<Inspection> {
        let protected = self.enforcer.networks();
        let found = self.core.read(move |state| {
            let mut macs = SortedMap::<&str, SortedMap<Mac, Via>>::new();
            for one in state.endpoints().all() {
                let via = match one.network {
                    own if own == network => Via::Network,
                    other if protected.contains_key(&other) => Via::OtherPolicy,
                    _ => continue,
                };
                if let Some((sandbox, mac)) = one.sandbox.as_ref().zip(one.mac) {
                    macs.entry(&sandbox.key).or_default().insert(mac, via);
                }
            }
            Vec::from_iter(state.endpoints().of(network).filter_map(|one| {
                let key = &one.sandbox.as_ref()?.key;
                let since_s = state.catalog().container(network, one.id).and_then(|it| it.since_s);
                Some((one.clone(), key.clone(), macs.get(key.as_str())?.clone(), since_s))
            }))
        });
        let (mut result, mut macs, mut hidden) = (Inspection::default(), Vec::new(), None);
        let started_s = (crate::runtime::journal::now_ms() / 1000).saturating_sub(STARTUP_S);
        for (endpoint, key, own_macs, since_s) in found.await? {
            match weft_agent_dns::open_namespace(&key) {
                Ok(Some(namespace)) => {
                    let interfaces = SortedMap::new();
                    result.containers.push(Container { endpoint, namespace, interfaces });
                    macs.push(own_macs);
                }
                Ok(None)
                    if endpoint.engine.is_none() || since_s.is_none_or(|it| it >= started_s) => {}
                Ok(None) => hidden = Some(format!("cannot open the network namespace `{key}`")),
                Err(error) => result.error = Some(error.to_string()),
            }
        }
        let of_engine = result.containers.iter().filter(|it| it.endpoint.engine.is_some());
        let of_engine = Vec::from_iter(of_engine.map(|it| &it.namespace));
        // If other namespaces are visible, that container has exited.
        result.error = result.error.take().or(hidden.filter(|_| of_engine.is_empty()));
        let engine = engine_interfaces(&of_engine).await.unwrap_or_else(|error| {
            result.error = Some(error.to_string());
            SortedMap::new()
        });
        for (container, macs) in result.containers.iter_mut().zip(&macs) {
            if let Err(error) = container.read_interfaces(macs, &engine).await {
                result.error = Some(error.to_string());
            }
        }
        Ok(result)
    }
}

/// Reports the policies that no later network will receive.
fn unbound_checks(state: &State) -> Vec<Finding> {
    let checks = policies::waiting::unbound(state).into_iter().filter_map(|one| {
        let cause = if policies::waiting::is_generated(state, &one.network) {
            Loss::UnnamedNetwork
        } else if one.is_lost {
            Loss::OlderNode
        } else {
            state.definition_by_name(&one.network).map(|_| Loss::ThirdPartyDriver)?
        };
        Some(policy::lost(&one.network, &one.name, cause))
    });
    checks.collect()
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
