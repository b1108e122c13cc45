//! Forwards Docker's plugin calls to the agent, and delays them while the agent restarts.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, header};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weft_agent_client::http::Connection;
use weft_api::plugin::MEDIA_TYPE;

/// How long plugin calls wait for the agent, counted from when the agent first became unreachable.
///
/// Calls wait instead of failing, because a failed call from a new Swarm leader stalls the Swarm's
/// network allocation for minutes. The wait is limited, because a waiting call also delays Docker's
/// own networks.
const ABSENCE_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a request or response.
const BODY_BYTES_MAX: usize = 16 << 20;
/// Maximum number of open connections, each of which needs up to two file descriptors. Further
/// connections wait in the socket's backlog.
const CONNECTIONS_MAX: usize = 256;
/// The call that an engine makes when it starts.
const CAPABILITIES: &str = "/NetworkDriver.GetCapabilities";

type Reply = Response<Full<Bytes>>;

struct Proxy {
    agent: PathBuf,
    absent_since: watch::Sender<Option<Instant>>,
}

/// Serves the engine on `socket` until SIGTERM.
pub(super) async fn serve(socket: &Path, agent: PathBuf) -> io::Result<()> {
    // A killed relay leaves its socket behind.
    let _ = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;
    let mut terminate = signal(SignalKind::terminate())?;
    let proxy = Arc::new(Proxy { agent, absent_since: watch::Sender::default() });
    tokio::select! {
        _ = terminate.recv() => {}
        () = proxy.watch_agent() => {}
        () = proxy.accept_connections(&listener) => {}
    }
    Ok(())
}

impl Proxy {
    async fn accept_connections(self: &Arc<Self>, listener: &UnixListener) {
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                Some(_) = connections.join_next() => continue,
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
            };
            match accepted {
                Ok((stream, _)) => {
                    let proxy = self.clone();
                    let service = service_fn(move |request| {
                        let proxy = proxy.clone();
                        async move { Ok::<_, !>(proxy.respond(request).await) }
                    });
                    // Like the agent, respond to a client that has closed its sending side.
                    let mut http = http1::Builder::new();
                    http.half_close(true);
                    connections.spawn(http.serve_connection(TokioIo::new(stream), service));
                }
                Err(error) => {
                    log(&format!("cannot accept a connection: {error}"));
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Reply {
        let path = request.uri().path().to_owned();
        let Some(body) = collect(request.into_body()).await else {
            return failure("the request is truncated or too large");
        };
        let deadline = Instant::now() + ABSENCE_MAX;
        loop {
            // Calls are idempotent, so it is safe to resend a call that the agent did not finish.
            if let Some(response) = self.forward(&path, body.clone()).await {
                return response;
            }
            let since = self.note_absence();
            if let Some(fixed) = fixed_response(&path) {
                return reply(fixed.to_string().into());
            }
            if Instant::now() >= deadline.min(since + ABSENCE_MAX) {
                return failure(
                    "the Weft agent is not running on this node (hint: run `weft doctor` there)",
                );
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn forward(&self, path: &str, body: Bytes) -> Option<Reply> {
        let request =
            Request::post(path).header(header::HOST, "weft").body(Full::new(body)).ok()?;
        let mut agent = Connection::unix(&self.agent).await.ok()?;
        let (head, body) = agent.call(request, BODY_BYTES_MAX).await.ok()?.into_parts();
        let mut response = reply(body);
        *response.status_mut() = head.status;
        Some(response)
    }

    /// Records that the agent is unreachable, and returns the time at which it first became
    /// unreachable.
    fn note_absence(&self) -> Instant {
        let mut since = Instant::now();
        self.absent_since.send_modify(|known| since = *known.get_or_insert(since));
        since
    }

    /// Polls an unreachable agent until it responds. The poll is a `GetCapabilities` call, which
    /// also notifies the agent that a Docker Engine is running.
    async fn watch_agent(&self) {
        let mut absence = self.absent_since.subscribe();
        while absence.wait_for(Option::is_some).await.is_ok() {
            log("waiting for the agent");
            while self.forward(CAPABILITIES, Bytes::new()).await.is_none() {
                sleep(RETRY_INTERVAL).await;
            }
            self.absent_since.send_replace(None);
            log("the agent responds");
        }
    }
}

/// Returns a built-in response to a call that Docker makes at startup, for use while the agent is
/// down. If such a call failed, Docker would lack the driver until its next restart.
fn fixed_response(path: &str) -> Option<Value> {
    Some(match path {
        "/Plugin.Activate" => json!({"Implements": ["NetworkDriver", "IpamDriver"]}),
        CAPABILITIES => json!({"Scope": "global", "ConnectivityScope": "global"}),
        "/IpamDriver.GetCapabilities" => {
            json!({"RequiresMACAddress": true, "RequiresRequestReplay": false})
        }
        "/IpamDriver.GetDefaultAddressSpaces" => json!({
            "LocalDefaultAddressSpace": "weft-local", "GlobalDefaultAddressSpace": "weft-global",
        }),
        "/NetworkDriver.DiscoverNew" | "/NetworkDriver.DiscoverDelete" => json!({}),
        _ => return None,
    })
}

async fn collect(body: Incoming) -> Option<Bytes> {
    Some(Limited::new(body, BODY_BYTES_MAX).collect().await.ok()?.to_bytes())
}

/// Network drivers return errors in `Err`, and IPAM drivers in `Error`.
fn failure(text: &str) -> Reply {
    reply(json!({"Err": text, "Error": text}).to_string().into())
}

fn reply(body: Bytes) -> Reply {
    let mut response = Response::new(Full::new(body));
    let media_type = header::HeaderValue::from_static(MEDIA_TYPE);
    response.headers_mut().insert(header::CONTENT_TYPE, media_type);
    response
}

/// Writes to the engine's log.
pub(super) fn log(text: &str) {
    let _ = writeln!(io::stdout(), "weft-relay: {text}");
}
