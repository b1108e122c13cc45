//! Network policies and flows.

use std::sync::Arc;

use axum::extract::State;
use weft_agent_client::policy::{ApplyRequest, CheckRequest, FlowQuery, LearnRequest};
use weft_api::control::{ControlError, ErrorKind};

use crate::control::extract::{Body, PathParams, QueryParams};
use crate::control::respond::{Reply, found};
use crate::control::server::Context;
use crate::control::{Answer, NetworkRef, PolicyApi};

fn policies(context: &Context) -> Answer<Arc<dyn PolicyApi>> {
    let missing = || ControlError::new(ErrorKind::NotImplemented, "this agent has no policies");
    context.api.policies().ok_or_else(missing)
}

pub(crate) async fn list(State(context): State<Context>) -> Reply {
    found(&context, policies(&context)?.list()).await
}

pub(crate) async fn apply(
    State(context): State<Context>,
    Body(request): Body<ApplyRequest>,
) -> Reply {
    found(&context, policies(&context)?.apply(request)).await
}

pub(crate) async fn inspect(
    State(context): State<Context>,
    PathParams((network, name)): PathParams<(String, String)>,
) -> Reply {
    found(&context, policies(&context)?.inspect(NetworkRef::new(network), name)).await
}

pub(crate) async fn remove(
    State(context): State<Context>,
    PathParams((network, name)): PathParams<(String, String)>,
) -> Reply {
    found(&context, policies(&context)?.remove(NetworkRef::new(network), name)).await
}

pub(crate) async fn check(
    State(context): State<Context>,
    PathParams(network): PathParams<String>,
    Body(request): Body<CheckRequest>,
) -> Reply {
    found(&context, policies(&context)?.check(NetworkRef::new(network), request)).await
}

pub(crate) async fn audit(
    State(context): State<Context>,
    PathParams(network): PathParams<String>,
) -> Reply {
    found(&context, policies(&context)?.audit(NetworkRef::new(network))).await
}

pub(crate) async fn learn(
    State(context): State<Context>,
    PathParams(network): PathParams<String>,
    Body(request): Body<LearnRequest>,
) -> Reply {
    found(&context, policies(&context)?.learn(NetworkRef::new(network), request)).await
}

pub(crate) async fn flows(
    State(context): State<Context>,
    QueryParams(query): QueryParams<FlowQuery>,
) -> Reply {
    found(&context, policies(&context)?.flows(query)).await
}
