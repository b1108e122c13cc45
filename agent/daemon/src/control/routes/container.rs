//! `/containers`.

use axum::extract::State;
use weft_api::control::ContainerQuery;

use crate::control::extract::QueryParams;
use crate::control::respond::{Reply, found};
use crate::control::server::Context;

pub(crate) async fn list(
    State(context): State<Context>,
    QueryParams(query): QueryParams<ContainerQuery>,
) -> Reply {
    found(&context, context.api.containers(query)).await
}
