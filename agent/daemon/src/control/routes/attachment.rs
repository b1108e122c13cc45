//! `/attachments`: the endpoints of CNI containers. Networks are selected by name only, because
//! runtimes know no other identifier.

use axum::extract::State;
use serde::Deserialize;
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_api::control::{
    AttachmentAdd, AttachmentGc, AttachmentKey, AttachmentRef, NamedAttachmentAdd, NetworkCreate,
};

use crate::control::extract::{Body, PathParams, QueryParams};
use crate::control::respond::{Reply, created, done, found};
use crate::control::server::Context;

/// The query parameters of `/attachments` and `/attachments/status`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AttachmentQuery {
    #[serde(default)]
    network: Option<String>,
}

/// The query parameters of a request for one attachment.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConfigurationQuery {
    #[serde(default)]
    configuration: String,
}

/// The path parameters of one attachment.
type Path = PathParams<(String, String, String)>;

pub(crate) async fn add(
    State(context): State<Context>,
    Body(request): Body<AttachmentAdd>,
) -> Reply {
    created(&context, context.api.add_attachment(request)).await
}

pub(crate) async fn add_named(
    State(context): State<Context>,
    Body(request): Body<NamedAttachmentAdd>,
) -> Reply {
    created(&context, context.api.add_named_attachment(request)).await
}

pub(crate) async fn add_published(
    State(context): State<Context>,
    Body(request): Body<PublishedAttachmentAdd>,
) -> Reply {
    created(&context, context.api.add_published_attachment(request)).await
}

pub(crate) async fn ensure_network(
    State(context): State<Context>,
    Body(request): Body<NetworkCreate>,
) -> Reply {
    found(&context, context.api.ensure_network(request)).await
}

pub(crate) async fn list(
    State(context): State<Context>,
    QueryParams(query): QueryParams<AttachmentQuery>,
) -> Reply {
    found(&context, context.api.attachments(query.network)).await
}

pub(crate) async fn inspect(
    State(context): State<Context>,
    PathParams(path): Path,
    QueryParams(query): QueryParams<ConfigurationQuery>,
) -> Reply {
    found(&context, context.api.attachment(named(path, query))).await
}

pub(crate) async fn remove(
    State(context): State<Context>,
    PathParams(path): Path,
    QueryParams(query): QueryParams<ConfigurationQuery>,
) -> Reply {
    done(&context, context.api.delete_attachment(named(path, query))).await
}

fn named(path: (String, String, String), query: ConfigurationQuery) -> AttachmentRef {
    let (network, container_id, ifname) = path;
    let ConfigurationQuery { configuration } = query;
    AttachmentRef { network, configuration, key: AttachmentKey { container_id, ifname } }
}

pub(crate) async fn collect(
    State(context): State<Context>,
    Body(request): Body<AttachmentGc>,
) -> Reply {
    found(&context, context.api.collect_attachments(request)).await
}

pub(crate) async fn status(
    State(context): State<Context>,
    QueryParams(query): QueryParams<AttachmentQuery>,
) -> Reply {
    found(&context, context.api.attachment_status(query.network)).await
}
