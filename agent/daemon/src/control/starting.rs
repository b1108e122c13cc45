//! Delays or rejects control requests while the agent restores its state at startup.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tokio::sync::watch;
use tokio::time::timeout;
use weft_api::control::ControlError;

use super::respond::Refusal;

/// Whether the agent has finished starting. If the sender is dropped first, the waiting requests
/// are rejected.
pub(crate) type Started = watch::Receiver<bool>;

/// How long a CNI request waits for the agent to finish starting. The CNI plugin waits equally long
/// for an agent that it cannot reach.
const CNI_STARTUP_TIMEOUT: Duration = Duration::from_millis(900);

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
    ControlError::unavailable("the agent is starting and has not restored its endpoints yet")
        .with_hint("try again in a moment")
        .into()
}
