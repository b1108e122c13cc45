//! Builds a router from a table of routes, and answers the requests that match none.
//!
//! The functions of `axum::routing` compile several layers of services for each handler, so this
//! module converts all handlers to one type first.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use futures_util::future::BoxFuture;
use weft_agent_client::client::release;
use weft_api::control::AgentError;

use super::server::{Started, gate};
use super::{Context, Refusal};

/// Completes the table of routes for an authorized client.
pub(crate) fn open(api: Router<Context>, context: Context, started: Started) -> Router {
    api.fallback(unknown_path)
        .method_not_allowed_fallback(unknown_method)
        .layer(from_fn_with_state(started, gate))
        .layer(map_response(with_release))
        .with_state(context)
}

/// Returns a router that rejects every request, for an unauthorized client.
pub(crate) fn closed() -> Router {
    let refuse = async || {
        Refusal::from(
            AgentError::forbidden("this user may not use the control socket")
                .with_hint("run as root, or as a member of the socket's group"),
        )
    };
    Router::new().fallback(refuse).layer(map_response(with_release))
}

async fn with_release(response: Response) -> Response {
    ([(release::HEADER, release::VERSION)], response).into_response()
}

/// The hint for a request that this agent has no route for.
fn release_hint() -> String {
    format!("this agent runs Weft {}; use a `weft` command of the same release", release::VERSION)
}

async fn unknown_path(request: Request) -> Refusal {
    let error = format!("`{}` is not a resource of the control API", request.uri().path());
    AgentError::not_found(error).with_hint(release_hint()).into()
}

async fn unknown_method(request: Request) -> Refusal {
    Refusal::with_status(
        StatusCode::METHOD_NOT_ALLOWED,
        AgentError::invalid(format!(
            "method `{}` is not allowed on `{}`",
            request.method(),
            request.uri().path()
        ))
        .with_hint(release_hint()),
    )
}

type ResponseFuture = BoxFuture<'static, Response>;

#[derive(Clone)]
struct AnyHandler(Arc<dyn Fn(Request, Context) -> ResponseFuture + Send + Sync>);

impl Handler<(), Context> for AnyHandler {
    type Future = ResponseFuture;

    fn call(self, request: Request, context: Context) -> ResponseFuture {
        self.0(request, context)
    }
}

pub(crate) fn route<T>(
    method: MethodFilter,
    handler: impl Handler<T, Context>,
) -> MethodRouter<Context> {
    let call = move |request, context| Box::pin(handler.clone().call(request, context)) as _;
    on(method, AnyHandler(Arc::new(call)))
}

/// Builds a router from rows of the form `METHOD "path" (extractors) => response(call);`.
///
/// `response` is a function of [`respond`](crate::control::respond). Each row's `call` owns a clone
/// of the variable `$api`.
macro_rules! routes {
    ($api:ident; $($verb:ident $path:literal ($($input:pat),*) => $reply:ident($call:expr);)*) => {
        axum::Router::<$crate::control::Context>::new()$(.route($path, {
            let $api = $api.clone();
            let handler = move |axum::extract::State(context), $($input),*| async move {
                let context: $crate::control::Context = context;
                $crate::control::respond::$reply(&context, $call).await
            };
            $crate::control::routes::route(axum::routing::MethodFilter::$verb, handler)
        }))*
    };
}

pub(crate) use routes;
