//! `/cluster`, `/members`, `/trace`, `/traffic`, `/status`, `/doctor`, `/ipam`.

use axum::extract::State;
use weft_api::control::{
    ForgetRequest, InitRequest, JoinRequest, KeyQuery, LeaveRequest, PingRequest, RotateRequest,
    TraceRequest,
};

use crate::control::extract::{Body, NoParams, PathParams, QueryParams};
use crate::control::respond::{Reply, created, done, found};
use crate::control::server::Context;

pub(crate) async fn init(
    State(context): State<Context>,
    Body(request): Body<InitRequest>,
) -> Reply {
    created(&context, context.api.init(request)).await
}

pub(crate) async fn join(
    State(context): State<Context>,
    Body(request): Body<JoinRequest>,
) -> Reply {
    created(&context, context.api.join(request)).await
}

pub(crate) async fn leave(
    State(context): State<Context>,
    Body(request): Body<LeaveRequest>,
) -> Reply {
    done(&context, context.api.leave(request)).await
}

pub(crate) async fn forget(
    State(context): State<Context>,
    Body(request): Body<ForgetRequest>,
) -> Reply {
    found(&context, context.api.forget(request)).await
}

pub(crate) async fn evict(
    State(context): State<Context>,
    Body(request): Body<ForgetRequest>,
) -> Reply {
    found(&context, context.api.evict(request)).await
}

pub(crate) async fn keys(State(context): State<Context>, _: QueryParams<NoParams>) -> Reply {
    found(&context, context.api.keys()).await
}

pub(crate) async fn rotate_key(
    State(context): State<Context>,
    Body(request): Body<RotateRequest>,
) -> Reply {
    found(&context, context.api.rotate_key(request)).await
}

pub(crate) async fn retire_key(
    State(context): State<Context>,
    PathParams(key): PathParams<String>,
    QueryParams(query): QueryParams<KeyQuery>,
) -> Reply {
    done(&context, context.api.retire_key(key, query)).await
}

pub(crate) async fn token(State(context): State<Context>, _: QueryParams<NoParams>) -> Reply {
    found(&context, context.api.token()).await
}

pub(crate) async fn members(State(context): State<Context>, _: QueryParams<NoParams>) -> Reply {
    found(&context, context.api.members()).await
}

pub(crate) async fn ping(
    State(context): State<Context>,
    PathParams(member): PathParams<String>,
    Body(request): Body<PingRequest>,
) -> Reply {
    found(&context, context.api.ping(member, request)).await
}

pub(crate) async fn trace(
    State(context): State<Context>,
    Body(request): Body<TraceRequest>,
) -> Reply {
    found(&context, context.api.trace(request)).await
}

pub(crate) async fn status(State(context): State<Context>, _: QueryParams<NoParams>) -> Reply {
    found(&context, context.api.status()).await
}

pub(crate) async fn doctor(State(context): State<Context>, _: QueryParams<NoParams>) -> Reply {
    found(&context, context.api.doctor()).await
}

pub(crate) async fn ipam(State(context): State<Context>, _: QueryParams<NoParams>) -> Reply {
    found(&context, context.api.ipam()).await
}

pub(crate) async fn traffic(State(context): State<Context>) -> Reply {
    found(&context, context.api.traffic()).await
}
