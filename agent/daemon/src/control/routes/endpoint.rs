//! `/networks/{id}/endpoints` and their sandboxes, `/endpoints`, `/attach`, `/detach`,
//! `/containers`.

use axum::extract::State;
use serde::Deserialize;
use weft_api::control::{
    AttachRequest, ContainerQuery, DetachRequest, EndpointCreate, EndpointJoin, ListFilter,
    SandboxId,
};

use crate::control::extract::{Body, NoParams, PathParams, QueryParams};
use crate::control::respond::{Reply, created, done, found};
use crate::control::server::Context;
use crate::control::{EndpointRef, NetworkRef};

/// The query parameters of `/endpoints`: libnetwork's filters and the network.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EndpointQuery {
    #[serde(default)]
    network: Option<NetworkRef>,
    #[serde(default)]
    name: Option<String>,
    #[serde(default, rename = "partial-id")]
    partial_id: Option<String>,
}

pub(crate) async fn list(
    State(context): State<Context>,
    QueryParams(query): QueryParams<EndpointQuery>,
) -> Reply {
    let filter = ListFilter { name: query.name, partial_id: query.partial_id };
    found(&context, context.api.endpoints(query.network, filter)).await
}

pub(crate) async fn inspect(
    State(context): State<Context>,
    PathParams(endpoint): PathParams<EndpointRef>,
    _: QueryParams<NoParams>,
) -> Reply {
    found(&context, context.api.endpoint(None, endpoint)).await
}

pub(crate) async fn list_in(
    State(context): State<Context>,
    PathParams(network): PathParams<NetworkRef>,
    QueryParams(filter): QueryParams<ListFilter>,
) -> Reply {
    found(&context, context.api.endpoints(Some(network), filter)).await
}

pub(crate) async fn create(
    State(context): State<Context>,
    PathParams(network): PathParams<NetworkRef>,
    Body(request): Body<EndpointCreate>,
) -> Reply {
    created(&context, context.api.create_endpoint(network, request)).await
}

pub(crate) async fn inspect_in(
    State(context): State<Context>,
    PathParams((network, endpoint)): PathParams<(NetworkRef, EndpointRef)>,
    _: QueryParams<NoParams>,
) -> Reply {
    found(&context, context.api.endpoint(Some(network), endpoint)).await
}

pub(crate) async fn remove(
    State(context): State<Context>,
    PathParams((network, endpoint)): PathParams<(NetworkRef, EndpointRef)>,
    _: QueryParams<NoParams>,
) -> Reply {
    done(&context, context.api.delete_endpoint(network, endpoint)).await
}

pub(crate) async fn join(
    State(context): State<Context>,
    PathParams((network, endpoint)): PathParams<(NetworkRef, EndpointRef)>,
    Body(request): Body<EndpointJoin>,
) -> Reply {
    created(&context, context.api.join_sandbox(network, endpoint, request)).await
}

pub(crate) async fn leave(
    State(context): State<Context>,
    PathParams((network, endpoint)): PathParams<(NetworkRef, EndpointRef)>,
    Body(_): Body<NoParams>,
) -> Reply {
    done(&context, context.api.leave_sandbox(network, endpoint, None)).await
}

pub(crate) async fn leave_one(
    State(context): State<Context>,
    PathParams((network, endpoint, sandbox)): PathParams<(NetworkRef, EndpointRef, SandboxId)>,
    Body(_): Body<NoParams>,
) -> Reply {
    done(&context, context.api.leave_sandbox(network, endpoint, Some(sandbox))).await
}

pub(crate) async fn attach(
    State(context): State<Context>,
    Body(request): Body<AttachRequest>,
) -> Reply {
    created(&context, context.api.attach(request)).await
}

pub(crate) async fn detach(
    State(context): State<Context>,
    Body(request): Body<DetachRequest>,
) -> Reply {
    done(&context, context.api.detach(request)).await
}

pub(crate) async fn containers(
    State(context): State<Context>,
    QueryParams(query): QueryParams<ContainerQuery>,
) -> Reply {
    found(&context, context.api.containers(query)).await
}
