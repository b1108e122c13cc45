//! The control server: accepts connections, checks peer credentials and serves requests. Requests
//! wait or are rejected while the agent restores its state at startup.

use std::path::Path;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weft_api::control::AgentError;

use super::access::{self, BindError, Owner, Peer};
use super::listening::{Bounds, Listening, drive};
use super::respond::Refusal;
use super::routes;

/// How long a CNI request waits for the agent to finish starting. The CNI plugin waits equally long
/// for an agent that it cannot reach.
const CNI_STARTUP_TIMEOUT: Duration = Duration::from_millis(900);

/// Limits of the control server.
#[derive(Debug, Clone, Copy)]
pub struct ServerLimits {
    /// Maximum size of a request body. Garbage collection requests have their own limit.
    pub body_bytes: usize,
    /// Maximum concurrent connections. Further clients wait to be accepted.
    pub connections: usize,
    /// Read timeout, applied separately to a request's headers and body.
    pub read: Duration,
    /// Timeout of an operation.
    pub operation: Duration,
    /// How long shutdown waits for in-flight requests.
    pub drain: Duration,
}

impl Default for ServerLimits {
    /// 1 MiB, 256 connections, 10 s to read, 120 s per operation, 5 s to drain.
    fn default() -> Self {
        Self {
            body_bytes: 1 << 20,
            connections: 256,
            read: Duration::from_secs(10),
            operation: Duration::from_secs(120),
            drain: Duration::from_secs(5),
        }
    }
}

/// State shared by all handlers.
#[derive(Debug, Clone)]
pub struct Context {
    pub(crate) limits: ServerLimits,
    pub(crate) stop: CancellationToken,
}

/// The control socket, bound and not yet served.
#[derive(Debug)]
pub struct Server {
    listening: Listening,
    limits: ServerLimits,
}

impl Server {
    /// Binds the socket (mode 0660), replacing a stale socket file.
    ///
    /// # Errors
    /// Returns [`BindError`], without changing anything, if another agent is listening, the path is
    /// not a socket, or a system call fails.
    pub fn bind(path: &Path, limits: ServerLimits) -> Result<Self, BindError> {
        Ok(Self { listening: Listening::bind(path)?, limits })
    }

    /// Serves until `stop`, then drains in-flight requests and removes the socket. Until `started`
    /// is true, CLI requests wait, and requests from CNI runtimes are rejected after at most a
    /// short wait.
    pub async fn run(
        self,
        api: Router<Context>,
        started: watch::Receiver<bool>,
        stop: CancellationToken,
    ) {
        info!(socket = %self.listening.path().display(), "control socket open");
        let (owner, limits) = (self.listening.owner(), self.limits);
        let open = routes::open(api, Context { limits, stop: stop.clone() }, started);
        let bounds = Bounds { connections: limits.connections, drain: limits.drain };
        let each_stop = stop.clone();
        let each = move |stream| {
            let router = router_for(&stream, owner, &open);
            Some(serve(stream, router, limits, each_stop.clone()))
        };
        self.listening.run(bounds, stop, each).await;
    }
}

/// Selects the router from the peer's credentials.
fn router_for(stream: &UnixStream, owner: Owner, open: &Router) -> Router {
    match stream.peer_cred() {
        Ok(credentials) => {
            let peer = Peer::of(&credentials);
            if access::is_authorized(&peer, owner) {
                return open.clone();
            }
            warn!(uid = peer.uid, gid = peer.gid, "control connection refused");
        }
        Err(error) => warn!(%error, "control connection refused: cannot read peer credentials"),
    }
    routes::closed()
}

async fn serve(stream: UnixStream, router: Router, limits: ServerLimits, stop: CancellationToken) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.read)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    drive(connection, stop).await;
}

/// Whether the agent has finished starting. If the sender is dropped first, the waiting requests
/// are rejected.
pub(crate) type Started = watch::Receiver<bool>;

/// Delays a request until the agent has started, and rejects the request if the wait times out.
///
/// CLI requests wait indefinitely. CNI requests wait briefly, and CNI status requests not at all,
/// because the CNI plugin handles an agent that is not ready.
pub(crate) async fn gate(
    State(mut started): State<Started>,
    request: Request,
    next: Next,
) -> Response {
    let max_wait = match request.uri().path() {
        "/attachments/status" => Duration::ZERO,
        path if is_cni_path(path) => CNI_STARTUP_TIMEOUT,
        _ => Duration::MAX,
    };
    let has_started = *started.borrow()
        || matches!(timeout(max_wait, started.wait_for(|is| *is)).await, Ok(Ok(_)));
    if has_started { next.run(request).await } else { refusal().into_response() }
}

fn is_cni_path(path: &str) -> bool {
    path.strip_prefix("/attachments").is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn refusal() -> Refusal {
    AgentError::unavailable("the agent is starting and has not restored its endpoints yet")
        .with_hint("try again in a moment")
        .into()
}
