//! The routes below `/cluster` that gather data from all nodes.

use std::sync::Arc;

use axum::extract::State;
use weft_agent_client::docker_networks::DockerNetwork;
use weft_agent_client::views::DoctorQuery;
use weft_api::control::{
    ContainerQuery, ControlError, ErrorKind, EventQuery, ServiceQuery, TraceRequest,
};

use super::table::stream_lines;
use crate::control::extract::{Body, QueryParams};
use crate::control::respond::{Reply, bounded, found};
use crate::control::server::Context;
use crate::control::{Answer, ClusterViews};

fn views(context: &Context) -> Answer<Arc<dyn ClusterViews>> {
    let missing =
        || ControlError::new(ErrorKind::NotImplemented, "this agent cannot query other nodes");
    context.api.views().ok_or_else(missing)
}

pub(crate) async fn containers(
    State(context): State<Context>,
    QueryParams(query): QueryParams<ContainerQuery>,
) -> Reply {
    found(&context, views(&context)?.containers(query)).await
}

pub(crate) async fn services(
    State(context): State<Context>,
    QueryParams(query): QueryParams<ServiceQuery>,
) -> Reply {
    found(&context, views(&context)?.services(query)).await
}

pub(crate) async fn doctor(
    State(context): State<Context>,
    QueryParams(query): QueryParams<DoctorQuery>,
) -> Reply {
    found(&context, views(&context)?.doctor(query)).await
}

pub(crate) async fn inventory(State(context): State<Context>) -> Reply {
    found(&context, views(&context)?.inventory()).await
}

pub(crate) async fn await_engines(
    State(context): State<Context>,
    Body(network): Body<DockerNetwork>,
) -> Reply {
    found(&context, views(&context)?.await_engines(network)).await
}

pub(crate) async fn failed_nodes(State(context): State<Context>) -> Reply {
    found(&context, views(&context)?.failed_nodes()).await
}

pub(crate) async fn ebpf_maps(State(context): State<Context>) -> Reply {
    found(&context, views(&context)?.ebpf_maps()).await
}

pub(crate) async fn trace(
    State(context): State<Context>,
    Body(request): Body<TraceRequest>,
) -> Reply {
    found(&context, views(&context)?.trace(request)).await
}

pub(crate) async fn events(
    State(context): State<Context>,
    QueryParams(query): QueryParams<EventQuery>,
) -> Reply {
    found(&context, views(&context)?.events(query)).await
}

pub(crate) async fn follow_events(
    State(context): State<Context>,
    QueryParams(query): QueryParams<EventQuery>,
) -> Reply {
    let lines = bounded(&context, views(&context)?.follow_events(query)).await?;
    Ok(stream_lines(lines, context.stop.clone()))
}
