//! An HTTP client of the Docker Engine's API.

pub mod settings;
pub mod start_error;
pub mod swarm;
pub mod tasks;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::{Method, Response, StatusCode, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::failure::Failure;
use crate::http::{self, Connection, HttpError};

/// Maximum response size, enough for several thousand containers.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The number of idle connections that a pooled client keeps.
const IDLE_MAX: usize = 4;
/// The API versions that the Docker suites test, newest first: those of engines 28.5, 26.1 and
/// 20.10. From 1.52, the engine cannot inspect a Swarm network during the network's allocation.
const TESTED_VERSIONS: [(u32, u32); 3] = [(1, 51), (1, 45), (1, 41)];

/// An error from the engine's API.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// Nothing is listening on the socket, or permission is denied.
    #[error("socket `{path}`: {source}", path = .path.display())]
    Socket {
        /// The socket's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The requested object does not exist.
    #[error("the engine at `{path}` has no such object", path = .path.display())]
    Absent {
        /// The socket's path.
        path: PathBuf,
    },
    /// The response is invalid or has an error status.
    #[error("unexpected response from the engine at `{path}`: {reason}", path = .path.display())]
    Answer {
        /// The socket's path.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
}

impl From<EngineError> for Failure {
    fn from(error: EngineError) -> Self {
        let hint = match error {
            EngineError::Socket { .. } => "start Docker, and run this command as root",
            EngineError::Absent { .. } | EngineError::Answer { .. } => {
                "the engine's log has the details; it is safe to repeat this command"
            }
        };
        Self::failed(error.to_string()).with_hint(hint)
    }
}

/// The body of an error response.
#[derive(Deserialize)]
struct Message {
    message: String,
}

/// Decides when a pooled client may open a connection.
pub trait ConnectionGate: std::fmt::Debug + Send + Sync {
    /// Returns whether a new connection is safe.
    fn may_connect(&self) -> bool;
    /// Records that the engine has closed a connection.
    fn note_loss(&self);
}

/// A request's `Content-Type` and content.
type Body<'a> = Option<(&'a str, Bytes)>;

#[derive(Debug)]
struct Pool {
    gate: Arc<dyn ConnectionGate>,
    idle: Mutex<Vec<Connection>>,
}

impl Pool {
    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A client of the engine's API socket.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
    /// The API version prefix of request paths, such as `/v1.41`. Empty until `connect` has read
    /// the version from the engine.
    version: String,
    /// If `None`, each request opens its own connection.
    pool: Option<Arc<Pool>>,
}

impl Engine {
    /// Creates a client without contacting the engine.
    pub fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), version: String::new(), pool: None }
    }

    /// Creates a client that reuses its connections, and opens one only if `gate` permits that.
    pub fn pooled(socket: &Path, gate: Arc<dyn ConnectionGate>) -> Self {
        Self { pool: Some(Arc::new(Pool { gate, idle: Mutex::default() })), ..Self::new(socket) }
    }

    /// Drops the idle connections that the engine has closed, without reporting them to the gate.
    pub fn drop_closed_connections(&self) {
        self.pool.iter().for_each(|pool| pool.idle().retain(|it| !it.is_closed()));
    }

    /// Creates a client, and negotiates its API version.
    pub async fn connect(socket: &Path) -> Result<Self, EngineError> {
        Self::new(socket).negotiate().await
    }

    /// Returns a client that uses the newest tested API version that the engine offers. If the
    /// engine offers none of them, the client uses the nearest version.
    pub async fn negotiate(&self) -> Result<Self, EngineError> {
        let (engine, response) = (self.clone(), self.ping().await?);
        let newest = response.headers().get("api-version").and_then(|value| value.to_str().ok());
        let Some(newest) = newest.and_then(parse_version) else { return Ok(engine) };
        let tested = TESTED_VERSIONS.into_iter().find(|tested| *tested <= newest);
        let mut version = tested.unwrap_or(newest);
        // Only `/version` reports the oldest version. Try a ping first, because the engine runs
        // several programs to build that response.
        if version != newest && engine.with_version(version).ping().await.is_err() {
            let offered: Value = engine.with_version(newest).read("/version").await?;
            let oldest = offered["MinAPIVersion"].as_str().and_then(parse_version);
            version = version.max(oldest.unwrap_or(newest));
        }
        Ok(engine.with_version(version))
    }

    fn with_version(&self, (major, minor): (u32, u32)) -> Self {
        Self { version: format!("/v{major}.{minor}"), ..self.clone() }
    }

    /// Checks that the engine responds.
    pub async fn ping(&self) -> Result<Response<Bytes>, EngineError> {
        self.request(Method::GET, "/_ping", None).await
    }

    /// Sends a GET request on a connection of its own, and returns before the body is read.
    pub async fn get(&self, path: &str) -> Result<Response<Incoming>, EngineError> {
        let request = self.build(Method::GET, path, None)?;
        let response = self.open().await?.send(request).await;
        let response = response.map_err(|error| self.failed(error))?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(self.refusal(&self.collect(response).await?))
    }

    /// Sends a GET request, and decodes the JSON response.
    pub async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        let response = self.request(Method::GET, path, None).await?;
        serde_json::from_slice(response.body()).map_err(|error| self.bad_response(error))
    }

    /// Sends a GET request, and decodes the JSON response. Returns `None` if the object does not
    /// exist.
    pub async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, EngineError> {
        match self.read(path).await {
            Err(EngineError::Absent { .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    /// Sends a POST request without a body.
    pub async fn post(&self, path: &str) -> Result<(), EngineError> {
        self.request(Method::POST, path, None).await.map(drop)
    }

    /// Sends a POST request with a JSON body. Returns the decoded response, or `null` if the
    /// response has no body.
    pub async fn send(&self, path: &str, json: &Value) -> Result<Value, EngineError> {
        let body = (http::JSON, Bytes::from(json.to_string()));
        let response = self.request(Method::POST, path, Some(body)).await?;
        Ok(serde_json::from_slice(response.body()).unwrap_or_default())
    }

    /// Posts a tar archive.
    pub async fn upload(&self, path: &str, archive: Vec<u8>) -> Result<(), EngineError> {
        let body = ("application/x-tar", Bytes::from(archive));
        self.request(Method::POST, path, Some(body)).await.map(drop)
    }

    /// Deletes an object.
    pub async fn delete(&self, path: &str) -> Result<(), EngineError> {
        self.request(Method::DELETE, path, None).await.map(drop)
    }

    /// Builds the error for an invalid response.
    pub fn bad_response(&self, reason: impl ToString) -> EngineError {
        EngineError::Answer { path: self.socket.clone(), reason: reason.to_string() }
    }

    /// Sends a request, and reads its response. Only a GET request uses an idle connection, because
    /// it must be repeated if the engine has closed that connection.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Body<'_>,
    ) -> Result<Response<Bytes>, EngineError> {
        let (connection, response) = loop {
            let pool = self.pool.as_ref().filter(|_| method == Method::GET);
            let idle = pool.and_then(|pool| pool.idle().pop());
            let is_reused = idle.is_some();
            let mut connection = match idle {
                Some(connection) => connection,
                None => self.open().await?,
            };
            let request = self.build(method.clone(), path, body.clone())?;
            match (connection.send(request).await, pool.filter(|_| is_reused)) {
                (Ok(response), _) => break (connection, self.collect(response).await?),
                (Err(_), Some(pool)) => pool.gate.note_loss(),
                (Err(error), None) => return Err(self.failed(error)),
            }
        };
        let is_last = response.headers().get(header::CONNECTION).is_some_and(|it| it == "close");
        if let Some(mut idle) = self.pool.as_ref().filter(|_| !is_last).map(|pool| pool.idle()) {
            idle.push(connection);
            idle.truncate(IDLE_MAX);
        }
        // The engine responds with 304 if a container is already in the requested state.
        let is_done = response.status().is_success() || response.status() == 304;
        if is_done { Ok(response) } else { Err(self.refusal(&response)) }
    }

    async fn open(&self) -> Result<Connection, EngineError> {
        if let Some(pool) = &self.pool {
            if pool.idle().iter().any(Connection::is_closed) {
                self.drop_closed_connections();
                pool.gate.note_loss();
            }
            if !pool.gate.may_connect() {
                let reason = "the engine is stopped or stopping";
                let source = io::Error::new(io::ErrorKind::NotConnected, reason);
                return Err(EngineError::Socket { path: self.socket.clone(), source });
            }
        }
        Connection::unix(&self.socket).await.map_err(|error| self.failed(error))
    }

    fn build(
        &self,
        method: Method,
        path: &str,
        body: Body<'_>,
    ) -> Result<http::Request, EngineError> {
        tracing::debug!(%method, path, "sending a request to the engine");
        let target = format!("{}{path}", self.version);
        http::request(method, "docker", &target, body).map_err(|error| self.failed(error))
    }

    fn refusal(&self, response: &Response<Bytes>) -> EngineError {
        let status = response.status();
        match serde_json::from_slice(response.body()) {
            _ if status == StatusCode::NOT_FOUND => {
                EngineError::Absent { path: self.socket.clone() }
            }
            Ok(Message { message }) => self.bad_response(format!("status {status}: {message}")),
            Err(_) => self.bad_response(format!("status {status}")),
        }
    }

    async fn collect(&self, response: Response<Incoming>) -> Result<Response<Bytes>, EngineError> {
        http::collect(response, RESPONSE_BYTES_MAX).await.map_err(|error| self.failed(error))
    }

    fn failed(&self, error: HttpError) -> EngineError {
        let HttpError::Connect(source) = error else { return self.bad_response(error) };
        EngineError::Socket { path: self.socket.clone(), source }
    }
}

fn parse_version(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
