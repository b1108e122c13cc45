//! Serves `GET /metrics` on a TCP address or a Unix socket.

use std::io::ErrorKind;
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
use weft_agent_client::backoff::Backoff;
use weft_agent_client::config::MetricsAt;
use weft_agent_client::failure::Failure;
use weft_datapath::watch::Changes;

use super::Metrics;
use crate::control::{BindError, Bounds, Listening, drive, serve_each};
use crate::runtime::connection_slots::ConnectionSlots;

/// Maximum number of TCP connections, which anyone may open.
const TCP_CONNECTIONS_MAX: usize = 256;
/// Limits of the Unix socket. They are low because there are few scrapers, each with one
/// connection.
const BOUNDS: Bounds = Bounds { connections: 64, drain: Duration::from_secs(1) };
/// Keep-alive timeout. Prometheus scrapes at least once a minute.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// Maximum lifetime of a connection, even if the client stops reading. Prometheus reconnects.
const CONNECTION_MAX: Duration = Duration::from_secs(600);
/// Time limit for collecting the metrics of one scrape. It equals Prometheus' default scrape
/// timeout.
const READ_MAX: Duration = Duration::from_secs(10);

/// The metrics listener, bound but not yet serving.
#[derive(Debug)]
pub(crate) enum MetricsServer {
    /// A TCP listener.
    Address(TcpListener, SocketAddr),
    /// An address that was unavailable when the agent started.
    Unbound(SocketAddr),
    /// A Unix socket.
    Socket(Listening),
}

impl MetricsServer {
    /// Binds the listener.
    ///
    /// # Errors
    /// The address or path is in use, or the operating system refuses it.
    pub(crate) async fn bind(at: &MetricsAt) -> Result<Self, Failure> {
        let hint = "choose another address with `--metrics`, or omit the flag";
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
    pub(crate) async fn run(self, source: Arc<Metrics>, stop: CancellationToken) {
        let router = router(source);
        let (listener, at) = match self {
            Self::Address(listener, at) => (listener, at),
            Self::Unbound(at) => match stop.run_until_cancelled(bind_when_available(at)).await {
                Some(listener) => (listener, at),
                None => return,
            },
            Self::Socket(listening) => {
                tracing::info!(socket = %listening.path().display(), "metrics ready");
                let each_stop = stop.clone();
                let serve = move |stream| Some(answer(stream, router.clone(), each_stop.clone()));
                listening.run(BOUNDS, stop, serve).await;
                return;
            }
        };
        tracing::info!(%at, "metrics ready");
        let slots = ConnectionSlots::new(TCP_CONNECTIONS_MAX);
        let serve = |(stream, from): (_, SocketAddr)| {
            Some(slots.admit(from.ip(), answer(stream, router.clone(), stop.clone())))
        };
        let bounds = Bounds { connections: TCP_CONNECTIONS_MAX + 1, ..BOUNDS };
        let at = at.to_string();
        let accept = |context: &mut std::task::Context<'_>| listener.poll_accept(context);
        drop(serve_each(&at, accept, bounds, &stop, serve).await);
    }
}

async fn bind_when_available(at: SocketAddr) -> TcpListener {
    let mut addresses = Changes::of_addresses().ok();
    let mut backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
    loop {
        match (TcpListener::bind(at).await, &mut addresses) {
            (Ok(listener), _) => return listener,
            (Err(error), Some(addresses)) if error.kind() == ErrorKind::AddrNotAvailable => {
                addresses.next().await;
            }
            // No event announces that another program has released the port.
            (Err(_), _) => backoff.wait().await,
        }
    }
}

fn router(source: Arc<Metrics>) -> Router {
    let elsewhere = async || (StatusCode::NOT_FOUND, "not found; use /metrics\n");
    Router::new().route("/metrics", get(metrics)).fallback(elsewhere).with_state(source)
}

async fn metrics(State(source): State<Arc<Metrics>>) -> Response {
    let unavailable = |why: String| (StatusCode::SERVICE_UNAVAILABLE, why).into_response();
    match tokio::time::timeout(READ_MAX, source.read_metrics()).await {
        Ok(Ok(page)) => match page.text() {
            Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
            Err(error) => unavailable(format!("cannot encode the metrics: {error}\n")),
        },
        Ok(Err(error)) => unavailable(format!("{error}\n")),
        Err(_) => unavailable(format!(
            "collecting the metrics timed out after {} s\n",
            READ_MAX.as_secs()
        )),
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
        .half_close(true)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    drop(tokio::time::timeout(CONNECTION_MAX, drive(connection, stop)).await);
}
