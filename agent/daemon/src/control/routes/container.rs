//! `/containers`.

use axum::extract::State;
use weft_api::control::ContainerQuery;

use crate::control::extract::Asked;
use crate::control::respond::{Reply, found};
use crate::control::server::Context;

pub(crate) async fn list(
    State(context): State<Context>,
    Asked(query): Asked<ContainerQuery>,
) -> Reply {
    found(&context, context.api.containers(query)).await
}
