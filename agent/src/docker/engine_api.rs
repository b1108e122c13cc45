//! What the engine itself is asked: which containers run, and what they are called. It is read and
//! never changed.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use weft_names::TASKS;

use super::containers::Place;
use super::networks::ID_SHOWN;
use crate::client::{Lines, Unsent, exchange, segment};

/// Bytes of an answer, at most: some thousand containers fit.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// What changes a container's names or networks.
const EVENTS: &str =
    r#"{"type":["container","network"],"event":["start","die","rename","connect","disconnect"]}"#;
/// The label of a container that a Swarm runs for a service.
const SERVICE: &str = "com.docker.swarm.service.name";
/// The label by which a container asks for a service of ours.
const LABEL: &str = "weft.service";

/// Why the engine tells nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineError {
    /// Nobody listens, or this agent may not speak there.
    #[error("socket `{path}`: {source}", path = .path.display())]
    Socket {
        /// The socket.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// It knows nothing of what was asked about.
    #[error("the engine at `{path}` does not know it", path = .path.display())]
    Absent {
        /// The socket.
        path: PathBuf,
    },
    /// What came is no answer of an engine.
    #[error("odd answer of the engine at `{path}`: {reason}", path = .path.display())]
    Answer {
        /// The socket.
        path: PathBuf,
        /// What was wrong.
        reason: String,
    },
}

/// The engine's own socket.
#[derive(Debug, Clone)]
pub(crate) struct EngineApi {
    socket: PathBuf,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    id: String,
    name: String,
    #[serde(default)]
    config: Configured,
    network_settings: NetworkSettings,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase")]
struct Configured {
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(default)]
    networks: Option<BTreeMap<String, InNetwork>>,
}

/// A container in one network.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InNetwork {
    #[serde(rename = "EndpointID", default)]
    endpoint_id: String,
    #[serde(rename = "NetworkID", default)]
    network_id: String,
    /// `CONTAINER:ALIAS`.
    #[serde(default)]
    links: Option<Vec<String>>,
    #[serde(default)]
    aliases: Option<Vec<String>>,
    /// All names, from engine 25 on.
    #[serde(rename = "DNSNames", default)]
    dns_names: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    #[serde(default)]
    services: Option<BTreeMap<String, Service>>,
}

#[derive(Deserialize)]
struct Service {
    /// Empty without one.
    #[serde(rename = "VIP", default)]
    vip: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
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
    pub(crate) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned() }
    }

    /// Tells whether the engine can be asked.
    ///
    /// # Errors
    /// It cannot.
    pub(crate) async fn check(&self) -> Result<(), EngineError> {
        self.get("/_ping").await.map(drop)
    }

    /// Lists the ids of the containers that run.
    pub(super) async fn containers(&self) -> Result<Vec<String>, EngineError> {
        let listed: Vec<Listed> = self.read("/containers/json").await?;
        Ok(listed.into_iter().map(|container| container.id).collect())
    }

    /// Reads where a container is, and what it is called there. One that ended is nowhere.
    pub(super) async fn places(&self, id: &str) -> Result<Vec<Place>, EngineError> {
        match self.read(&format!("/containers/{}/json", segment(id))).await {
            Err(EngineError::Absent { .. }) => Ok(Vec::new()),
            read => read.map(places_of),
        }
    }

    /// Reads the virtual addresses that services of a Swarm have in a network, by their names;
    /// nothing where one has none.
    pub(super) async fn virtual_addresses(
        &self,
        network: &str,
    ) -> Result<BTreeMap<String, Option<IpAddr>>, EngineError> {
        let path = format!("/networks/{}?verbose=true", segment(network));
        let network: Network = self.read(&path).await?;
        let services = network.services.unwrap_or_default().into_iter();
        Ok(services.map(|(name, its)| (name, its.vip.parse().ok())).collect())
    }

    /// Follows the containers whose names may be others now.
    pub(super) async fn events(&self) -> Result<Events, EngineError> {
        let response = self.get(&format!("/events?filters={}", segment(EVENTS))).await?;
        Ok(Events { engine: self.clone(), lines: Lines::new(response.into_body()) })
    }

    async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        let body = self.get(path).await?.into_body();
        let read = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
        let bytes = read.map_err(|error| self.odd(error))?.to_bytes();
        serde_json::from_slice(&bytes).map_err(|error| self.odd(error))
    }

    async fn get(&self, path: &str) -> Result<Response<Incoming>, EngineError> {
        let request = Request::get(path).header(header::HOST, "docker");
        let request = request.body(Full::new(Bytes::new())).map_err(|error| self.odd(error))?;
        let response = exchange(&self.socket, request).await.map_err(|error| match error {
            Unsent::Socket(source) => EngineError::Socket { path: self.socket.clone(), source },
            Unsent::Broken(error) => self.odd(error),
        })?;
        if response.status().is_success() {
            return Ok(response);
        }
        if response.status() == StatusCode::NOT_FOUND {
            return Err(EngineError::Absent { path: self.socket.clone() });
        }
        Err(self.odd(format!("status {}", response.status())))
    }

    fn odd(&self, reason: impl ToString) -> EngineError {
        EngineError::Answer { path: self.socket.clone(), reason: reason.to_string() }
    }
}

/// Engines before 25 tell aliases, and find a container by its name and its short id besides. What
/// finds the tasks of a service no engine tells.
fn places_of(container: Container) -> Vec<Place> {
    let name = container.name.trim_start_matches('/').to_owned();
    let short: String = container.id.chars().take(ID_SHOWN).collect();
    let mut labels = container.config.labels.unwrap_or_default();
    let service = labels.remove(SERVICE);
    // A task's service is its Swarm's.
    let label = labels.remove(LABEL).filter(|_| service.is_none());
    let of_service = service.clone().map(|service| [format!("{TASKS}{service}"), service]);
    let of_service: Vec<String> = of_service.into_iter().flatten().collect();
    let places = container.network_settings.networks.unwrap_or_default().into_iter();
    let places = places.map(|(network_name, its)| {
        let others = its.dns_names.or(its.aliases).unwrap_or_default();
        let names = [name.clone()].into_iter().chain(others).chain([short.clone()]);
        let links = its.links.unwrap_or_default();
        let alias = |link: String| link.rsplit_once(':').map(|(_, alias)| alias.to_owned());
        Place {
            network: its.network_id,
            network_name,
            endpoint: its.endpoint_id,
            names: names.chain(of_service.clone()).collect(),
            links: links.into_iter().filter_map(alias).collect(),
            service: service.clone(),
            label: label.clone(),
        }
    });
    places.filter(|place| !place.endpoint.is_empty()).collect()
}

/// The engine's events, one container after the other.
pub(super) struct Events {
    engine: EngineApi,
    lines: Lines,
}

impl Events {
    /// Waits for the next container; none when the engine stops. Nothing is lost when the wait is
    /// given up.
    pub(super) async fn next(&mut self) -> Result<Option<String>, EngineError> {
        let next = self.lines.next().await.map_err(|reason| self.engine.odd(reason))?;
        let Some(line) = next else { return Ok(None) };
        let event: Event = serde_json::from_slice(&line).map_err(|error| self.engine.odd(error))?;
        let Actor { id, mut attributes } = event.actor;
        // An event of a network names the container beside it.
        Ok(Some(attributes.remove("container").unwrap_or(id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(container: &str) -> Vec<Place> {
        places_of(serde_json::from_str(container).unwrap())
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn names_are_those_that_the_engine_answers_to() {
        let old = r#"{"Id": "0123456789abcdef", "Name": "/shop-web-1", "NetworkSettings":
            {"Networks": {"blue": {"EndpointID": "e1", "NetworkID": "n1", "Aliases": ["web"],
            "Links": ["shop-db-1:db", "odd"]}, "red": {"EndpointID": "e2", "Aliases": null},
            "off": {"EndpointID": ""}}}}"#;
        let [blue, red] = <[Place; 2]>::try_from(places(old)).unwrap();
        assert_eq!(blue.names, texts(&["shop-web-1", "web", "0123456789ab"]));
        assert_eq!((&*blue.network, &*blue.network_name, &*blue.endpoint), ("n1", "blue", "e1"));
        assert_eq!((blue.links, red.links), (texts(&["db"]), texts(&[])));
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
    }
}
