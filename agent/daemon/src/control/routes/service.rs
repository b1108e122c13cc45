//! `/services`, and the services of one network.

use axum::extract::State;
use weft_api::control::{ServiceCreate, ServiceQuery};

use crate::control::NetworkRef;
use crate::control::extract::{Body, PathParams, QueryParams};
use crate::control::respond::{Reply, created, done, found};
use crate::control::server::Context;

pub(crate) async fn list(
    State(context): State<Context>,
    QueryParams(query): QueryParams<ServiceQuery>,
) -> Reply {
    found(&context, context.api.services(query)).await
}

pub(crate) async fn create(
    State(context): State<Context>,
    Body(request): Body<ServiceCreate>,
) -> Reply {
    created(&context, context.api.create_service(request)).await
}

pub(crate) async fn remove(
    State(context): State<Context>,
    PathParams((network, service)): PathParams<(String, String)>,
) -> Reply {
    done(&context, context.api.delete_service(NetworkRef::new(network), service)).await
}
