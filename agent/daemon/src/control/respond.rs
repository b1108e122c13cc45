//! Converts operation results to HTTP responses.

use std::future::Future;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde::Serialize;
use tokio::sync::mpsc;
use weft_api::control::{AgentError, Answer, ErrorKind, WatchLine};

use crate::control::server::Context;

/// An error response. The status follows from the error's kind, unless HTTP has a more specific one
/// (415, 413, 405).
#[derive(Debug)]
pub struct Refusal {
    status: StatusCode,
    error: AgentError,
}

impl Refusal {
    /// Uses this HTTP status instead of the default for the error.
    pub const fn with_status(status: StatusCode, error: AgentError) -> Self {
        Self { status, error }
    }
}

impl From<AgentError> for Refusal {
    fn from(error: AgentError) -> Self {
        let status = StatusCode::from_u16(error.kind().status());
        Self { status: status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), error }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.status, Json(self.error)).into_response()
    }
}

/// The result of a handler.
pub type Reply = Result<Response, Refusal>;

/// Runs an operation with the operation timeout.
async fn bounded<T>(
    context: &Context,
    operation: impl Future<Output = Answer<T>>,
) -> Result<T, Refusal> {
    match tokio::time::timeout(context.limits.operation, operation).await {
        Ok(answer) => answer.map_err(Into::into),
        Err(_) => Err(AgentError::new(
            ErrorKind::Timeout,
            format!("the operation took longer than {} s", context.limits.operation.as_secs()),
        )
        .with_hint("it may still complete; check with `weft status` and `weft members`")
        .into()),
    }
}

/// Responds with 200 and the operation's result.
pub(crate) async fn found<T: Serialize>(
    context: &Context,
    operation: impl Future<Output = Answer<T>>,
) -> Reply {
    bounded(context, operation).await.map(|value| Json(value).into_response())
}

/// Responds with 201 and the created resource.
pub(crate) async fn created<T: Serialize>(
    context: &Context,
    operation: impl Future<Output = Answer<T>>,
) -> Reply {
    bounded(context, operation)
        .await
        .map(|value| (StatusCode::CREATED, Json(value)).into_response())
}

/// Responds with 204.
pub(crate) async fn done(context: &Context, operation: impl Future<Output = Answer<()>>) -> Reply {
    bounded(context, operation).await.map(|()| StatusCode::NO_CONTENT.into_response())
}

/// Streams lines as they arrive, until the channel closes or the agent stops.
pub(crate) async fn streamed<T: Serialize + Send + 'static>(
    context: &Context,
    operation: impl Future<Output = Answer<mpsc::Receiver<WatchLine<T>>>>,
) -> Reply {
    let lines = bounded(context, operation).await?;
    let body = stream::unfold(Some((lines, context.stop.clone())), |state| async move {
        let (mut lines, stop) = state?;
        let line = tokio::select! {
            biased;
            () = stop.cancelled() => Some(WatchLine::Error(
                AgentError::unavailable("the agent is stopping")
                    .with_hint("restart the watch once the agent is running again"),
            )),
            line = lines.recv() => line,
        }?;
        let is_last = matches!(line, WatchLine::Error(_));
        let mut json = serde_json::to_vec(&line).ok()?;
        json.push(b'\n');
        let chunk = Ok::<_, !>(Bytes::from(json));
        Some((chunk, (!is_last).then_some((lines, stop))))
    });
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(body)).into_response())
}
