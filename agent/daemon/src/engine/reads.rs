//! The HTTP requests behind each of the follower's requests.

use std::io;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use serde::Deserialize;
use tokio::time::timeout;
use weft_agent_client::client::{Lines, segment};
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_docker::engine::SwarmListing;
use weft_agent_docker::engine::{
    Container, EVENT_FILTER, Event, Failure, FailureKind, ImageTrust, Inspection, Network,
    PROJECT_FILTER, Part, Request, Response,
};
use weft_collections::SortedMap;

use super::{EngineApi, Images};
use crate::runtime::locks::locked;

/// An engine waits this long for a plugin, or for its Swarm's leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The age of the oldest event that a new stream replays, if it is among the engine's last 256.
/// Signals appear in no other response.
const REPLAY_PERIOD: Duration = Duration::from_secs(60);
/// The number of networks that are cached.
const CACHED_MAX: usize = 1024;

/// The engine's event stream.
pub(super) struct Events {
    pub(super) client: Engine,
    lines: Lines,
    /// The time of the request, in nanoseconds since 1970.
    opened_ns: u128,
}

impl Events {
    async fn open(pool: &Engine) -> Result<Self, EngineError> {
        let client = pool.negotiate().await?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let since = now.saturating_sub(REPLAY_PERIOD).as_secs();
        let path = format!("/events?since={since}&filters={}", segment(EVENT_FILTER));
        let lines = Lines::new(client.get(&path).await?.into_body());
        Ok(Self { client, lines, opened_ns: now.as_nanos() })
    }

    /// Waits for the next event of an open stream, and returns whether it is replayed. Cancel safe.
    pub(super) async fn next(stream: &mut Option<Self>) -> Result<(Event, bool), String> {
        let Some(stream) = stream else { return std::future::pending().await };
        let line = stream.lines.next().await?.ok_or("the engine has closed it")?;
        let event: Event = serde_json::from_slice(&line).map_err(|error| error.to_string())?;
        let is_replayed = event.time_ns.is_some_and(|at| u128::from(at) < stream.opened_ns);
        // Replayed events come first. The clock may be set back later.
        if !is_replayed {
            stream.opened_ns = 0;
        }
        Ok((event, is_replayed))
    }
}

/// Sends the follower's requests.
pub(super) struct Reader {
    trust: ImageTrust,
    images: Images,
    /// The networks of inspected containers, by path. Their settings never change.
    networks: Mutex<SortedMap<String, Network>>,
}

impl Reader {
    pub(super) fn new(trust: ImageTrust, images: Images) -> Self {
        Self { trust, images, networks: Mutex::default() }
    }

    pub(super) async fn send(
        &self,
        api: &EngineApi,
        request: &Request,
    ) -> Result<(Response, Option<Events>), Failure> {
        // A starting engine accepts connections long before it responds, so this has no timeout.
        if *request == Request::Events {
            return Ok((Response::Events, Some(Events::open(&api.pool).await.map_err(describe)?)));
        }
        let read = async { self.read(&api.client().await?, request).await };
        let reason = "Docker does not respond".to_owned();
        let late = Failure { kind: FailureKind::Response, reason };
        Ok((timeout(REQUEST_TIMEOUT, read).await.or(Err(late))?.map_err(describe)?, None))
    }

    async fn read(&self, engine: &Engine, request: &Request) -> Result<Response, EngineError> {
        Ok(match request {
            Request::Events => Response::Events,
            Request::Containers => {
                self.images.clean_up(engine).await;
                Response::Containers(engine.read("/containers/json").await?)
            }
            Request::ProjectContainers => {
                let path = format!("/containers/json?all=1&filters={}", segment(PROJECT_FILTER));
                Response::Containers(engine.read(&path).await?)
            }
            Request::Container(id) | Request::ProjectContainer(id) => {
                Response::Container(self.inspect(engine, id).await?)
            }
            Request::Service(id) => {
                Response::Service(engine.find(&format!("/services/{}", segment(id))).await?)
            }
            Request::Part(Part::Membership) => Response::Membership(engine.host().await?.swarm),
            Request::Part(Part::Networks) => Response::Networks(engine.read("/networks").await?),
            Request::Part(Part::Plugins) => {
                Response::Plugins(engine.read::<Option<_>>("/plugins").await?.unwrap_or_default())
            }
            Request::Part(Part::Nodes) => Response::Nodes(engine.swarm_nodes().await?),
            Request::Part(Part::Services) => Response::Services(engine.read("/services").await?),
            Request::Part(Part::SwarmListing) => {
                Response::SwarmListing(swarm_listing(engine).await?)
            }
            Request::Part(Part::HasUnallocated) => {
                Response::HasUnallocated(has_unallocated(engine).await?)
            }
        })
    }

    async fn inspect(
        &self,
        engine: &Engine,
        id: &str,
    ) -> Result<Option<Box<Container>>, EngineError> {
        let path = format!("/containers/{}/json", segment(id));
        let Some(mut container) = engine.find::<Inspection>(&path).await? else { return Ok(None) };
        if self.trust != ImageTrust::Trusted {
            let image = self.images.of(engine, &container).await;
            if let Err(error @ EngineError::Socket { .. }) = image {
                return Err(error);
            }
            container.apply_trust(image.map_err(|error| describe(error).reason), self.trust);
        }
        let mut networks = Vec::new();
        for id in container.network_ids() {
            match cached(engine, &self.networks, format!("/networks/{}", segment(&id))).await {
                Ok(network) => networks.push(network),
                Err(error @ EngineError::Socket { .. }) => return Err(error),
                // A socket proxy may allow only containers and events, and DNS must still work.
                Err(error) => tracing::debug!(network = id, %error, "cannot inspect the network"),
            }
        }
        Ok(Some(Box::new(container.into_container(&networks))))
    }
}

/// Reads a network, whose settings never change.
async fn cached(
    engine: &Engine,
    cache: &Mutex<SortedMap<String, Network>>,
    path: String,
) -> Result<Network, EngineError> {
    let known = locked(cache).get(&path).cloned();
    if let Some(object) = known {
        return Ok(object);
    }
    let object: Network = engine.read(&path).await?;
    let mut cache = locked(cache);
    if cache.len() >= CACHED_MAX {
        cache.clear();
    }
    cache.insert(path, object.clone());
    Ok(object)
}

/// Reads the id of a manager's Swarm.
pub(crate) async fn swarm_id(engine: &Engine) -> Result<String, EngineError> {
    #[derive(Deserialize)]
    struct Swarm {
        #[serde(rename = "ID")]
        id: String,
    }
    Ok(engine.read::<Swarm>("/swarm").await?.id)
}

/// Fails on a worker, and while the Swarm has no leader.
pub(crate) async fn swarm_listing(engine: &Engine) -> Result<SwarmListing, EngineError> {
    let path = format!("/networks?filters={}", segment(r#"{"scope":["swarm"]}"#));
    let (swarm, mut lists) = (swarm_id(engine).await?, Vec::new());
    // If the engine cannot reach the leader, it omits the Swarm's networks without an error. So
    // merge two lists, each read between two requests that do report that error.
    for _ in 0..2 {
        lists.push(engine.read(&path).await?);
        if swarm_id(engine).await? != swarm {
            return Err(engine.bad_response("the engine has joined another Swarm"));
        }
    }
    Ok(SwarmListing::new(swarm, &lists))
}

/// Returns whether a network or task of a manager's Swarm waits for its allocation.
pub(crate) async fn has_unallocated(engine: &Engine) -> Result<bool, EngineError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Task {
        status: TaskStatus,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct TaskStatus {
        state: Option<String>,
    }
    if engine.swarm_networks().await?.iter().any(|network| network.driver.is_empty()) {
        return Ok(true);
    }
    let tasks: Vec<Task> = engine.read("/tasks").await?;
    Ok(tasks.iter().any(|task| task.status.state.as_deref() == Some("new")))
}

pub(crate) fn describe(error: EngineError) -> Failure {
    let (kind, reason) = match error {
        EngineError::Socket { path, source } => {
            let is_refused = source.kind() == io::ErrorKind::NotConnected;
            let kind = if is_refused { FailureKind::Stopped } else { FailureKind::Socket };
            (kind, format!("Docker is not running at `{}`: {source}", path.display()))
        }
        EngineError::Absent { .. } => (FailureKind::Response, error.to_string()),
        EngineError::Answer { reason, .. } => (FailureKind::Response, reason),
    };
    Failure { kind, reason }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    /// Serves a container of a foreign platform. Only that platform's image has its label `role`.
    async fn serve(listener: UnixListener) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(&mut stream).lines();
            let request = lines.next_line().await.unwrap().unwrap();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            let platform = json!({"architecture": "s390x", "os": "linux"});
            let body = if request.contains("/containers/") {
                json!({
                    "Id": "0123456789abcdef", "Name": "/one", "Image": "sha256:1",
                    "Config": {"Labels": {"role": "good", "tier": "data"}},
                    "ImageManifestDescriptor": {"platform": platform}, "NetworkSettings": {},
                })
            } else if request.contains(&format!("?platform={}", segment(&platform.to_string()))) {
                json!({"Architecture": "s390x", "Config": {"Labels": {"role": "good"}}})
            } else {
                json!({"Architecture": "amd64", "Config": {}})
            };
            let length = body.to_string().len();
            let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn labels_of_another_platforms_image_grant_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let images = Images::open(directory.path(), Vec::new());
        let (reader, engine) = (Reader::new(ImageTrust::Distrusted, images), Engine::new(&socket));
        let container = tokio::select! {
            () = serve(UnixListener::bind(&socket).unwrap()) => panic!("the server has stopped"),
            container = reader.inspect(&engine, "one") => container.unwrap().unwrap(),
        };
        assert_eq!(container.labels, [("tier".to_owned(), "data".to_owned())]);
    }
}
