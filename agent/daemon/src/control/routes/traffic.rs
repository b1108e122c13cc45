//! `/traffic`.

use axum::extract::State;

use crate::control::respond::{Reply, found};
use crate::control::server::Context;

pub(crate) async fn read(State(context): State<Context>) -> Reply {
    found(&context, context.api.traffic()).await
}
