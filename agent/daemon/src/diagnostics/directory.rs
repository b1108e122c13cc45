//! Lists the containers and services of all networks. A node has only the tables of the networks
//! that it is attached to, so it requests the others from a node that is attached.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use serde::{Deserialize, Serialize};
use weft_agent_client::names::LookupQuery;
use weft_agent_client::views::{
    ContainerFaults, ContainerView, Inventory, InventoryItem, Listing, ServiceView, UnknownNetwork,
};
use weft_agent_diagnostics::doctor::singles::owner_of;
use weft_agent_diagnostics::peer_messages::{Call, Survey, SurveyDepth};
use weft_agent_diagnostics::{health, name_rules};
use weft_api::control::{AgentError, ContainerQuery, ServiceQuery};
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_names::{Membership, Project};
use weft_networkdb::MemberState;
use weft_node::State;
use weft_node::access;
use weft_node::catalog::Catalog;
use weft_node::projects::COMPOSE_PROJECT;
use weft_policy::{Member, Publisher, Selector, Site, Topology, unmatched};

use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::containers::{containers, containers_named, is_called, with_own_view};
use crate::core::definitions::Definitions;
use crate::peer_calls::{PeerCalls, SLOW_CALL, Timeouts};
use crate::policies::Surveys;
use crate::policies::enforcer::{Enforcer, compiling};

const CONCURRENT_NETWORKS: usize = 4;
const CONCURRENT_NODES: usize = 16;

const TIMEOUTS: Timeouts = Timeouts::from_millis(1000, 10_000);
/// Maximum number of attached nodes that are asked for one network's containers.
const SOURCES_MAX: usize = 4;
/// How long to wait for a response before the next attached node is asked too.
const NEXT_SOURCE_DELAY: Duration = Duration::from_millis(250);
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// The containers and services of some networks, sorted by network and name.
#[derive(Debug, Clone, Default)]
pub(super) struct Directory {
    pub(super) containers: Vec<ContainerView>,
    pub(super) services: Vec<ServiceView>,
    pub(super) unknown: Vec<UnknownNetwork>,
    /// For the networks' modes and the projects' names, which all nodes know.
    pub(super) catalog: Catalog,
}

/// The containers of a network that this node is not attached to, or why they are unknown.
type Fetched = (NetworkId, Result<Vec<ListedContainer>, Failures>);

/// A container in a peer's response, with the fields that a client does not get in this form.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListedContainer {
    #[serde(flatten)]
    container: ContainerView,
    faults: ContainerFaults,
    membership: Membership,
}

/// The name of each node that did not list a network's containers, and a sentence with the reason.
type Failures = Vec<(String, String)>;

impl Directory {
    /// Lists the containers and services of the networks that this node is attached to, from its
    /// own tables.
    pub(super) fn local(state: &State) -> Self {
        Self::of(state, &state.own_attachments(), Vec::new(), None)
    }

    /// Like [`Self::local`], with the services of the networks that have no containers on any node.
    pub(super) fn known(state: &State) -> Self {
        let all = state.definitions().map(|network| network.id);
        let known = all.filter(|id| state.is_attached(*id) || state.attached(*id).is_empty());
        Self::of(state, &Vec::from_iter(known), Vec::new(), None)
    }

    /// See [`name_rules::restrict`].
    pub(super) fn restrict(&mut self, name: &str, client: Option<&Project>) -> Option<String> {
        name_rules::restrict(
            &self.catalog,
            (&mut self.containers, &mut self.services),
            name,
            client,
        )
    }

    /// Like [`Self::restrict`], for the client that has these endpoints.
    pub(super) fn restrict_for(&mut self, name: &str, client: &[ContainerView]) -> Option<String> {
        self.restrict(name, self.project_of(client).cloned().as_ref())
    }

    /// Returns the project of the container that has these endpoints.
    pub(super) fn project_of(&self, client: &[ContainerView]) -> Option<&Project> {
        let is_client = |it: &&ContainerView| client.iter().any(|own| own.endpoint == it.endpoint);
        self.containers.iter().find(is_client)?.membership.project.as_ref()
    }

    fn of(
        state: &State,
        attached: &[NetworkId],
        fetched: Vec<Fetched>,
        only: Option<&str>,
    ) -> Self {
        let mut directory = Self { catalog: state.catalog().clone(), ..Self::default() };
        let local = attached.iter().map(|id| (*id, None));
        for (id, fetched) in local.chain(fetched.into_iter().map(|(id, all)| (id, Some(all)))) {
            let Some(network) = state.definition(id) else { continue };
            let known = state.catalog().network(id);
            let own: Vec<_> = match only {
                Some(name) => known.find_services(name).into_iter().cloned().collect(),
                None => known.services().to_vec(),
            };
            let only = only.map(|name| own.first().map_or(name, |it| &it.name.name));
            let containers: Option<Vec<_>> = match fetched {
                None => Some(containers_named(state, network, only)),
                Some(Ok(all)) => {
                    let view = |ListedContainer { container, faults, membership }| {
                        with_own_view(state, ContainerView { faults, membership, ..container })
                    };
                    Some(all.into_iter().map(view).collect())
                }
                Some(Err(failures)) => {
                    let (nodes, reasons): (Vec<_>, Vec<_>) = failures.into_iter().unzip();
                    let (network, reason) = (network.name.clone(), reasons.join("; "));
                    directory.unknown.push(UnknownNetwork { network, reason, nodes });
                    None
                }
            };
            let mut services = health::services::of_network(network, &own, containers.as_deref());
            for view in &mut services {
                let single = known.single(view.short_name(), view.project.as_ref());
                view.single = single.map(|single| owner_of(state, single));
            }
            directory.services.append(&mut services);
            directory.containers.extend(containers.unwrap_or_default());
        }
        directory.containers.sort_by_cached_key(|one| {
            (one.network.clone(), one.name.clone(), one.host.clone(), one.endpoint)
        });
        directory.services.sort_by_cached_key(|one| (one.network.clone(), one.name.clone()));
        directory.unknown.shared_sort_by(|one, other| one.network.cmp(&other.network));
        directory
    }
}

/// Lists the containers and services of the whole cluster.
#[derive(Debug)]
pub(crate) struct Listings {
    pub(crate) core: CoreHandle,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) surveys: Arc<Surveys>,
}

impl Listings {
    pub(crate) async fn containers(&self, query: ContainerQuery) -> Answer<Listing<ContainerView>> {
        let directory = self.directory(query.network, None).await?;
        let mut items = directory.containers;
        if let Some(name) = query.name {
            let name = name.trim_end_matches('.').to_ascii_lowercase();
            items.retain(|one| is_called(one, &name));
        }
        Ok(Listing { items, unknown: directory.unknown })
    }

    /// Lists the containers that a name leads to for a client in a project, or outside all.
    pub(crate) async fn lookup(
        &self,
        name: String,
        query: LookupQuery,
    ) -> Answer<Listing<ContainerView>> {
        let mut directory = self.directory(None, None).await?;
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        directory.restrict(&name, query.project.as_ref());
        directory.containers.retain(|one| one.rule.is_some());
        Ok(Listing { items: directory.containers, unknown: directory.unknown })
    }

    /// With a name, it reads only that service's containers in the attached networks.
    pub(crate) async fn services(
        &self,
        query: ServiceQuery,
        name: Option<String>,
    ) -> Answer<Listing<ServiceView>> {
        let name = name.map(|name| name.to_ascii_lowercase());
        let directory = self.directory(query.network, name.clone()).await?;
        let mut items = directory.services;
        items.retain(|it| name.as_ref().is_none_or(|name| has_name(it, name)));
        let items = self.core.read(move |state| with_ports(state, items)).await?;
        Ok(Listing { items, unknown: directory.unknown })
    }

    /// Lists one network, or all. `service` may omit what does not belong to that service.
    pub(super) async fn directory(
        &self,
        network: Option<String>,
        service: Option<String>,
    ) -> Answer<Directory> {
        let only = match network {
            Some(network) => Some(self.definitions.resolve(&NetworkRef::new(network)).await?.id),
            None => None,
        };
        let networks = self.core.read(move |state| {
            let all = state.definitions().map(|network| network.id);
            let all = all.filter(|id| only.is_none_or(|only| only == *id));
            let (attached, others): (Vec<_>, Vec<_>) = all.partition(|id| state.is_attached(*id));
            (attached, others.into_iter().map(|id| (id, sources(state, id))).collect::<Vec<_>>())
        });
        let (attached, others) = networks.await?;
        let fetches = stream::iter(others).map(|(id, sources)| self.fetch(id, sources));
        let fetched = fetches.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;
        self.core
            .read(move |state| Directory::of(state, &attached, fetched, service.as_deref()))
            .await
    }

    async fn fetch(&self, network: NetworkId, sources: Vec<(NodeId, String, bool)>) -> Fetched {
        let mut reasons = Vec::new();
        let mut requests = FuturesUnordered::new();
        for ((id, name, is_live), position) in sources.into_iter().zip(0..) {
            if !is_live {
                reasons.push((name.clone(), format!("`{name}` is unreachable")));
                continue;
            }
            requests.push(async move {
                tokio::time::sleep(NEXT_SOURCE_DELAY * position).await;
                let response = self.peers.call(id, TIMEOUTS, Call::Containers(network)).await;
                response.map_err(|error| (name.clone(), format!("`{name}`: {}", error.message)))
            });
        }
        while let Some(response) = requests.next().await {
            match response {
                Ok(containers) => return (network, Ok(containers)),
                Err(reason) => reasons.push(reason),
            }
        }
        // A network without any attached node has no containers.
        (network, if reasons.is_empty() { Ok(Vec::new()) } else { Err(reasons) })
    }

    /// Lists a network's containers for a peer.
    pub(crate) async fn attached_containers(&self, id: NetworkId) -> Answer<Vec<ListedContainer>> {
        let listed = self.core.read(move |state| {
            let now = std::time::Instant::now();
            let is_complete =
                state.is_ready() && state.is_attached(id) && !state.is_fetching(id, now);
            let all = containers(state, state.definition(id).filter(|_| is_complete)?).into_iter();
            Some(
                all.map(|mut it| ListedContainer {
                    membership: std::mem::take(&mut it.membership),
                    faults: it.faults.clone(),
                    container: it,
                })
                .collect(),
            )
        });
        listed
            .await?
            .ok_or_else(|| AgentError::unavailable("the node has not synced this network's state"))
    }

    pub(crate) async fn inventory(&self) -> Answer<Inventory> {
        let networks = self.core.read(|state| Vec::from_iter(state.definitions().map(|it| it.id)));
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
        let read = self.core.read(move |state| {
            let mut live = state.attached(network);
            live.retain(|id| state.member(*id).is_some_and(|it| it.state.is_live()));
            let nodes = Vec::from_iter(live.into_iter().map(|id| (id, state.member_name(id))));
            (state.network_name(network), nodes)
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
            let all = enforced.iter().flat_map(|it| it.policies()).flat_map(|it| it.selectors());
            let labels =
                all.filter(|it| matches!(it, Selector::Label { .. }) || it.prefix().is_some());
            let labels = labels.collect();
            Ok(Inventory { containers: items(&name, &site, &labels), missing })
        })
        .await
    }
}

/// Whether a lower-case name is a service's short or unique name.
pub(super) fn has_name(view: &ServiceView, name: &str) -> bool {
    let short = view.short_name();
    short.eq_ignore_ascii_case(name)
        || view.project.as_ref().is_some_and(|it| it.is_qualified_name(short, name))
}

/// Adds the published ports. Only the network's nodes know which of several projects requests them.
fn with_ports(state: &State, mut views: Vec<ServiceView>) -> Vec<ServiceView> {
    let (all, mut by_project) = (access::by_service(state), SortedMap::new());
    for view in &mut views {
        let network = view.network_id;
        let key = (network, view.short_name().to_ascii_lowercase());
        let has_namesake = state.catalog().network(network).services_named(&key.1).len() > 1;
        view.published = if has_namesake && all.contains_key(&key) {
            let own =
                by_project.entry(network).or_insert_with(|| access::by_project(state, network));
            own.get(&(view.project.clone(), key.1)).cloned()
        } else {
            all.get(&key).cloned()
        };
    }
    views
}

/// Returns some of the nodes that are attached to a network, live ones first.
fn sources(state: &State, network: NetworkId) -> Vec<(NodeId, String, bool)> {
    let members = state.attached(network).into_iter().filter_map(|id| state.member(id));
    let mut members: Vec<_> = members.filter(|member| !member.state.is_gone()).collect();
    members.shared_sort_by_key(|one| {
        (one.state == MemberState::Failed, one.state != MemberState::Alive)
    });
    let source =
        |one: &weft_networkdb::Member| (one.id, one.name.clone(), one.state != MemberState::Failed);
    members.into_iter().take(SOURCES_MAX).map(source).collect()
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
    member.identity.as_ref().is_some_and(|it| it.labels.has_trusted(COMPOSE_PROJECT, project))
}
