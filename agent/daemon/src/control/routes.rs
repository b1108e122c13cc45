//! The control API's routes. Each handler makes one call.

mod attachment;
mod cluster;
mod endpoint;
mod event;
pub(crate) mod methods;
mod network;
mod service;
pub(crate) mod table;

use axum::Extension;
use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use weft_api::control::ControlError;

use crate::control::extract::BodyBytes;
use crate::control::respond::Refusal;
use crate::control::server::Context;
use crate::control::starting::{Started, gate};
use methods::{delete, get, post, put};

/// Body size limit of a CNI GC request. It equals the CNI plugin's limit for its own input.
const GC_BYTES: BodyBytes = BodyBytes(8 << 20);

/// Returns the routes for an authorized client.
pub(crate) fn open(context: Context, started: Started) -> Router {
    context
        .api
        .routes()
        .route("/cluster/init", post(cluster::init))
        .route("/cluster/join", post(cluster::join))
        .route("/cluster/leave", post(cluster::leave))
        .route("/cluster/forget", post(cluster::forget))
        .route("/cluster/evict", post(cluster::evict))
        .route("/cluster/keys", get(cluster::keys).merge(post(cluster::rotate_key)))
        .route("/cluster/keys/{key}", delete(cluster::retire_key))
        .route("/cluster/token", get(cluster::token))
        .route("/members", get(cluster::members))
        .route("/members/{member}/ping", post(cluster::ping))
        .route("/trace", post(cluster::trace))
        .route("/traffic", get(cluster::traffic))
        .route("/status", get(cluster::status))
        .route("/doctor", get(cluster::doctor))
        .route("/ipam", get(cluster::ipam))
        .route("/networks", get(network::list).merge(post(network::create)))
        .route("/networks/{network}", get(network::inspect).merge(delete(network::remove)))
        .route("/networks/{network}/overlaps", get(network::overlaps))
        .route(
            "/networks/{network}/endpoints",
            get(endpoint::list_in).merge(post(endpoint::create)),
        )
        .route(
            "/networks/{network}/endpoints/{endpoint}",
            get(endpoint::inspect_in).merge(delete(endpoint::remove)),
        )
        .route(
            "/networks/{network}/endpoints/{endpoint}/sandboxes",
            post(endpoint::join).merge(delete(endpoint::leave)),
        )
        .route(
            "/networks/{network}/endpoints/{endpoint}/sandboxes/{sandbox}",
            delete(endpoint::leave_one),
        )
        .route("/containers", get(endpoint::containers))
        .route("/events", get(event::list))
        .route("/events/follow", get(event::follow))
        .route("/services", get(service::list).merge(post(service::create)))
        .route("/networks/{network}/services/{service}", delete(service::remove))
        .route("/endpoints", get(endpoint::list))
        .route("/endpoints/{endpoint}", get(endpoint::inspect))
        .route("/attach", post(endpoint::attach))
        .route("/detach", post(endpoint::detach))
        .route("/attachments", get(attachment::list).merge(post(attachment::add)))
        .route(
            "/attachments/{network}/{container}/{ifname}",
            get(attachment::inspect).merge(delete(attachment::remove)),
        )
        .route("/attachments/named", post(attachment::add_named))
        .route("/attachments/published", post(attachment::add_published))
        .route("/attachments/network", post(attachment::ensure_network))
        .route("/attachments/gc", post(attachment::collect).layer(Extension(GC_BYTES)))
        .route("/attachments/status", get(attachment::status))
        .route("/networks/{network}/tables", get(table::tables))
        .route("/networks/{network}/tables/{table}", get(table::entries).merge(post(table::create)))
        .route(
            "/networks/{network}/tables/{table}/{key}",
            get(table::entry).merge(put(table::update)).delete(table::remove),
        )
        .route("/networks/{network}/watch", get(table::watch))
        .fallback(unknown_path)
        .method_not_allowed_fallback(unknown_method)
        .layer(from_fn_with_state(started, gate))
        .with_state(context)
}

/// Returns a router that rejects every request, for an unauthorized client.
pub(crate) fn closed() -> Router {
    Router::new().fallback(async || {
        Refusal::from(
            ControlError::forbidden("this user may not use the control socket")
                .with_hint("run as root, or as a member of the socket's group"),
        )
    })
}

async fn unknown_path(request: Request) -> Refusal {
    ControlError::not_found(format!(
        "`{}` is not a resource of the control API",
        request.uri().path()
    ))
    .into()
}

async fn unknown_method(request: Request) -> Refusal {
    Refusal::with_status(
        StatusCode::METHOD_NOT_ALLOWED,
        ControlError::invalid(format!(
            "method `{}` is not allowed on `{}`",
            request.method(),
            request.uri().path()
        )),
    )
}
