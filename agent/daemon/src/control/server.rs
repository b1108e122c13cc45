//! The control server: accepts connections, checks peer credentials and serves requests.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::control::access::{self, BindError, Owner, Peer};
use crate::control::listening::{Bounds, Listening, drive};
use crate::control::{ControlApi, routes};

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
#[doc(hidden)]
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
        api: Arc<dyn ControlApi>,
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
