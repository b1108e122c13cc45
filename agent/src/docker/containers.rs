//! What the engine's containers are called in each of its networks. Names of networks that are not
//! Weft's only the engine knows, so those are left to it.

use std::collections::{BTreeMap, BTreeSet};

/// The network that every container is in by default. Nobody has a name there.
const NAMELESS: &str = "bridge";

/// A container in one network of its engine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Place {
    /// The engine's id of the network.
    pub(crate) network: String,
    /// What the engine calls the network.
    pub(crate) network_name: String,
    /// The engine's id of the endpoint.
    pub(crate) endpoint: String,
    /// What the container is called there.
    pub(crate) names: Vec<String>,
    /// What it calls others there, and nobody else does (`--link`).
    pub(crate) links: Vec<String>,
    /// The service of a Swarm that it is a task of.
    pub(crate) service: Option<String>,
    /// The service of ours that its label asks for: `NAME` or `NAME:PORT`.
    pub(crate) label: Option<String>,
}

/// All containers of the engine that run.
#[derive(Debug, Default)]
pub(crate) struct Containers {
    places: BTreeMap<String, Vec<Place>>,
    by_endpoint: BTreeMap<String, String>,
}

/// What the lookups of an endpoint's container have to do with its engine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Engines {
    /// What the engine calls the endpoint's network.
    pub(crate) network_name: Option<String>,
    /// Sets of names that the engine alone knows ([`Containers::names`]).
    pub(crate) others: Vec<String>,
}

impl Containers {
    /// Notes where a container is; nowhere when it ended. Returns whether that is new.
    pub(crate) fn put(&mut self, id: &str, places: Vec<Place>) -> bool {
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

    /// Forgets all but these. Returns whether there were others.
    pub(crate) fn keep(&mut self, ids: &BTreeSet<String>) -> bool {
        let gone: Vec<String> =
            self.places.keys().filter(|id| !ids.contains(*id)).cloned().collect();
        for id in &gone {
            self.put(id, Vec::new());
        }
        !gone.is_empty()
    }

    /// The places of a Swarm's tasks, each with its service.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = (&str, &Place)> {
        let places = self.places.values().flatten();
        places.filter_map(|place| Some((place.service.as_deref()?, place)))
    }

    /// Whether the engine has told of an endpoint, and it is no task of a Swarm.
    pub(crate) fn is_own(&self, endpoint: &str) -> bool {
        let container = self.by_endpoint.get(endpoint).and_then(|id| self.places.get(id));
        container.is_some_and(|places| places.iter().all(|place| place.service.is_none()))
    }

    /// Tells what the container of an endpoint asks its engine for; nothing of one that the engine
    /// has not told of. `is_ours` knows the endpoints of Weft's networks.
    pub(crate) fn engines(
        &self,
        endpoint: &str,
        is_ours: impl Fn(&str) -> bool,
    ) -> Option<Engines> {
        let container = self.places.get(self.by_endpoint.get(endpoint)?)?;
        let mut found = Engines::default();
        for place in container {
            if place.endpoint == endpoint {
                found.network_name = Some(place.network_name.clone());
            }
            if !place.links.is_empty() {
                found.others.push(place.endpoint.clone());
            }
            if !is_ours(&place.endpoint) && place.network_name != NAMELESS {
                found.others.push(place.network.clone());
            }
        }
        Some(found)
    }

    /// Returns the names of a set, in lower case: the links of an endpoint, or all of a network.
    pub(crate) fn names(&self, set: &str) -> BTreeSet<String> {
        let places = self.places.values().flatten();
        let names = places.flat_map(|place| {
            let links = (place.endpoint == set).then_some(&place.links);
            links.or((place.network == set).then_some(&place.names)).into_iter().flatten()
        });
        names.map(|name| name.to_ascii_lowercase()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(network: &str, endpoint: &str, names: &[&str], links: &[&str]) -> Place {
        let texts = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
        Place {
            network: format!("{network}-id"),
            network_name: network.to_owned(),
            endpoint: endpoint.to_owned(),
            names: texts(names),
            links: texts(links),
            service: None,
            label: None,
        }
    }

    #[test]
    fn names_of_an_engines_own_networks_and_links_are_its_own() {
        let mut containers = Containers::default();
        let app = vec![
            place("shop_blue", "weft1", &["app"], &["database"]),
            place("own", "own1", &["app"], &[]),
            place("bridge", "bridge1", &["app"], &[]),
        ];
        assert!(containers.put("a", app.clone()));
        assert!(!containers.put("a", app));
        containers.put("b", vec![place("own", "own2", &["DB"], &[])]);
        containers.put("c", vec![place("bridge", "bridge2", &["web"], &[])]);
        let is_ours = |endpoint: &str| endpoint.starts_with("weft");
        let found = containers.engines("weft1", is_ours).unwrap();
        assert_eq!(found.network_name.as_deref(), Some("shop_blue"));
        assert_eq!(found.others, ["weft1", "own-id"]);
        assert!(containers.is_own("weft1") && !containers.is_own("weft2"));
        let set = |names: &[&str]| names.iter().map(ToString::to_string).collect::<BTreeSet<_>>();
        assert_eq!(containers.names("weft1"), set(&["database"]));
        assert_eq!(containers.names("own-id"), set(&["app", "db"]));
        assert!(containers.keep(&["a".to_owned()].into()));
        assert_eq!(containers.names("own-id"), set(&["app"]));
        containers.put("a", Vec::new());
        assert_eq!(containers.engines("weft1", is_ours), None);
    }
}
