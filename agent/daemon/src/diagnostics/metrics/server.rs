//! Serves `GET /metrics` on a TCP address or a Unix socket.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use weft_agent_client::config::MetricsAt;
use weft_agent_client::failure::Failure;

use crate::control::{BindError, Bounds, Listening, drive, serve_each};
use crate::diagnostics::Diagnostics;

/// Few ask, each by one connection.
const BOUNDS: Bounds = Bounds { connections: 64, drain: Duration::from_secs(1) };
/// How long a connection may wait for its next request. Prometheus asks once a minute, or oftener.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// How long one may last, also where nobody reads the answer. Prometheus opens another one then.
const CONNECTION_MAX: Duration = Duration::from_secs(600);
/// As long as Prometheus waits where it is not told otherwise.
const READ_MAX: Duration = Duration::from_secs(10);

/// Where metrics are asked for, bound and not yet served.
#[derive(Debug)]
pub(crate) enum MetricsServer {
    /// At an address.
    Address(TcpListener, SocketAddr),
    /// At a socket of the file system.
    Socket(Listening),
}

impl MetricsServer {
    /// Binds it.
    ///
    /// # Errors
    /// A sentence and a hint when something else is there, or the operating system refuses.
    pub(crate) async fn bind(at: &MetricsAt) -> Result<Self, Failure> {
        let hint = "choose another place with --metrics, or leave it out";
        match at {
            MetricsAt::Address(at) => match TcpListener::bind(at).await {
                Ok(listener) => Ok(Self::Address(listener, *at)),
                Err(error) => Err(Failure::failed(format!("metrics at `{at}`: {error}"))),
            },
            MetricsAt::Socket(path) => Listening::bind(path)
                .map(Self::Socket)
                .map_err(|error: BindError| Failure::failed(format!("metrics: {error}"))),
        }
        .map_err(|failure| failure.with_hint(hint))
    }

    /// Serves until `stop`.
    pub(crate) async fn run(self, diagnostics: Arc<Diagnostics>, stop: CancellationToken) {
        let router = router(diagnostics);
        match self {
            Self::Address(listener, at) => {
                tracing::info!(%at, "metrics ready");
                let serve = |(stream, _)| Some(answer(stream, router.clone(), stop.clone()));
                let at = at.to_string();
                let accept = |context: &mut std::task::Context<'_>| listener.poll_accept(context);
                drop(serve_each(&at, accept, BOUNDS, &stop, serve).await);
            }
            Self::Socket(listening) => {
                tracing::info!(socket = %listening.path().display(), "metrics ready");
                let each_stop = stop.clone();
                let serve = move |stream| Some(answer(stream, router.clone(), each_stop.clone()));
                listening.run(BOUNDS, stop, serve).await;
            }
        }
    }
}

fn router(diagnostics: Arc<Diagnostics>) -> Router {
    let elsewhere = async || (StatusCode::NOT_FOUND, "only /metrics is here\n");
    Router::new().route("/metrics", get(metrics)).fallback(elsewhere).with_state(diagnostics)
}

async fn metrics(State(diagnostics): State<Arc<Diagnostics>>) -> Response {
    let unavailable = |why: String| (StatusCode::SERVICE_UNAVAILABLE, why).into_response();
    match tokio::time::timeout(READ_MAX, diagnostics.read_metrics()).await {
        Ok(Ok(page)) => match page.text() {
            Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
            Err(error) => unavailable(format!("the metrics were not written: {error}\n")),
        },
        Ok(Err(error)) => unavailable(format!("{error}\n")),
        Err(_) => unavailable(format!("not read within {} s\n", READ_MAX.as_secs())),
    }
}

async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    router: Router,
    stop: CancellationToken,
) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    drop(tokio::time::timeout(CONNECTION_MAX, drive(connection, stop)).await);
}
