//! The plugin's HTTP server, which translates JSON requests into calls of [`Plugin`].
//!
//! Every error is one that the engine can show to its user. A failed call has status 200 and its
//! protocol's error field (`Err` for network drivers, `Error` for IPAM drivers). An invalid request
//! has an HTTP error status and both fields.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::rt::Timer;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;
use weft_api::control::{AgentError, ErrorCode};
use weft_api::driver::NETWORK_PLUGIN_ENDPOINT_TYPE;
use weft_api::ipam::PLUGIN_ENDPOINT_TYPE;
use weft_api::plugin::{ACTIVATE, Empty, MEDIA_TYPE, Manifest, ipam, network};

use super::Plugin;
use super::ipam::IpamDriver;
use super::transient::{BACKOFF, RETRY_DURATION};
use crate::control::{Answer, BindError, Bounds, Listening, Owner, Peer, drive, is_authorized};

/// Maximum size of a request body.
const BODY_BYTES_MAX: usize = 16 << 20;
/// Timeout for reading a request body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout of a connection. It exceeds the engine's timeout of 30 s, so that the engine closes
/// first. An engine that writes to a closing connection retries the call without its body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Docker's equivalent of `weft network create --mtu`.
const DOCKER_MTU_OPTION: &str = "-o com.docker.network.driver.mtu";
const BOUNDS: Bounds = Bounds { connections: 256, drain: Duration::from_secs(5) };

/// The socket, bound and not yet served.
#[derive(Debug)]
pub struct PluginServer(Listening);

impl PluginServer {
    /// Binds the socket (mode 0660), replacing a stale socket file.
    ///
    /// # Errors
    /// Returns [`BindError`] without changing anything.
    pub fn bind(path: &Path) -> Result<Self, BindError> {
        Listening::bind(path).map(Self)
    }

    /// Serves until `stop`, then drains in-flight requests and removes the socket.
    pub async fn run(self, plugin: Arc<Plugin>, stop: CancellationToken) {
        tracing::info!(socket = %self.0.path().display(), "Docker plugin ready");
        let owner = self.0.owner();
        let each_stop = stop.clone();
        let each = move |stream: UnixStream| {
            authorize(&stream, owner).then(|| serve(stream, plugin.clone(), each_stop.clone()))
        };
        self.0.run(BOUNDS, stop, each).await;
    }
}

fn authorize(stream: &UnixStream, owner: Owner) -> bool {
    let allowed =
        stream.peer_cred().is_ok_and(|credentials| is_authorized(&Peer::of(&credentials), owner));
    if !allowed {
        tracing::warn!(
            "connection to the plugin's socket refused: the client is not root, the socket's \
             owner or in its group"
        );
    }
    allowed
}

async fn serve(stream: UnixStream, plugin: Arc<Plugin>, stop: CancellationToken) {
    let stopping = stop.clone();
    let service = service_fn(move |request| {
        let (plugin, stop) = (plugin.clone(), stopping.clone());
        async move {
            match read_call(request).await {
                // An error closes the connection, and the relay sends the call to the next agent.
                Ok((path, body)) => {
                    respond(plugin, path, body, &stop).await.ok_or("the agent is stopping")
                }
                Err((status, text)) => Ok(refuse(status, &text)),
            }
        }
    });
    let connections = connections(TokioTimer::new());
    drive(connections.serve_connection(TokioIo::new(stream), service), stop).await;
}

fn connections(timer: impl Timer + Send + Sync + 'static) -> http1::Builder {
    let mut connections = http1::Builder::new();
    connections.timer(timer);
    // A client that closes its write side early still receives the error.
    connections.half_close(true);
    connections.header_read_timeout(IDLE_TIMEOUT);
    connections
}

/// Returns the path and the body of a request.
async fn read_call(request: Request<Incoming>) -> Result<(String, Bytes), (StatusCode, String)> {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().to_owned();
    if parts.method != Method::POST {
        let text = format!("`{} {path}`: the plugin protocol requires POST", parts.method);
        return Err((StatusCode::METHOD_NOT_ALLOWED, text));
    }
    if let Some(kind) = parts.headers.get(CONTENT_TYPE)
        && !String::from_utf8_lossy(kind.as_bytes()).to_ascii_lowercase().contains("json")
    {
        let kind = String::from_utf8_lossy(kind.as_bytes());
        let text = format!("the body of `{path}` has Content-Type `{kind}`; expected JSON");
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    let read = Limited::new(body, BODY_BYTES_MAX).collect();
    let body = match tokio::time::timeout(READ_TIMEOUT, read).await {
        Ok(Ok(collected)) => collected.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let text = format!("the body of `{path}` is larger than {BODY_BYTES_MAX} bytes");
            return Err((StatusCode::PAYLOAD_TOO_LARGE, text));
        }
        Ok(Err(_)) => {
            let text = format!("the body of `{path}` is truncated");
            return Err((StatusCode::BAD_REQUEST, text));
        }
        Err(_) => {
            let text = format!("the body of `{path}` did not arrive in time");
            return Err((StatusCode::REQUEST_TIMEOUT, text));
        }
    };
    Ok((path, body))
}

/// Runs a call, and repeats it while it fails for a transient reason. Returns `None` if the call
/// has not succeeded and the agent is stopping.
async fn respond(
    plugin: Arc<Plugin>,
    path: String,
    body: Bytes,
    stop: &CancellationToken,
) -> Option<Response<Full<Bytes>>> {
    plugin.note_call();
    let started = std::time::Instant::now();
    let mut backoff = BACKOFF;
    let outcome = loop {
        // Run on a separate task, so that a disconnecting engine leaves no partial state.
        let (called, call, sent) = (plugin.clone(), path.clone(), body.clone());
        let outcome = plugin.tasks.run(async move { dispatch(&called, &call, &sent).await });
        let outcome = outcome.await.unwrap_or_else(Outcome::Failed);
        let Outcome::Failed(error) = &outcome else { break outcome };
        if stop.is_cancelled() {
            return None;
        }
        if started.elapsed() >= RETRY_DURATION || !plugin.is_transient(error).await {
            plugin.report_refusal(&path, &body, error).await;
            break outcome;
        }
        tracing::debug!(call = path, %error, "engine call failed; retrying");
        backoff.wait().await;
    };
    let took = started.elapsed();
    let took_us = took.as_micros();
    let refusal = match &outcome {
        Outcome::Done(_) | Outcome::NotACall => None,
        Outcome::Failed(error) | Outcome::Malformed(error) => Some(error),
    };
    if !matches!(outcome, Outcome::NotACall) {
        let call = path.trim_start_matches('/');
        plugin.calls.engine(call, took, refusal.is_some());
    }
    match refusal {
        None => tracing::debug!(call = path, took_us, "engine call"),
        Some(error) => {
            let hint = error.hint.as_deref();
            tracing::info!(call = path, took_us, %error, hint, "engine call failed");
        }
    }
    Some(outcome.into_response(&path))
}

/// The outcome of a call.
enum Outcome {
    /// The JSON response.
    Done(Vec<u8>),
    /// The call was valid but failed.
    Failed(AgentError),
    /// The body cannot be decoded.
    Malformed(AgentError),
    /// There is no such call.
    NotACall,
}

impl Outcome {
    fn into_response(self, path: &str) -> Response<Full<Bytes>> {
        match self {
            Self::Done(json) => json_response(StatusCode::OK, json),
            Self::Malformed(error) => refuse(StatusCode::BAD_REQUEST, &in_one_line(&error)),
            Self::NotACall => refuse(
                StatusCode::NOT_FOUND,
                &format!("`{path}` is not implemented by this plugin"),
            ),
            Self::Failed(error) => {
                let text = in_one_line(&error);
                let json = if path.starts_with(ipam::PATH) {
                    encode(&ipam::Failure { error: text })
                } else {
                    encode(&network::Failure { err: text })
                };
                json_response(StatusCode::OK, json)
            }
        }
    }
}

/// Dispatches a call by its path.
async fn dispatch(plugin: &Arc<Plugin>, path: &str, body: &[u8]) -> Outcome {
    if path == ACTIVATE {
        let implements = [NETWORK_PLUGIN_ENDPOINT_TYPE, PLUGIN_ENDPOINT_TYPE];
        let implements = implements.map(ToOwned::to_owned).to_vec();
        return done(Ok(Manifest { implements }));
    }
    if let Some(call) = path.strip_prefix(network::PATH) {
        return dispatch_network(plugin, call, path, body).await;
    }
    if let Some(call) = path.strip_prefix(ipam::PATH) {
        return dispatch_ipam(&plugin.ipam, call, path, body).await;
    }
    Outcome::NotACall
}

/// Decodes the body, or returns `Outcome::Malformed` from the calling function.
macro_rules! decoded {
    ($path:expr, $body:expr) => {
        match decode($path, $body) {
            Ok(request) => request,
            Err(error) => return Outcome::Malformed(error),
        }
    };
}

async fn dispatch_network(plugin: &Arc<Plugin>, call: &str, path: &str, body: &[u8]) -> Outcome {
    match call {
        "GetCapabilities" => done(Ok(plugin.network_capabilities())),
        "AllocateNetwork" => done(plugin.allocate_network(decoded!(path, body)).await),
        "FreeNetwork" => empty(plugin.deletions.free_network(decoded!(path, body)).await),
        "CreateNetwork" => empty(plugin.create_network(decoded!(path, body)).await),
        "DeleteNetwork" => empty(plugin.delete_network(decoded!(path, body)).await),
        "CreateEndpoint" => done(plugin.endpoints.create_endpoint(decoded!(path, body)).await),
        "DeleteEndpoint" => empty(plugin.endpoints.delete_endpoint(decoded!(path, body)).await),
        "EndpointOperInfo" => {
            done(plugin.endpoints.endpoint_oper_info(&decoded!(path, body)).await)
        }
        "Join" => done(plugin.endpoints.join(decoded!(path, body)).await),
        "Leave" => empty(plugin.endpoints.leave(decoded!(path, body)).await),
        "ProgramExternalConnectivity" => {
            empty(plugin.endpoints.program_external_connectivity(decoded!(path, body)).await)
        }
        "RevokeExternalConnectivity" => {
            empty(plugin.endpoints.revoke_external_connectivity(decoded!(path, body)).await)
        }
        "DiscoverNew" => empty(plugin.discover_new(&decoded!(path, body))),
        "DiscoverDelete" => empty(plugin.discover_delete(&decoded!(path, body))),
        _ => Outcome::NotACall,
    }
}

async fn dispatch_ipam(driver: &IpamDriver, call: &str, path: &str, body: &[u8]) -> Outcome {
    match call {
        "GetCapabilities" => done(Ok(IpamDriver::ipam_capabilities())),
        "GetDefaultAddressSpaces" => done(Ok(IpamDriver::address_spaces())),
        "RequestPool" => done(driver.request_pool(decoded!(path, body)).await),
        "ReleasePool" => empty(driver.release_pool(decoded!(path, body)).await),
        "RequestAddress" => done(driver.request_address(decoded!(path, body)).await),
        "ReleaseAddress" => empty(driver.release_address(decoded!(path, body)).await),
        _ => Outcome::NotACall,
    }
}

/// Decodes a request body. An empty body, which the engine may send when it retries a call, is
/// decoded as `{}`.
fn decode<T: DeserializeOwned>(path: &str, body: &[u8]) -> Answer<T> {
    let body = if body.iter().all(u8::is_ascii_whitespace) { b"{}" } else { body };
    serde_json::from_slice(body)
        .map_err(|error| AgentError::invalid(format!("invalid request body for `{path}`: {error}")))
}

fn done<T: Serialize>(answer: Answer<T>) -> Outcome {
    match answer {
        Ok(answer) => Outcome::Done(encode(&answer)),
        Err(error) => Outcome::Failed(error),
    }
}

fn empty(answer: Answer<()>) -> Outcome {
    done(answer.map(|()| Empty {}))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("messages have text keys only")
}

/// Formats an error as one line for the engine. The hint names Docker's options.
fn in_one_line(error: &AgentError) -> String {
    let hint = if let ErrorCode::MtuTooLarge { maximum } = error.code {
        Some(format!("use at most {maximum}, or omit {DOCKER_MTU_OPTION}"))
    } else {
        error.hint.clone()
    };
    match hint {
        Some(hint) => format!("{} (hint: {hint})", error.message),
        None => error.message.clone(),
    }
}

/// An error with both fields, because the caller's protocol is unknown.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Refusal<'t> {
    err: &'t str,
    error: &'t str,
}

fn refuse(status: StatusCode, text: &str) -> Response<Full<Bytes>> {
    json_response(status, encode(&Refusal { err: text, error: text }))
}

fn json_response(status: StatusCode, json: Vec<u8>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(json)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    response
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Mutex;
    use std::time::Instant;

    use hyper::rt::Sleep;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// A timer that records the requested durations.
    struct RecordingTimer(Arc<Mutex<Vec<Duration>>>);

    impl Timer for RecordingTimer {
        fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
            self.0.lock().unwrap().push(duration);
            TokioTimer::new().sleep(duration)
        }

        fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
            self.sleep(deadline.saturating_duration_since(Instant::now()))
        }
    }

    #[tokio::test]
    async fn an_idle_connection_outlives_the_30_seconds_that_engines_keep_it() {
        let noted = Arc::new(Mutex::new(Vec::new()));
        let (mut engine, plugin) = tokio::io::duplex(4096);
        let answer = async |_| Ok::<_, !>(Response::new(Full::new(Bytes::from("{}"))));
        let connection = connections(RecordingTimer(noted.clone()))
            .serve_connection(TokioIo::new(plugin), service_fn(answer));
        let calls = async {
            for _ in 0..2 {
                engine.write_all(b"POST / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
                let mut answer = [0; 4096];
                assert!(engine.read(&mut answer).await.unwrap() > 0);
            }
            drop(engine);
        };
        let (_, ()) = tokio::join!(connection, calls);
        let noted = noted.lock().unwrap();
        let engines = Duration::from_secs(30);
        assert!(noted.len() >= 2 && noted.iter().all(|wait| *wait > engines), "{noted:?}");
    }
}
