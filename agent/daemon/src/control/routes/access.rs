//! Exposed networks, and services with published ports or fixed addresses.

use std::sync::Arc;

use axum::extract::State;
use weft_agent_client::access::{ExposeRequest, Locality, ServiceSpec};
use weft_api::control::{ControlError, ErrorKind};

use crate::control::extract::{Body, PathParams};
use crate::control::respond::{Reply, created, done, found};
use crate::control::server::Context;
use crate::control::{AccessApi, Answer, NetworkRef};

fn access(context: &Context) -> Answer<Arc<dyn AccessApi>> {
    let missing =
        || ControlError::new(ErrorKind::NotImplemented, "this agent cannot expose networks");
    context.api.access().ok_or_else(missing)
}

pub(crate) async fn list(State(context): State<Context>) -> Reply {
    found(&context, access(&context)?.exposures()).await
}

pub(crate) async fn expose(
    State(context): State<Context>,
    PathParams(network): PathParams<String>,
    Body(request): Body<ExposeRequest>,
) -> Reply {
    found(&context, access(&context)?.expose(NetworkRef::new(network), request)).await
}

pub(crate) async fn unexpose(
    State(context): State<Context>,
    PathParams(network): PathParams<String>,
) -> Reply {
    done(&context, access(&context)?.unexpose(NetworkRef::new(network))).await
}

pub(crate) async fn create_service(
    State(context): State<Context>,
    Body(spec): Body<ServiceSpec>,
) -> Reply {
    created(&context, access(&context)?.create_service(spec)).await
}

pub(crate) async fn locality(
    State(context): State<Context>,
    PathParams((network, service)): PathParams<(NetworkRef, String)>,
) -> Reply {
    found(&context, access(&context)?.locality(network, service)).await
}

pub(crate) async fn set_locality(
    State(context): State<Context>,
    PathParams((network, service)): PathParams<(NetworkRef, String)>,
    Body(new): Body<Locality>,
) -> Reply {
    found(&context, access(&context)?.set_locality(network, service, new)).await
}
