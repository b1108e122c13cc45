//! A Unix socket listener with a connection limit and graceful shutdown.

use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::rt::{Read, Write};
use hyper::service::HttpService;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weft_agent_client::backoff::Backoff;

use super::access::{self, BindError, Owner, SocketFile};

/// Limits of a listening socket.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Maximum concurrent connections. Further clients wait to be accepted.
    pub connections: usize,
    /// How long shutdown waits for in-flight requests.
    pub drain: Duration,
}

/// A socket, bound and not yet served.
#[derive(Debug)]
pub struct Listening {
    listener: UnixListener,
    file: SocketFile,
    owner: Owner,
}

impl Listening {
    /// Binds the socket (mode 0660), replacing a stale socket file.
    ///
    /// # Errors
    /// Returns [`BindError`] without changing anything.
    pub(crate) fn bind(path: &Path) -> Result<Self, BindError> {
        let (listener, owner) = access::bind(path)?;
        Ok(Self { listener, file: SocketFile(path.to_owned()), owner })
    }

    /// Returns the socket's path.
    pub(crate) fn path(&self) -> &Path {
        &self.file.0
    }

    /// Returns the socket's user and group.
    pub(crate) const fn owner(&self) -> Owner {
        self.owner
    }

    /// Runs `serve` for each connection until `stop`, then removes the socket and drains open
    /// connections. `serve` rejects a connection by returning `None`.
    pub(crate) async fn run<F>(
        self,
        bounds: Bounds,
        stop: CancellationToken,
        serve: impl Fn(UnixStream) -> Option<F>,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let socket = self.path().display().to_string();
        let accept = |context: &mut Context<'_>| self.listener.poll_accept(context);
        let each = |(stream, _)| serve(stream);
        let mut serving = serve_each(&socket, accept, bounds, &stop, each).await;
        drop(self.listener);
        drop(self.file);
        let drained = async { while serving.join_next().await.is_some() {} };
        if tokio::time::timeout(bounds.drain, drained).await.is_err() {
            tracing::warn!(socket, "shutdown timed out; aborting in-flight requests");
        }
    }
}

/// Accepts connections until `stop`, and runs `serve` for each. Returns the tasks of the
/// connections that are still open.
pub async fn serve_each<S, F>(
    socket: &str,
    accept: impl Fn(&mut Context<'_>) -> Poll<io::Result<S>>,
    bounds: Bounds,
    stop: &CancellationToken,
    serve: impl Fn(S) -> Option<F>,
) -> JoinSet<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let connections = Arc::new(Semaphore::new(bounds.connections));
    let mut serving = JoinSet::new();
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));
    loop {
        let permit = tokio::select! {
            () = stop.cancelled() => return serving,
            permit = Arc::clone(&connections).acquire_owned() => permit,
        };
        let accepted = tokio::select! {
            () = stop.cancelled() => return serving,
            accepted = poll_fn(&accept) => accepted,
            Some(_) = serving.join_next() => continue,
        };
        match accepted {
            Ok(connection) => {
                backoff.reset();
                if let Some(served) = serve(connection) {
                    serving.spawn(async move {
                        let _permit = permit;
                        served.await;
                    });
                }
            }
            Err(error) => {
                // Most likely out of file descriptors. Wait for some to be closed.
                tracing::warn!(socket, %error, "cannot accept connection");
                backoff.wait().await;
            }
        }
    }
}

/// Serves a connection until it closes. After `stop`, only the in-flight request completes.
pub async fn drive<I, B, S>(
    connection: hyper::server::conn::http1::Connection<I, S>,
    stop: CancellationToken,
) where
    I: Read + Write + Unpin,
    B: Body + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    S: HttpService<Incoming, ResBody = B>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection failed");
    }
}
