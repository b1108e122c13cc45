//! `/networks` and `/networks/{id}`.

use axum::extract::State;
use serde::Deserialize;
use weft_api::control::{ListFilter, NetworkCreate, NetworkCreateQuery};

use crate::control::extract::{Body, PathParams, QueryParams};
use crate::control::respond::{Reply, created, done, found};
use crate::control::server::Context;
use crate::control::{Detail, HeldByEngine, NetworkRef};

/// The query parameters of a request that inspects one network.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct InspectQuery {
    #[serde(default)]
    verbose: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RemoveQuery {
    force: bool,
}

pub(crate) async fn list(
    State(context): State<Context>,
    QueryParams(filter): QueryParams<ListFilter>,
) -> Reply {
    found(&context, context.api.networks(filter)).await
}

pub(crate) async fn create(
    State(context): State<Context>,
    QueryParams(query): QueryParams<NetworkCreateQuery>,
    Body(request): Body<NetworkCreate>,
) -> Reply {
    if query.force {
        return created(&context, context.api.create_overlapping_network(request)).await;
    }
    created(&context, context.api.create_network(request)).await
}

pub(crate) async fn overlaps(
    State(context): State<Context>,
    PathParams(network): PathParams<NetworkRef>,
) -> Reply {
    found(&context, context.api.network_overlaps(network)).await
}

pub(crate) async fn inspect(
    State(context): State<Context>,
    PathParams(network): PathParams<NetworkRef>,
    QueryParams(query): QueryParams<InspectQuery>,
) -> Reply {
    let detail = if query.verbose { Detail::Verbose } else { Detail::Plain };
    found(&context, context.api.network(network, detail)).await
}

pub(crate) async fn remove(
    State(context): State<Context>,
    PathParams(network): PathParams<NetworkRef>,
    QueryParams(query): QueryParams<RemoveQuery>,
) -> Reply {
    let held = if query.force { HeldByEngine::Forget } else { HeldByEngine::Refuse };
    done(&context, context.api.delete_network(network, held)).await
}
