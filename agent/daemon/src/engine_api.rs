//! Reads the Docker Engine's running containers, their names and their health.

mod containers;
mod details;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use serde::Deserialize;
use weft_agent_client::client::{Lines, segment};
use weft_agent_client::docker_names::SHORT_ID_LENGTH;
use weft_agent_client::docker_networks::DOCKER_OPTION;
use weft_agent_client::engine::{Engine, EngineError};
use weft_collections::SortedMap;
use weft_names::TASKS;

pub(crate) use containers::{ContainerNetwork, Containers};
pub(crate) use details::Details;

/// The events that change a container's names, networks or health.
const EVENTS: &str = concat!(
    r#"{"type":["container","network"],"event":["start","die","rename","connect","disconnect","#,
    r#""pause","unpause","health_status","kill"]}"#
);
/// The size of the cache of network properties.
const CACHED_NETWORKS_MAX: usize = 1024;
/// The label with the service name of a Swarm task.
const SERVICE: &str = "com.docker.swarm.service.name";
const SERVICE_ID: &str = "com.docker.swarm.service.id";
/// The label with the name of a Swarm task's stack.
const STACK: &str = "com.docker.stack.namespace";

/// Reads containers from an engine.
#[derive(Debug, Clone)]
pub(crate) struct EngineApi {
    pub(crate) client: Engine,
    /// The properties of networks, by id. They never change.
    networks: Arc<Mutex<SortedMap<String, Network>>>,
}

/// A container as the engine reports it. All fields are empty if the container is deleted.
#[derive(Debug, Default)]
pub(crate) struct Inspection {
    pub(crate) places: Vec<ContainerNetwork>,
    pub(crate) labels: Vec<(String, String)>,
    /// `None` unless the container is running.
    pub(crate) details: Option<Details>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerSummary {
    id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    id: String,
    name: String,
    #[serde(default)]
    config: ContainerConfig,
    #[serde(default)]
    host_config: HostConfig,
    #[serde(default)]
    state: State,
    network_settings: NetworkSettings,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct HostConfig {
    dns: Option<Vec<String>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct State {
    running: bool,
    restarting: bool,
    started_at: String,
    paused: bool,
    health: Option<Health>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Health {
    status: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase")]
struct ContainerConfig {
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
    stop_signal: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(default)]
    networks: Option<SortedMap<String, EndpointSettings>>,
    /// The bindings of each container port, such as `53/udp`.
    ports: Option<SortedMap<String, Option<Vec<PortBinding>>>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct PortBinding {
    host_ip: String,
    host_port: String,
}

impl NetworkSettings {
    fn published_udp_ports(&self) -> BTreeSet<u16> {
        let is_local =
            |it: &PortBinding| it.host_ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let all = self.ports.iter().flatten();
        let public = all.filter(|(_, bindings)| !bindings.iter().flatten().all(is_local));
        public.filter_map(|(port, _)| port.strip_suffix("/udp")?.parse().ok()).collect()
    }
}

/// A container's settings in one network.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EndpointSettings {
    #[serde(rename = "EndpointID", default)]
    endpoint_id: String,
    #[serde(rename = "NetworkID", default)]
    network_id: String,
    #[serde(default)]
    gw_priority: i64,
    #[serde(rename = "IPAddress", default)]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address", default)]
    ipv6: String,
    /// The container's `--link` entries, each as `CONTAINER:ALIAS`.
    #[serde(default)]
    links: Option<Vec<String>>,
    #[serde(default)]
    aliases: Option<Vec<String>>,
    /// All DNS names of the container in this network. Engines report them from version 25 on.
    #[serde(rename = "DNSNames", default)]
    dns_names: Option<Vec<String>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    #[serde(default)]
    internal: bool,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
    #[serde(default)]
    action: String,
    actor: Actor,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(default)]
    attributes: BTreeMap<String, String>,
}

impl EngineApi {
    pub(crate) async fn connect(socket: &Path) -> Result<Self, EngineError> {
        Ok(Self { client: Engine::connect(socket).await?, networks: Arc::default() })
    }

    /// Lists the ids of running containers.
    pub(crate) async fn containers(&self) -> Result<Vec<String>, EngineError> {
        let listed: Vec<ContainerSummary> = self.client.read("/containers/json").await?;
        Ok(listed.into_iter().map(|container| container.id).collect())
    }

    pub(crate) async fn inspect(&self, id: &str) -> Result<Inspection, EngineError> {
        let path = format!("/containers/{}/json", segment(id));
        let container: Container = match self.client.read(&path).await {
            Err(EngineError::Absent { .. }) => return Ok(Default::default()),
            read => read?,
        };
        let labels = container.config.labels.clone().into_iter().flatten().collect();
        let is_running = container.state.running && !container.state.restarting;
        let mut details = Details::of(&container);
        let mut places = places_of(container);
        for place in &mut places {
            // Tolerate a failure to inspect the network. A proxy in front of the Docker socket may
            // allow only requests for containers and events, and DNS names must still work.
            let network = self.network(&place.network).await.unwrap_or_else(|error| {
                tracing::debug!(network = place.network, %error, "cannot inspect the network");
                Network::default()
            });
            place.is_internal = network.internal;
            let mut misplaced = details::weft_labels(network.labels.unwrap_or_default());
            misplaced.remove(DOCKER_OPTION);
            if !misplaced.is_empty() {
                details.network_labels.insert(place.network_name.clone(), misplaced);
            }
        }
        Ok(Inspection { places, labels, details: is_running.then_some(details) })
    }

    async fn network(&self, id: &str) -> Result<Network, EngineError> {
        let cache = || self.networks.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = cache().get(id).cloned();
        if let Some(network) = cached {
            return Ok(network);
        }
        let network: Network = self.client.read(&format!("/networks/{}", segment(id))).await?;
        let mut cache = cache();
        if cache.len() >= CACHED_NETWORKS_MAX {
            cache.clear();
        }
        cache.insert(id.to_owned(), network.clone());
        Ok(network)
    }

    /// Subscribes to events that may change a container's names.
    pub(crate) async fn events(&self) -> Result<Events, EngineError> {
        let response = self.client.get(&format!("/events?filters={}", segment(EVENTS))).await?;
        Ok(Events { engine: self.client.clone(), lines: Lines::new(response.into_body()) })
    }
}

/// Lists a container's networks and names. Engines before 25 report only aliases, but also resolve
/// the container's name and short id. No engine reports the names of a task's service.
fn places_of(container: Container) -> Vec<ContainerNetwork> {
    let name = container.name.trim_start_matches('/').to_owned();
    let short: String = container.id.chars().take(SHORT_ID_LENGTH).collect();
    let mut labels = container.config.labels.unwrap_or_default();
    let service = labels.remove(SERVICE);
    let service_id = labels.remove(SERVICE_ID).unwrap_or_default();
    // In the Docker stack `shop`, the service `shop_web` also has the alias `web`.
    let alias = labels.remove(STACK).zip(service.as_ref());
    let alias = alias.and_then(|(stack, service)| service.strip_prefix(&format!("{stack}_")));
    let of_service = service.as_deref().into_iter().chain(alias);
    let of_service: Vec<String> =
        of_service.flat_map(|name| [format!("{TASKS}{name}"), name.to_owned()]).collect();
    let State { paused, health, .. } = container.state;
    let health = health.unwrap_or_default().status;
    let (is_unhealthy, is_starting) = (paused || health == "unhealthy", health == "starting");
    let has_dns = container.host_config.dns.is_some_and(|servers| !servers.is_empty());
    let udp_ports = container.network_settings.published_udp_ports();
    let places = container.network_settings.networks.unwrap_or_default().into_iter();
    let places = places.map(|(network_name, entry)| {
        let others = entry.dns_names.or(entry.aliases).unwrap_or_default();
        let names = [name.clone()].into_iter().chain(others).chain([short.clone()]);
        let links = entry.links.unwrap_or_default();
        ContainerNetwork {
            network: entry.network_id,
            network_name,
            endpoint: entry.endpoint_id,
            names: names.chain(of_service.clone()).collect(),
            links: links.iter().filter_map(|link| parse_link(link)).collect(),
            priority: entry.gw_priority,
            is_internal: false,
            is_dual_stack: !entry.ipv4.is_empty() && !entry.ipv6.is_empty(),
            has_dns,
            udp_ports: udp_ports.clone(),
            is_unhealthy,
            is_starting,
            service: service.clone(),
            service_id: service_id.clone(),
        }
    });
    places.filter(|place| !place.endpoint.is_empty()).collect()
}

/// Parses `TARGET:ALIAS` or `/TARGET:/CONTAINER/ALIAS` into alias and target.
fn parse_link(link: &str) -> Option<(String, String)> {
    let (target, alias) = link.rsplit_once(':')?;
    let name = |path: &str| path.rsplit('/').next().map(str::to_ascii_lowercase);
    name(alias).zip(name(target))
}

/// A change to a container, derived from an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Exited,
    /// The engine sent the container this signal.
    Signalled(i32),
    /// The container left the network with this id.
    Disconnected(String),
    /// The container must be inspected.
    Other,
}

/// The engine's event stream.
pub(crate) struct Events {
    engine: Engine,
    lines: Lines,
}

impl Events {
    /// Returns the next container id and change, or `None` when the engine stops. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<(String, Change)>, EngineError> {
        let next = self.lines.next().await.map_err(|reason| self.engine.bad_response(reason))?;
        let Some(line) = next else { return Ok(None) };
        let event: Event =
            serde_json::from_slice(&line).map_err(|error| self.engine.bad_response(error))?;
        let Actor { id, mut attributes } = event.actor;
        let change = match event.action.as_str() {
            "kill" => Change::Signalled(
                attributes.get("signal").and_then(|it| it.parse().ok()).unwrap_or(0),
            ),
            "die" => Change::Exited,
            "disconnect" => Change::Disconnected(id.clone()),
            _ => Change::Other,
        };
        // A network event has the container's id in its attributes. Other events have labels there.
        let container =
            attributes.remove("container").filter(|_| event.action.ends_with("connect"));
        Ok(Some((container.unwrap_or(id), change)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(container: &str) -> Vec<ContainerNetwork> {
        places_of(serde_json::from_str(container).unwrap())
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn names_match_those_the_engine_resolves() {
        let old = r#"{"Id": "0123456789abcdef", "Name": "/shop-web-1", "NetworkSettings":
            {"Networks": {"blue": {"EndpointID": "e1", "NetworkID": "n1", "Aliases": ["web"],
            "Links": ["shop-db-1:db", "odd"]}, "red": {"EndpointID": "e2", "Aliases": null},
            "off": {"EndpointID": ""}}}}"#;
        let [blue, red] = <[ContainerNetwork; 2]>::try_from(places(old)).unwrap();
        assert_eq!(blue.names, texts(&["shop-web-1", "web", "0123456789ab"]));
        assert_eq!((&*blue.network, &*blue.network_name, &*blue.endpoint), ("n1", "blue", "e1"));
        assert_eq!(blue.links, BTreeMap::from([("db".to_owned(), "shop-db-1".to_owned())]));
        assert!(red.links.is_empty());
        assert_eq!(red.names, texts(&["shop-web-1", "0123456789ab"]));
        let new = r#"{"Id": "0123456789abcdef", "Name": "/one", "NetworkSettings": {"Networks":
            {"blue": {"EndpointID": "e1", "Aliases": ["a"], "DNSNames": ["one", "a", "host"]}}}}"#;
        assert_eq!(places(new)[0].names, texts(&["one", "one", "a", "host", "0123456789ab"]));
        assert!(places(r#"{"Id": "0", "Name": "", "NetworkSettings": {}}"#).is_empty());
    }

    #[test]
    fn a_task_is_found_by_its_service() {
        let task = r#"{"Id": "0123456789abcdef", "Name": "/web.1.x",
            "Config": {"Labels": {"com.docker.swarm.service.name": "web"}},
            "NetworkSettings": {"Networks": {"blue": {"EndpointID": "e1"}}}}"#;
        let names = texts(&["web.1.x", "0123456789ab", "tasks.web", "web"]);
        assert_eq!(places(task)[0].names, names);
        let labels = r#""shop_web", "com.docker.stack.namespace": "shop""#;
        let in_stack = places(&task.replace(r#""web""#, labels));
        let names = texts(&["tasks.shop_web", "shop_web", "tasks.web", "web"]);
        assert_eq!(in_stack[0].names[2..], names);
    }
}
