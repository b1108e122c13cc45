//! An HTTP client of the Docker Engine's API.

pub mod swarm;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response, StatusCode, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Mutex;

use crate::client::{ExchangeError, connect, exchange};
use crate::failure::Failure;

/// Maximum response size, enough for several thousand containers.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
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

/// A client of the engine's API socket.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
    /// The API version prefix of request paths, such as `/v1.41`. Empty until `connect` has read
    /// the version from the engine.
    version: String,
    /// The connection that all requests share. If `None`, each request opens its own connection.
    connection: Option<Arc<Mutex<SendRequest<Full<Bytes>>>>>,
}

impl Engine {
    /// Creates a client without contacting the engine.
    pub fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), version: String::new(), connection: None }
    }

    /// Creates a client that uses the newest tested API version that the engine offers. If the
    /// engine offers none of them, the client uses the nearest version.
    pub async fn connect(socket: &Path) -> Result<Self, EngineError> {
        let engine = Self::new(socket);
        let response = engine.get("/_ping").await?;
        let newest = response.headers().get("api-version").and_then(|value| value.to_str().ok());
        let Some(newest) = newest.and_then(parse_version) else { return Ok(engine) };
        let tested = TESTED_VERSIONS.into_iter().find(|tested| *tested <= newest);
        let mut version = tested.unwrap_or(newest);
        // Only `/version` reports the oldest version. Try a ping first, because the engine runs
        // several programs to build that response.
        if version != newest && engine.with_version(version).get("/_ping").await.is_err() {
            let offered: Value = engine.with_version(newest).read("/version").await?;
            let oldest = offered["MinAPIVersion"].as_str().and_then(parse_version);
            version = version.max(oldest.unwrap_or(newest));
        }
        Ok(engine.with_version(version))
    }

    fn with_version(&self, (major, minor): (u32, u32)) -> Self {
        Self { version: format!("/v{major}.{minor}"), ..self.clone() }
    }

    /// Returns a client that sends all requests over one connection and never reconnects.
    ///
    /// With systemd socket activation, a new connection would restart a Docker Engine that is
    /// stopping. Cancelling a request closes the connection.
    pub async fn on_one_connection(&self) -> Result<Self, EngineError> {
        let sender = connect(&self.socket).await.map_err(|error| self.exchange_error(error))?;
        let engine = Self { connection: Some(Arc::new(Mutex::new(sender))), ..self.clone() };
        // Send a ping now, because the engine closes a connection that has never had a request.
        engine.collect(engine.get("/_ping").await?).await?;
        Ok(engine)
    }

    /// Sends a GET request, and returns the response before its body is read.
    pub async fn get(&self, path: &str) -> Result<Response<Incoming>, EngineError> {
        self.request(Method::GET, path, None).await
    }

    /// Sends a GET request, and decodes the JSON response.
    pub async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        let bytes = self.collect(self.get(path).await?).await?;
        serde_json::from_slice(&bytes).map_err(|error| self.bad_response(error))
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
        let body = ("application/json", Bytes::from(json.to_string()));
        let bytes = self.collect(self.request(Method::POST, path, Some(body)).await?).await?;
        Ok(serde_json::from_slice(&bytes).unwrap_or_default())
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

    /// Sends a request to the engine. `body` holds the `Content-Type` and the content.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<(&str, Bytes)>,
    ) -> Result<Response<Incoming>, EngineError> {
        let request = Request::builder().method(method).uri(format!("{}{path}", self.version));
        let request = request.header(header::HOST, "docker");
        let request = match body {
            Some((kind, bytes)) => {
                request.header(header::CONTENT_TYPE, kind).body(Full::new(bytes))
            }
            None => request.body(Full::default()),
        };
        let request = request.map_err(|error| self.bad_response(error))?;
        let response = match &self.connection {
            None => exchange(&self.socket, request).await,
            Some(sender) => {
                let mut sender = sender.lock().await;
                let sent = async {
                    sender.ready().await?;
                    sender.send_request(request).await
                };
                sent.await.map_err(ExchangeError::Broken)
            }
        };
        let response = response.map_err(|error| self.exchange_error(error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        if status == StatusCode::NOT_FOUND {
            return Err(EngineError::Absent { path: self.socket.clone() });
        }
        let body = self.collect(response).await.unwrap_or_default();
        Err(self.bad_response(match serde_json::from_slice(&body) {
            Ok(Message { message }) => format!("status {status}: {message}"),
            Err(_) => format!("status {status}"),
        }))
    }

    fn exchange_error(&self, error: ExchangeError) -> EngineError {
        match error {
            ExchangeError::Socket(source) => {
                EngineError::Socket { path: self.socket.clone(), source }
            }
            ExchangeError::Broken(error) => self.bad_response(error),
        }
    }

    async fn collect(&self, response: Response<Incoming>) -> Result<Bytes, EngineError> {
        let read = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok(read.map_err(|error| self.bad_response(error))?.to_bytes())
    }
}

fn parse_version(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
