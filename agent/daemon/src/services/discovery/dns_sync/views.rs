//! Builds each sandbox's DNS view: the networks in which its names are resolved, in search order.
//! The inputs are the sandbox's endpoints and the Docker Engine's data about the container.

use std::collections::BTreeSet;
use std::path::Path;

use weft_agent_client::docker_names::is_swarm_network;
use weft_agent_client::network_options::has_resolver;
use weft_agent_client::runtimes::PODMAN_PREFIX;
use weft_agent_docker::engine::{ContainerNetwork, Containers};
use weft_api::{Definition, EndpointId, NetworkId, Stamp};
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_names::{Inspection, Sandbox, Update, Upstream, View, ViewNetwork};
use weft_node::State;
use weft_node::endpoints::{Endpoint, PlacedBy};

use crate::services::discovery::health_checks::Change;

/// The directory of `ip netns` namespaces.
const NAMED_NAMESPACES: &str = "/run/netns";
/// The network of the Swarm's routing mesh, which has no DNS names.
const INGRESS: &str = "ingress";

/// One endpoint in its sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Joined {
    path: String,
    id: String,
    behind: Upstream,
    network: ViewNetwork,
    is_internal: bool,
    is_built_in: bool,
    stamp: Stamp,
    engine_endpoint: Option<String>,
    netns: Option<String>,
    podman_id: Option<String>,
}

impl Joined {
    pub(super) fn of(state: &State, endpoint: &Endpoint) -> Option<Self> {
        let sandbox = endpoint.sandbox.as_ref()?;
        let (behind, id) = match sandbox.placed_by {
            PlacedBy::Engine => (Upstream::Engine, String::new()),
            PlacedBy::Driver => (Upstream::Host, sandbox.id.clone()),
        };
        // Use the `ip netns` name only if the endpoint is not a CNI attachment. A CNI runtime gives
        // its containers their own `resolv.conf`.
        let netns = Path::new(&sandbox.key).strip_prefix(NAMED_NAMESPACES).ok();
        let netns = netns.filter(|_| endpoint.container.is_none()).and_then(Path::to_str);
        let mut network = ViewNetwork::weft(endpoint.network, endpoint.network_name.clone());
        network.endpoint = Some(endpoint.id);
        let definition = state.definition(endpoint.network);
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
        let podman =
            endpoint.container.as_ref().filter(|it| it.configuration.starts_with(PODMAN_PREFIX));
        Some(Self {
            path: sandbox.key.clone(),
            id,
            behind,
            network,
            is_internal: definition.is_none_or(|definition| definition.internal),
            is_built_in: definition.is_some_and(|one| Definition::is_built_in(&one.driver)),
            stamp: endpoint.stamp,
            engine_endpoint: endpoint.engine.as_ref().map(|engine| engine.engine_endpoint.clone()),
            netns: netns.map(ToOwned::to_owned),
            podman_id: podman.map(|container| container.key.container_id.clone()),
        })
    }

    /// The endpoint's network, unless a third-party driver provides it.
    fn built_in_network(&self) -> Option<NetworkId> {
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

/// The sandboxes as last sent to the resolver.
#[derive(Debug, Default)]
pub(super) struct Views {
    /// The path of each endpoint's sandbox.
    paths: SortedMap<EndpointId, String>,
    by_path: SortedMap<String, Entry>,
    /// The paths of the sandboxes whose view also depends on the engine's data.
    of_engine: BTreeSet<String>,
    /// The number of endpoints in each network of the built-in driver.
    built_in: SortedMap<NetworkId, usize>,
}

#[derive(Debug, Default)]
struct Entry {
    endpoints: SortedMap<EndpointId, Joined>,
    sent: Option<(Sandbox, View)>,
}

impl Views {
    /// Applies changes of endpoints. Returns the updates for new and changed sandboxes, and the
    /// paths of the removed sandboxes.
    pub(super) fn update(
        &mut self,
        changes: Vec<Change<Joined>>,
        containers: &Containers,
    ) -> (Vec<Update>, Vec<String>) {
        let mut outdated = std::mem::take(&mut self.of_engine);
        for (id, joined) in changes {
            outdated.extend(self.remove(id));
            outdated.extend(joined.map(|joined| self.insert(id, joined)));
        }
        let (mut updates, mut removed) = (Vec::new(), Vec::new());
        for path in outdated {
            let Some(entry) = self.by_path.get_mut(&path).filter(|it| !it.endpoints.is_empty())
            else {
                self.by_path.remove(&path);
                removed.push(path);
                continue;
            };
            let mut endpoints: Vec<Joined> = entry.endpoints.values().cloned().collect();
            endpoints.shared_sort_by_key(Joined::order);
            let view = view(&endpoints, containers);
            let current = (sandbox(&endpoints, &view), view);
            if entry.sent.as_ref() != Some(&current) {
                updates.push(Update::View(current.0.clone(), current.1.clone()));
                entry.sent = Some(current);
            }
            if endpoints.iter().any(|one| one.behind == Upstream::Engine) {
                self.of_engine.insert(path);
            }
        }
        (updates, removed)
    }

    /// Adds an endpoint to its sandbox, and returns the sandbox's path.
    fn insert(&mut self, id: EndpointId, joined: Joined) -> String {
        if let Some(network) = joined.built_in_network() {
            *self.built_in.entry(network).or_default() += 1;
        }
        let path = joined.path.clone();
        self.paths.insert(id, path.clone());
        self.by_path.entry(path.clone()).or_default().endpoints.insert(id, joined);
        path
    }

    /// Removes an endpoint from its sandbox, and returns the sandbox's path.
    fn remove(&mut self, id: EndpointId) -> Option<String> {
        let path = self.paths.remove(&id)?;
        let joined = self.by_path.get_mut(&path)?.endpoints.remove(&id)?;
        if let Some(network) = joined.built_in_network() {
            self.built_in.entry(network).and_modify(|count| *count -= 1);
            self.built_in.retain(|_, count| *count > 0);
        }
        Some(path)
    }

    /// Returns the sandboxes' networks that the built-in driver provides.
    pub(super) fn built_in_networks(&self) -> BTreeSet<NetworkId> {
        self.built_in.keys().copied().collect()
    }

    /// Returns the sets of the engine's own names that some sandbox searches.
    pub(super) fn engine_sets(&self) -> SortedSet<&String> {
        let sent = self.of_engine.iter().filter_map(|path| self.by_path.get(path)?.sent.as_ref());
        sent.flat_map(|(sandbox, _)| &sandbox.others).collect()
    }
}

fn sandbox(endpoints: &[Joined], view: &View) -> Sandbox {
    let first = &endpoints[0];
    let of_engine = view.networks.iter().filter(|network| network.id.is_none());
    Sandbox {
        path: first.path.clone(),
        id: first.id.clone(),
        engine_told: view.inspection == Inspection::Done,
        behind: first.behind,
        networks: view.networks.iter().flat_map(ViewNetwork::by_name).collect(),
        others: of_engine.map(|network| network.engine_set.clone()).collect(),
        netns: first.netns.clone(),
    }
}

fn view(endpoints: &[Joined], containers: &Containers) -> View {
    let mut view = View::new(endpoints.iter().map(|one| one.network.clone()).collect());
    view.podman_id = endpoints.iter().find_map(|one| one.podman_id.clone());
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
    view.has_own_servers = places.iter().any(|place| place.has_dns);
    places.retain(|place| {
        place.has_names() && (place.network_name != INGRESS || ours(place).is_some())
    });
    places.shared_sort_by_key(|place| {
        // The engine searches Swarm networks first. Like Weft's, its overlays have no gateway.
        let is_local = !is_swarm_network(&place.network);
        (is_local, place.search_order(is_local && ours(place).is_some()))
    });
    let networks = places.into_iter().map(|place| {
        let mut network = match ours(place) {
            Some(joined) => joined.network.clone(),
            None => ViewNetwork::engine(place.network.clone()),
        };
        network.names.push(place.network_name.clone());
        if is_swarm_network(&place.network) {
            network.is_opaque = network.id.is_none();
            // Reverse lookups return the Swarm's name of the network.
            network.names.reverse();
        }
        network.names.dedup();
        network.links.clone_from(&place.links);
        network
    });
    view.networks = networks.chain(by_hand.iter().map(|one| one.network.clone())).collect();
    view
}

#[cfg(test)]
mod tests {
    use weft_agent_docker::engine::Container;
    use weft_api::NodeId;

    use super::*;

    /// Decodes a number into one of eight endpoint states: two sandboxes, two networks and two
    /// kinds of upstream server.
    fn joined(id: u8, state: u8) -> Joined {
        let network = NetworkId::from_bytes([state % 2; 16]);
        let behind = [Upstream::Host, Upstream::Engine][usize::from(state / 4)];
        Joined {
            path: format!("/netns/{}", state / 2 % 2),
            id: String::new(),
            behind,
            network: ViewNetwork::weft(network, format!("net{}", state % 2)),
            is_internal: false,
            is_built_in: true,
            stamp: Stamp { lamport: id.into(), node: NodeId::from_bytes([1; 16]) },
            engine_endpoint: None,
            netns: None,
            podman_id: None,
        }
    }

    /// Applies changes, and keeps in `resolver` the last update for each sandbox.
    fn apply(views: &mut Views, resolver: &mut SortedMap<String, Update>, changes: &[(u8, u8)]) {
        let changes = changes.iter().map(|&(id, state)| {
            (EndpointId::from_bytes([id; 16]), (state < 8).then(|| joined(id, state)))
        });
        let (updates, removed) = views.update(changes.collect(), &Containers::default());
        for update in updates {
            let Update::View(sandbox, _) = &update else { panic!("{update:?}") };
            assert_ne!(resolver.insert(sandbox.path.clone(), update.clone()), Some(update));
        }
        removed.iter().for_each(|path| assert!(resolver.remove(path).is_some(), "{path}"));
    }

    #[test]
    fn engine_report_updates_the_view_without_a_change_of_endpoints() {
        let inspections = |(updates, _): (Vec<Update>, _)| -> Vec<Inspection> {
            let views = updates.into_iter().map(|update| {
                let Update::View(_, view) = update else { panic!("{update:?}") };
                view.inspection
            });
            views.collect()
        };
        let (mut views, mut containers) = (Views::default(), Containers::default());
        let web = Joined { engine_endpoint: Some("e1".to_owned()), ..joined(1, 4) };
        let attached = vec![(EndpointId::from_bytes([1; 16]), Some(web))];
        assert_eq!(inspections(views.update(attached, &containers)), [Inspection::Pending]);
        assert_eq!(inspections(views.update(Vec::new(), &containers)), []);
        let network = ContainerNetwork { endpoint: "e1".to_owned(), ..Default::default() };
        containers.put("web", Some(Container { places: vec![network], ..Container::default() }));
        assert_eq!(inspections(views.update(Vec::new(), &containers)), [Inspection::Done]);
    }

    #[test]
    fn incremental_updates_give_the_same_views_as_a_rebuild() {
        // State 8 stands for an endpoint without a sandbox.
        for code in 0..9_u32.pow(4) {
            let [a, b, next_a, next_b] = [1, 9, 81, 729].map(|unit| (code / unit % 9) as u8);
            let (mut views, mut resolver) = (Views::default(), SortedMap::new());
            apply(&mut views, &mut resolver, &[(1, a), (2, b)]);
            apply(&mut views, &mut resolver, &[(1, next_a)]);
            apply(&mut views, &mut resolver, &[(2, next_b)]);
            let (mut rebuilt, mut expected) = (Views::default(), SortedMap::new());
            apply(&mut rebuilt, &mut expected, &[(1, next_a), (2, next_b)]);
            assert_eq!(resolver, expected, "{a} {b}, then {next_a} {next_b}");
            assert_eq!(views.built_in_networks(), rebuilt.built_in_networks());
        }
    }
}
