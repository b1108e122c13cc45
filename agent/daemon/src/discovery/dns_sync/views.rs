//! Builds each sandbox's DNS view: the networks in which its names are resolved, in search order.
//! The inputs are the sandbox's endpoints and the Docker Engine's data about the container.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use weft_agent_client::docker_names::is_swarm_network;
use weft_agent_client::network_options::has_resolver;
use weft_api::{Definition, NetworkId, Stamp};
use weft_names::{Inspection, Sandbox, Update, Upstream, View, ViewNetwork};
use weft_node::Node;
use weft_node::endpoints::{Endpoint, PlacedBy};

use crate::engine_api::{ContainerNetwork, Containers};

/// The directory of `ip netns` namespaces.
const NAMED_NAMESPACES: &str = "/run/netns";

/// One endpoint in its sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Joined {
    path: String,
    id: String,
    behind: Upstream,
    network: ViewNetwork,
    is_internal: bool,
    is_swarms: bool,
    is_built_in: bool,
    stamp: Stamp,
    engine_endpoint: Option<String>,
    netns: Option<String>,
}

impl Joined {
    pub(super) fn of(node: &Node, endpoint: &Endpoint) -> Option<Self> {
        let sandbox = endpoint.sandbox.as_ref()?;
        let engine = endpoint.engine.as_ref();
        let (behind, id) = match sandbox.placed_by {
            // The engine resolves all names of a Swarm network, so Weft sets up only the load
            // balancing of services.
            PlacedBy::Engine if engine.is_some_and(|of| is_swarm_network(&of.engine_network)) => {
                (Upstream::Swarm, String::new())
            }
            PlacedBy::Engine => (Upstream::Engine, String::new()),
            PlacedBy::Driver => (Upstream::Host, sandbox.id.clone()),
        };
        // Use the `ip netns` name only if the endpoint is not a CNI attachment. A CNI runtime gives
        // its containers their own `resolv.conf`.
        let netns = Path::new(&sandbox.key).strip_prefix(NAMED_NAMESPACES).ok();
        let netns = netns.filter(|_| endpoint.container.is_none()).and_then(Path::to_str);
        let mut network = ViewNetwork::weft(endpoint.network, endpoint.network_name.clone());
        let definition = node.db().definition(endpoint.network);
        if let Some(definition) = definition {
            if behind == Upstream::Host && !has_resolver(definition) {
                return None;
            }
            network.is_encrypted = definition.is_encrypted();
            network.subnets = definition.subnets.iter().map(|subnet| subnet.pool).collect();
        }
        // Networks attached by hand are searched in the order of attachment. The engine's networks
        // keep rank 0, so they are searched first.
        if behind == Upstream::Host {
            network.rank = sandbox.since_s.unwrap_or(1);
        }
        Some(Self {
            path: sandbox.key.clone(),
            id,
            behind,
            network,
            is_internal: definition.is_none_or(|definition| definition.internal),
            is_swarms: behind == Upstream::Swarm,
            is_built_in: definition.is_some_and(|one| Definition::is_built_in(&one.driver)),
            stamp: endpoint.stamp,
            engine_endpoint: endpoint.engine.as_ref().map(|engine| engine.engine_endpoint.clone()),
            netns: netns.map(ToOwned::to_owned),
        })
    }

    /// The endpoint's network, unless a third-party driver provides it.
    pub(super) fn built_in_network(&self) -> Option<NetworkId> {
        self.network.id.filter(|_| self.is_built_in)
    }

    /// Returns the sort key for the DNS search order, which is the order of attachment. For an
    /// engine's container that has not been inspected yet, it estimates the engine's order.
    fn order(&self) -> impl Ord + use<> {
        let by_engine = self.behind != Upstream::Host;
        let guess = by_engine.then(|| (self.is_internal, self.network.names.clone()));
        (self.network.rank, guess, self.stamp)
    }
}

/// The sandboxes as last sent to the resolver, by the path of the namespace.
#[derive(Debug, Default)]
pub(super) struct Views(BTreeMap<String, Built>);

#[derive(Debug)]
struct Built {
    endpoints: Vec<Joined>,
    sandbox: Sandbox,
    view: View,
}

impl Views {
    /// Groups endpoints into sandboxes. Returns the updates for new and changed sandboxes, and the
    /// paths of the removed sandboxes.
    pub(super) fn update(
        &mut self,
        mut joined: Vec<Joined>,
        containers: &Containers,
    ) -> (Vec<Update>, Vec<String>) {
        // If a container is in a Swarm network and also in a non-Swarm Weft network, Weft's
        // resolver must serve the container, to resolve the non-Swarm network's names.
        let local = joined.iter().filter(|one| one.behind == Upstream::Engine);
        let local: BTreeSet<String> = local.map(|one| one.path.clone()).collect();
        for one in &mut joined {
            if one.behind == Upstream::Swarm && local.contains(&one.path) {
                one.behind = Upstream::Engine;
            }
        }
        joined.sort_by(|a, b| a.path.cmp(&b.path).then_with(|| a.order().cmp(&b.order())));
        let mut updates = Vec::new();
        for endpoints in joined.chunk_by(|one, other| one.path == other.path) {
            let path = &endpoints[0].path;
            let before = self.0.get(path);
            // The view of an engine's container also depends on `containers`.
            if !local.contains(path) && before.is_some_and(|built| built.endpoints == endpoints) {
                continue;
            }
            let view = view(endpoints, containers);
            let sandbox = sandbox(endpoints, &view);
            if before.is_none_or(|built| built.sandbox != sandbox || built.view != view) {
                updates.push(Update::View(sandbox.clone(), view.clone()));
            }
            self.0.insert(path.clone(), Built { endpoints: endpoints.to_vec(), sandbox, view });
        }
        let is_gone = |path: &&String| joined.binary_search_by(|one| one.path.cmp(path)).is_err();
        let removed: Vec<String> = self.0.keys().filter(is_gone).cloned().collect();
        for path in &removed {
            self.0.remove(path);
        }
        (updates, removed)
    }

    /// Returns the sets of the engine's own names that some sandbox searches.
    pub(super) fn engine_sets(&self) -> BTreeSet<&String> {
        self.0.values().flat_map(|built| &built.sandbox.others).collect()
    }
}

fn sandbox(endpoints: &[Joined], view: &View) -> Sandbox {
    let first = &endpoints[0];
    let of_engine = view.networks.iter().filter(|network| network.id.is_none());
    // Add the Swarm networks. The DNS view leaves their names to the engine, but the resolver
    // process still needs these networks for its load balancing rules.
    let is_left = |one: &&Joined| view.networks.iter().all(|other| other.id != one.network.id);
    let of_swarm = endpoints.iter().filter(|one| one.is_swarms).filter(is_left);
    let networks = view.networks.iter().chain(of_swarm.map(|one| &one.network));
    Sandbox {
        path: first.path.clone(),
        id: first.id.clone(),
        engine_told: view.inspection == Inspection::Done,
        behind: first.behind,
        networks: networks.flat_map(ViewNetwork::by_name).collect(),
        others: of_engine.map(|network| network.engine_set.clone()).collect(),
        netns: first.netns.clone(),
    }
}

fn view(endpoints: &[Joined], containers: &Containers) -> View {
    let mut view = View::new(endpoints.iter().map(|one| one.network.clone()).collect());
    let (by_engine, by_hand): (Vec<&Joined>, Vec<&Joined>) =
        endpoints.iter().partition(|one| one.behind == Upstream::Engine);
    let reports = by_engine.iter().map(|one| containers.report(one.engine_endpoint.as_ref()?));
    let Some(reports) = reports.collect::<Option<Vec<&[ContainerNetwork]>>>() else {
        let is_unreadable = containers.is_unreadable;
        view.inspection = if is_unreadable { Inspection::Unavailable } else { Inspection::Pending };
        return view;
    };
    let ours = |place: &ContainerNetwork| {
        by_engine.iter().find(|one| one.engine_endpoint.as_ref() == Some(&place.endpoint))
    };
    let mut places: Vec<&ContainerNetwork> =
        reports.first().copied().unwrap_or_default().iter().collect();
    // A container with `--dns` servers does not count as internal, because the engine sends the
    // queries to those servers from inside the container.
    let is_closed = |place: &&ContainerNetwork| {
        !place.has_dns && ours(place).is_some_and(|one| one.is_internal)
    };
    view.is_internal = places.iter().all(is_closed) && by_hand.iter().all(|one| one.is_internal);
    places.retain(|place| place.has_names());
    places.sort_by_key(|place| place.search_order(ours(place).is_some()));
    let networks = places.into_iter().map(|place| {
        // Leave the names of a Swarm network to the engine, because only the engine resolves a
        // Swarm service to its virtual IP.
        let mut network = match ours(place).filter(|one| !one.is_swarms) {
            Some(joined) => joined.network.clone(),
            None => ViewNetwork::engine(place.network.clone()),
        };
        network.names.push(place.network_name.clone());
        network.names.dedup();
        network.links.clone_from(&place.links);
        network
    });
    view.networks = networks.chain(by_hand.iter().map(|one| one.network.clone())).collect();
    view
}
