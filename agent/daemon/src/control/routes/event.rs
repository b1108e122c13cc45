//! `/events`.

use axum::extract::State;
use weft_api::control::EventQuery;

use super::table::stream_lines;
use crate::control::extract::QueryParams;
use crate::control::respond::{Reply, bounded, found};
use crate::control::server::Context;

pub(crate) async fn list(
    State(context): State<Context>,
    QueryParams(query): QueryParams<EventQuery>,
) -> Reply {
    found(&context, context.api.events(query)).await
}

pub(crate) async fn follow(
    State(context): State<Context>,
    QueryParams(query): QueryParams<EventQuery>,
) -> Reply {
    let lines = bounded(&context, context.api.follow_events(query)).await?;
    Ok(stream_lines(lines, context.stop.clone()))
}
