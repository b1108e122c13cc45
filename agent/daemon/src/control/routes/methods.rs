//! Routes one HTTP method to a handler, like the functions of `axum::routing`.
//!
//! Those functions compile several layers of services for each handler. These convert all handlers
//! to one type first.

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

fn route<T>(method: MethodFilter, handler: impl Handler<T, Context>) -> MethodRouter<Context> {
    let call = move |request, context| Box::pin(handler.clone().call(request, context)) as _;
    on(method, AnyHandler(Arc::new(call)))
}

pub(crate) fn get<T>(handler: impl Handler<T, Context>) -> MethodRouter<Context> {
    route(MethodFilter::GET, handler)
}

pub(crate) fn post<T>(handler: impl Handler<T, Context>) -> MethodRouter<Context> {
    route(MethodFilter::POST, handler)
}

pub(crate) fn put<T>(handler: impl Handler<T, Context>) -> MethodRouter<Context> {
    route(MethodFilter::PUT, handler)
}

pub(crate) fn delete<T>(handler: impl Handler<T, Context>) -> MethodRouter<Context> {
    route(MethodFilter::DELETE, handler)
}
