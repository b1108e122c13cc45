//! Builds a router from a table of routes.
//!
//! The functions of `axum::routing` compile several layers of services for each handler, so this
//! module converts all handlers to one type first.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use futures_util::future::BoxFuture;

use crate::control::server::Context;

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
            $crate::control::routes::methods::route(axum::routing::MethodFilter::$verb, handler)
        }))*
    };
}
pub(crate) use routes;
