//! The names of the engine's containers in each of its networks. The engine itself resolves names
//! in networks that are not Weft's.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use weft_collections::{SharedSort, SortedMap};
use weft_policy::Binding;

use super::Details;

/// Docker's default network, which has no DNS names.
const DEFAULT_BRIDGE: &str = "bridge";

/// A container's attachment to one of the engine's networks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ContainerNetwork {
    /// The engine's id of the network.
    pub(crate) network: String,
    /// The network's name in the engine.
    pub(crate) network_name: String,
    /// The engine's id of the endpoint.
    pub(crate) endpoint: String,
    /// The container's DNS names in this network.
    pub(crate) names: Vec<String>,
    /// The targets of `--link` by alias, both in lower case.
    pub(crate) links: BTreeMap<String, String>,
    /// `gw-priority`, from engine 28 on.
    pub(crate) priority: i64,
    pub(crate) is_internal: bool,
    pub(crate) is_dual_stack: bool,
    /// The container was started with `--dns`.
    pub(crate) has_dns: bool,
    /// The container's UDP ports that the engine publishes to other machines.
    pub(crate) udp_ports: BTreeSet<u16>,
    /// The container is paused, or its health check fails.
    pub(crate) is_unhealthy: bool,
    /// The container has a health check that has not succeeded yet.
    pub(crate) is_starting: bool,
    /// The Swarm service, if the container is a task.
    pub(crate) service: Option<String>,
    /// The Swarm's id of that service.
    pub(crate) service_id: String,
}

impl ContainerNetwork {
    /// Whether the engine resolves container names in this network.
    pub(crate) fn has_names(&self) -> bool {
        self.network_name != DEFAULT_BRIDGE
    }

    /// Returns this network's sort key in the order in which Docker searches a container's networks
    /// for a DNS name, lowest first.
    ///
    /// Docker prefers networks with more gateways. By default Weft reports no gateway to Docker, so
    /// Weft's networks sort after otherwise equal networks of other drivers. Among themselves,
    /// Weft's networks sort as bridge networks would.
    pub(crate) fn search_order(&self, is_weft: bool) -> impl Ord + use<> {
        let has_two_gateways = self.is_dual_stack && !self.is_internal;
        let name = self.network_name.clone();
        (Reverse(self.priority), self.is_internal, is_weft, !has_two_gateways, name)
    }
}

/// The engine's running containers.
#[derive(Debug, Default)]
pub(crate) struct Containers {
    places: SortedMap<String, Vec<ContainerNetwork>>,
    details: SortedMap<String, Details>,
    by_endpoint: BTreeMap<String, String>,
    /// The containers that ran before the agent connected are still being inspected.
    pub(crate) is_loading: bool,
    /// The last attempt to connect to the engine's API failed.
    pub(crate) is_unreadable: bool,
}

impl Containers {
    /// Stores a container's networks; an empty list removes it. Returns whether anything changed.
    pub(crate) fn put(&mut self, id: &str, places: Vec<ContainerNetwork>) -> bool {
        let before = self.places.remove(id).unwrap_or_default();
        let is_new = before != places;
        for place in before {
            self.by_endpoint.remove(&place.endpoint);
        }
        for place in &places {
            self.by_endpoint.insert(place.endpoint.clone(), id.to_owned());
        }
        if !places.is_empty() {
            self.places.insert(id.to_owned(), places);
        }
        is_new
    }

    /// Removes all containers except `ids`. Returns whether any were removed.
    pub(crate) fn retain(&mut self, ids: &BTreeSet<String>) -> bool {
        self.details.retain(|id, _| ids.contains(id));
        let gone: Vec<String> =
            self.places.keys().filter(|id| !ids.contains(*id)).cloned().collect();
        for id in &gone {
            self.put(id, Vec::new());
        }
        !gone.is_empty()
    }

    /// Returns the attachments of all containers.
    pub(crate) fn all(&self) -> impl Iterator<Item = &ContainerNetwork> {
        self.places.values().flatten()
    }

    /// Stores a container's details, or removes them.
    pub(crate) fn put_details(&mut self, id: &str, details: Option<Details>) {
        let before = self.details.remove(id);
        if let Some(mut new) = details {
            let same_run = before.filter(|old| old.started_at == new.started_at);
            new.signalled_at = same_run.and_then(|old| old.signalled_at);
            self.details.insert(id.to_owned(), new);
        }
    }

    /// Removes the details of all containers, which may exit unnoticed from now on.
    pub(crate) fn forget_details(&mut self) {
        self.details.clear();
    }

    pub(crate) fn note_signal(&mut self, id: &str, signal: i32) {
        if let Some(details) = self.details.get_mut(id) {
            details.note_signal(signal);
        }
    }

    /// Returns the published ports of an endpoint's container, once it has been inspected.
    pub(crate) fn ports(&self, endpoint: &str) -> Option<&[Binding]> {
        Some(&self.details.get(self.by_endpoint.get(endpoint)?)?.ports)
    }

    /// Whether an endpoint's container has received its stop signal.
    pub(crate) fn is_stopping(&self, endpoint: &str) -> bool {
        let details = self.by_endpoint.get(endpoint).and_then(|id| self.details.get(id));
        details.is_some_and(Details::is_stopping)
    }

    /// Lists the containers to which `weft.*` labels may apply, oldest first. Each comes with the
    /// network id and the endpoint id of its attachments.
    pub(crate) fn labelled(&self) -> Vec<(Details, Vec<(String, String)>)> {
        let labelled = self.details.iter().filter(|(_, one)| {
            one.swarm_service.is_some() || !one.labels.is_empty() || !one.network_labels.is_empty()
        });
        let ids = |place: &ContainerNetwork| (place.network.clone(), place.endpoint.clone());
        let all =
            labelled.map(|(id, one)| (one.clone(), self.places(id).iter().map(ids).collect()));
        let mut all: Vec<_> = all.collect();
        all.shared_sort_by(|one, other| one.0.started_at.cmp(&other.0.started_at));
        all
    }

    /// Lists the endpoint ids of the running containers that have none of these labels. Omits
    /// Swarm tasks and one-off containers.
    pub(crate) fn endpoints_without(&self, labels: [&str; 2]) -> BTreeSet<String> {
        let all = self.details.iter().filter(|(_, one)| {
            let is_labelled = labels.iter().any(|key| one.labels.contains_key(*key));
            !(is_labelled || one.swarm_service.is_some() || one.is_one_off || one.is_stopping())
        });
        all.flat_map(|(id, _)| self.places(id)).map(|place| place.endpoint.clone()).collect()
    }

    /// Returns the attachments of Swarm tasks, each with its service name.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = (&str, &ContainerNetwork)> {
        self.all().filter_map(|place| Some((place.service.as_deref()?, place)))
    }

    /// Whether the engine has reported this endpoint and its container is not a Swarm task.
    pub(crate) fn is_own(&self, endpoint: &str) -> bool {
        let container = self.by_endpoint.get(endpoint).and_then(|id| self.places.get(id));
        container.is_some_and(|places| places.iter().all(|place| place.service.is_none()))
    }

    /// Whether an endpoint's container is paused or fails its health check.
    pub(crate) fn is_unhealthy(&self, endpoint: &str) -> bool {
        let container = self.by_endpoint.get(endpoint).map(|id| self.places(id));
        container.is_some_and(|places| places.iter().any(|place| place.is_unhealthy))
    }

    /// The networks of a container, as last inspected.
    pub(crate) fn places(&self, id: &str) -> &[ContainerNetwork] {
        self.places.get(id).map_or(&[], Vec::as_slice)
    }

    /// Returns all networks of an endpoint's container. Returns `None` until that container has
    /// been inspected and the initial inspection of all containers has ended.
    pub(crate) fn report(&self, endpoint: &str) -> Option<&[ContainerNetwork]> {
        self.by_endpoint.get(endpoint).filter(|_| !self.is_loading).map(|id| self.places(id))
    }

    /// Returns all names in a network, in lower case.
    pub(crate) fn names(&self, network: &str) -> BTreeSet<String> {
        let places = self.places.values().flatten().filter(|place| place.network == network);
        let names = places.flat_map(|place| &place.names);
        names.map(|name| name.to_ascii_lowercase()).collect()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn place(network: &str, endpoint: &str, names: &[&str]) -> ContainerNetwork {
        let texts = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
        ContainerNetwork {
            network: format!("{network}-id"),
            network_name: network.to_owned(),
            endpoint: endpoint.to_owned(),
            names: texts(names),
            ..ContainerNetwork::default()
        }
    }

    #[test]
    fn names_are_tracked_by_network() {
        let mut containers = Containers::default();
        let app = vec![
            place("shop_blue", "weft1", &["app"]),
            place("own", "own1", &["app"]),
            place("bridge", "bridge1", &["app"]),
        ];
        assert!(containers.put("a", app.clone()));
        assert!(!containers.put("a", app));
        containers.put("b", vec![place("own", "own2", &["DB"])]);
        containers.put("c", vec![place("bridge", "bridge2", &["web"])]);
        assert_eq!(containers.report("weft1").unwrap().len(), 3);
        assert!(containers.is_own("weft1") && !containers.is_own("weft2"));
        let set = |names: &[&str]| names.iter().map(ToString::to_string).collect::<BTreeSet<_>>();
        assert_eq!(containers.names("own-id"), set(&["app", "db"]));
        assert!(containers.retain(&["a".to_owned()].into()));
        assert_eq!(containers.names("own-id"), set(&["app"]));
        containers.put("a", Vec::new());
        assert_eq!(containers.report("weft1"), None);
    }
}
