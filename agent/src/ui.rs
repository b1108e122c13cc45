//! The server of the web UI: its static files and a read-only proxy for the agent's API.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::stream;
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::timeout;
use weft_agent_client::client::{Client, ClientError};
use weft_agent_client::policy::CheckRequest;
use weft_agent_daemon::control::{Refusal, Reply};
use weft_agent_diagnostics::doctor::causes::problems;
use weft_api::control::{AgentError, EventQuery, ListFilter, Secret, TraceRequest};

/// The content security policy: the UI may only load its own files.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

/// How long a client may take to send a request's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
const BODY_BYTES_MAX: usize = 2 << 20;

/// The static files: path, media type and content.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html", include_str!("ui/page.html")),
    ("/map.css", "text/css", include_str!("ui/map.css")),
    ("/page.css", "text/css", include_str!("ui/page.css")),
    ("/addresses.js", "text/javascript", include_str!("ui/addresses.js")),
    ("/api.js", "text/javascript", include_str!("ui/api.js")),
    ("/application.js", "text/javascript", include_str!("ui/application.js")),
    ("/cluster.js", "text/javascript", include_str!("ui/cluster.js")),
    ("/columns.js", "text/javascript", include_str!("ui/columns.js")),
    ("/containers.js", "text/javascript", include_str!("ui/containers.js")),
    ("/details.js", "text/javascript", include_str!("ui/details.js")),
    ("/diagram.js", "text/javascript", include_str!("ui/diagram.js")),
    ("/dom.js", "text/javascript", include_str!("ui/dom.js")),
    ("/events.js", "text/javascript", include_str!("ui/events.js")),
    ("/findings.js", "text/javascript", include_str!("ui/findings.js")),
    ("/flows.js", "text/javascript", include_str!("ui/flows.js")),
    ("/graph.js", "text/javascript", include_str!("ui/graph.js")),
    ("/hosts.js", "text/javascript", include_str!("ui/hosts.js")),
    ("/layout.js", "text/javascript", include_str!("ui/layout.js")),
    ("/links.js", "text/javascript", include_str!("ui/links.js")),
    ("/map.js", "text/javascript", include_str!("ui/map.js")),
    ("/networks.js", "text/javascript", include_str!("ui/networks.js")),
    ("/observed.js", "text/javascript", include_str!("ui/observed.js")),
    ("/outages.js", "text/javascript", include_str!("ui/outages.js")),
    ("/page.js", "text/javascript", include_str!("ui/page.js")),
    ("/policies.js", "text/javascript", include_str!("ui/policies.js")),
    ("/problems.js", "text/javascript", include_str!("ui/problems.js")),
    ("/route.js", "text/javascript", include_str!("ui/route.js")),
    ("/services.js", "text/javascript", include_str!("ui/services.js")),
    ("/text.js", "text/javascript", include_str!("ui/text.js")),
    ("/topology.js", "text/javascript", include_str!("ui/topology.js")),
    ("/trace.js", "text/javascript", include_str!("ui/trace.js")),
    ("/verdict.js", "text/javascript", include_str!("ui/verdict.js")),
    ("/workloads.js", "text/javascript", include_str!("ui/workloads.js")),
];

/// The web UI server's state: a client for the agent, and the digest of the UI's access token.
struct UiState {
    client: Client,
    token: [u8; 32],
}

type Shared = State<Arc<UiState>>;

/// Builds a router from rows of the form `method "path" (extractors) => call of the agent;`.
macro_rules! proxied {
    ($client:ident; $($method:ident $path:literal ($($input:tt)*) => $call:expr;)*) => {
        Router::new()$(.route($path, $method(async |State(page): Shared, $($input)*| {
            let $client = &page.client;
            json_reply($call.await)
        })))*
    };
}

/// Returns the web UI's routes, for the loopback interface. API requests need the token.
pub fn routes(client: Client, token: &Secret) -> Router {
    let page = Arc::new(UiState { client, token: digest(token.reveal()) });
    let api = proxied! { client;
        get "/status" () => client.status();
        get "/members" () => client.members();
        get "/paths" () => client.paths();
        get "/networks" () => client.networks(&ListFilter::default());
        get "/traffic" () => client.traffic();
        get "/doctor" () => client.local_doctor();
        get "/flows" () => client.flows(&Default::default());
        get "/exposures" () => client.exposures();
        get "/policies" () => client.policies();
        get "/networks/{network}/policies/{name}" (Path((network, name)): Path<(String, String)>)
            => client.policy(&network, &name);
        post "/networks/{network}/policy-check"
            (Path(network): Path<String>, Json(request): Json<CheckRequest>)
            => client.check_policy(&network, &request);
        get "/cluster/inventory" () => client.inventory();
        get "/cluster/containers" () => client.containers(&Default::default());
        get "/cluster/services" () => client.services(&Default::default());
        get "/cluster/expected-services" () => client.expected_services();
        get "/cluster/connections" () => client.connections();
        get "/cluster/doctor" () => doctor(client);
        post "/cluster/trace" (Json(request): Json<TraceRequest>) => client.trace(&request);
    };
    let api = api
        .route("/events/follow", get(events))
        .layer(from_fn_with_state(page.clone(), with_token));
    let with_file = |router: Router<_>, (path, kind, text)| {
        router.route(path, get(async move || file(kind, text)))
    };
    FILES
        .iter()
        .copied()
        .fold(Router::new(), with_file)
        .nest("/api", api)
        .layer(from_fn(check_host))
        .layer(map_response(async |response: Response| (HEADERS, response)))
        .with_state(page)
}

/// Returns the results of `weft doctor --cluster`, and the problems that the command prints.
async fn doctor(client: &Client) -> Result<Value, ClientError> {
    let checks = client.doctor(&Default::default()).await?.checks;
    Ok(json!({ "problems": problems(&checks), "checks": checks }))
}

fn file(kind: &str, text: &'static str) -> Response {
    ([(header::CONTENT_TYPE, format!("{kind}; charset=utf-8"))], text).into_response()
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token.as_bytes()).into()
}

/// Refuses other host names, to prevent DNS rebinding. Any port is allowed, for SSH port
/// forwarding.
async fn check_host(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let name = host.map(|host| host.rsplit_once(':').map_or(host, |(name, _)| name));
    if name.is_some_and(|name| ["127.0.0.1", "localhost"].contains(&name)) {
        return next.run(request).await;
    }
    let error = AgentError::forbidden("the Host header must be 127.0.0.1 or localhost")
        .with_hint("open the address that `weft ui` has printed");
    Refusal::from(error).into_response()
}

async fn with_token(State(page): Shared, request: Request, next: Next) -> Response {
    let given = request.headers().get(header::AUTHORIZATION).and_then(|given| given.to_str().ok());
    let given = given.and_then(|given| given.strip_prefix("Bearer "));
    // Compare digests, so that timing reveals nothing about the token.
    if given.is_some_and(|given| digest(given) == page.token) {
        let (head, body) = request.into_parts();
        return match timeout(BODY_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await {
            Ok(Ok(body)) => next.run(Request::from_parts(head, body.into())).await,
            Ok(Err(_)) => StatusCode::PAYLOAD_TOO_LARGE.into_response(),
            Err(_) => StatusCode::REQUEST_TIMEOUT.into_response(),
        };
    }
    let error = AgentError::forbidden("this request needs the token that `weft ui` printed");
    Refusal::with_status(StatusCode::UNAUTHORIZED, error).into_response()
}

fn json_reply<T: Serialize>(answer: Result<T, ClientError>) -> Reply {
    answer.map(|value| Json(value).into_response()).map_err(refused)
}

fn refused(error: ClientError) -> Refusal {
    let hint = error.hint();
    let error = match error {
        ClientError::Refused(error) => error,
        ClientError::Socket { .. } | ClientError::Broken { .. } => {
            AgentError::unavailable(error.to_string())
        }
    };
    AgentError { hint, ..error }.into()
}

/// Streams one JSON line per event, until either side disconnects.
async fn events(State(page): Shared, Query(query): Query<EventQuery>) -> Reply {
    let events = page.client.follow_events(&query).await.map_err(refused)?;
    let lines = stream::try_unfold(events, async |mut events| {
        let Some(event) = events.next().await? else { return Ok(None) };
        let mut line = serde_json::to_vec(&event).unwrap_or_default();
        line.push(b'\n');
        Ok::<_, ClientError>(Some((Bytes::from(line), events)))
    });
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}
