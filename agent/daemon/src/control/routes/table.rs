//! `/networks/{id}/tables` and `/networks/{id}/watch`.

use axum::body::{Body as HttpBody, Bytes};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use weft_api::control::{ControlError, EntryCreate, EntryUpdate, WatchLine, WatchQuery};

use crate::control::NetworkRef;
use crate::control::extract::{Body, NoParams, PathParams, QueryParams};
use crate::control::respond::{Reply, bounded, created, done, found};
use crate::control::server::Context;

pub(crate) async fn tables(
    State(context): State<Context>,
    PathParams(network): PathParams<NetworkRef>,
    _: QueryParams<NoParams>,
) -> Reply {
    found(&context, context.api.tables(network)).await
}

pub(crate) async fn entries(
    State(context): State<Context>,
    PathParams((network, table)): PathParams<(NetworkRef, String)>,
    _: QueryParams<NoParams>,
) -> Reply {
    found(&context, context.api.entries(network, table)).await
}

pub(crate) async fn create(
    State(context): State<Context>,
    PathParams((network, table)): PathParams<(NetworkRef, String)>,
    Body(request): Body<EntryCreate>,
) -> Reply {
    created(&context, context.api.create_entry(network, table, request)).await
}

pub(crate) async fn entry(
    State(context): State<Context>,
    PathParams((network, table, key)): PathParams<(NetworkRef, String, String)>,
    _: QueryParams<NoParams>,
) -> Reply {
    found(&context, context.api.entry(network, table, key)).await
}

pub(crate) async fn update(
    State(context): State<Context>,
    PathParams((network, table, key)): PathParams<(NetworkRef, String, String)>,
    Body(request): Body<EntryUpdate>,
) -> Reply {
    found(&context, context.api.update_entry(network, table, key, request)).await
}

pub(crate) async fn remove(
    State(context): State<Context>,
    PathParams((network, table, key)): PathParams<(NetworkRef, String, String)>,
    _: QueryParams<NoParams>,
) -> Reply {
    done(&context, context.api.delete_entry(network, table, key)).await
}

pub(crate) async fn watch(
    State(context): State<Context>,
    PathParams(network): PathParams<NetworkRef>,
    QueryParams(query): QueryParams<WatchQuery>,
) -> Reply {
    let lines = bounded(&context, context.api.watch(network, query)).await?;
    Ok(stream_lines(lines, context.stop.clone()))
}

/// Streams lines as they arrive, until the channel closes or the agent stops.
pub(crate) fn stream_lines<T: Serialize + Send + 'static>(
    lines: mpsc::Receiver<WatchLine<T>>,
    stop: CancellationToken,
) -> Response {
    let body = stream::unfold(Some((lines, stop)), |state| async move {
        let (mut lines, stop) = state?;
        let line = tokio::select! {
            biased;
            () = stop.cancelled() => Some(WatchLine::Error(
                ControlError::unavailable("the agent is stopping")
                    .with_hint("restart the watch once the agent is running again"),
            )),
            line = lines.recv() => line,
        }?;
        let is_last = matches!(line, WatchLine::Error(_));
        let mut json = serde_json::to_vec(&line).ok()?;
        json.push(b'\n');
        let chunk = Ok::<_, std::convert::Infallible>(Bytes::from(json));
        Some((chunk, (!is_last).then_some((lines, stop))))
    });
    ([(header::CONTENT_TYPE, "application/x-ndjson")], HttpBody::from_stream(body)).into_response()
}
