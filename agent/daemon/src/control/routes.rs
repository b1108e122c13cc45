//! The control API's routes. Each route makes one call.
//!
//! The functions of `axum::routing` compile several layers of services for each handler, so this
//! module converts all handlers to one type first.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, any, on};
use axum::{Extension, Router};
use futures_util::future::BoxFuture;
use serde::Deserialize;
use weft_api::control::{
    AttachmentKey, AttachmentRef, ControlError, ListFilter, NetworkCreateQuery,
};

use super::extract::{Body, BodyBytes, NoParams, PathParams as Path, QueryParams as Query};
use super::server::{Started, gate};
use super::{Context, ControlApi, Detail, ErrorKind, HeldByEngine, NetworkRef, Refusal};

/// Body size limit of a CNI GC request. It equals the CNI plugin's limit for its own input.
const GC_BYTES: BodyBytes = BodyBytes(8 << 20);

/// The paths of [`ControlApi::routes`], which other implementations of the API lack.
const INTERNAL_PATHS: &str = "/cluster/quorum /cluster/invitations /cluster/invitations/{id} \
    /cluster/containers /cluster/services /cluster/inventory /cluster/doctor /cluster/failed \
    /cluster/docker-networks /cluster/trace /cluster/events /cluster/events/follow /status/ebpf \
    /cluster/init-encrypted /cluster/encryption /cluster/services/{service} \
    /cluster/stopped-containers/{network} /cluster/expected-services /status/docker \
    /cluster/names/{name} /networks/{network}/names /services/single /services/move \
    /status/ports /exposures /services/configured /policies /flows /networks/{network}/exposure \
    /networks/{network}/services/{service}/locality /networks/{network}/policies/{name} \
    /networks/{network}/policy-check /networks/{network}/policy-audit \
    /networks/{network}/policies/{name}/removal /networks/{network}/policy-learn \
    /cluster/task-containers /paths /cluster/join-mesh";

/// The query parameters of `/attachments` and `/attachments/status`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AttachmentQuery {
    network: Option<String>,
}

/// The query parameters of a request for one attachment.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigurationQuery {
    #[serde(default)]
    configuration: String,
}

fn named(path: (String, String, String), query: ConfigurationQuery) -> AttachmentRef {
    let (network, container_id, ifname) = path;
    let ConfigurationQuery { configuration } = query;
    AttachmentRef { network, configuration, key: AttachmentKey { container_id, ifname } }
}

/// The query parameters of `/endpoints`: libnetwork's filters and the network.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct EndpointQuery {
    network: Option<NetworkRef>,
    name: Option<String>,
    #[serde(default, rename = "partial-id")]
    partial_id: Option<String>,
}

/// The query parameters of a request that inspects one network.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct InspectQuery {
    #[serde(default)]
    verbose: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RemoveQuery {
    force: bool,
}

/// Returns the routes for an authorized client.
pub(crate) fn open(api: Arc<dyn ControlApi>, context: Context, started: Started) -> Router {
    api.routes()
        .merge(cluster(&api))
        .merge(networks(&api))
        .merge(attachments(&api))
        .fallback_service(unimplemented().fallback(unknown_path))
        .method_not_allowed_fallback(unknown_method)
        .layer(from_fn_with_state(started, gate))
        .with_state(context)
}

fn cluster(api: &Arc<dyn ControlApi>) -> Router<Context> {
    routes! { api;
        POST "/cluster/init" (Body(body)) => created(api.init(body));
        POST "/cluster/join" (Body(body)) => created(api.join(body));
        POST "/cluster/leave" (Body(body)) => done(api.leave(body));
        POST "/cluster/forget" (Body(body)) => found(api.forget(body));
        POST "/cluster/evict" (Body(body)) => found(api.evict(body));
        GET "/cluster/keys" (Query(NoParams {})) => found(api.keys());
        POST "/cluster/keys" (Body(body)) => found(api.rotate_key(body));
        DELETE "/cluster/keys/{key}" (Path(key), Query(query)) => done(api.retire_key(key, query));
        GET "/cluster/token" (Query(NoParams {})) => found(api.token());
        GET "/members" (Query(NoParams {})) => found(api.members());
        POST "/members/{member}/ping" (Path(member), Body(body)) => found(api.ping(member, body));
        POST "/trace" (Body(body)) => found(api.trace_findings(body));
        GET "/traffic" () => found(api.traffic());
        GET "/status" (Query(NoParams {})) => found(api.status());
        GET "/doctor" (Query(NoParams {})) => found(api.findings());
        GET "/ipam" (Query(NoParams {})) => found(api.ipam());
        GET "/containers" (Query(query)) => found(api.containers(query));
        GET "/events" (Query(query)) => found(api.events(query));
        GET "/events/follow" (Query(query)) => streamed(api.follow_events(query));
    }
}

fn networks(api: &Arc<dyn ControlApi>) -> Router<Context> {
    routes! { api;
        GET "/networks" (Query(filter)) => found(api.networks(filter));
        POST "/networks" (Query(NetworkCreateQuery { force, .. }), Body(body)) => created(
            if force { api.create_overlapping_network(body) } else { api.create_network(body) }
        );
        GET "/networks/{network}" (Path(network), Query(InspectQuery { verbose }))
            => found(api.network(network, if verbose { Detail::Verbose } else { Detail::Plain }));
        DELETE "/networks/{network}" (Path(network), Query(RemoveQuery { force })) => done({
            let held = if force { HeldByEngine::Forget } else { HeldByEngine::Refuse };
            api.delete_network(network, held)
        });
        GET "/networks/{network}/overlaps" (Path(network)) => found(api.network_overlaps(network));

        GET "/networks/{network}/endpoints" (Path(network), Query(filter))
            => found(api.endpoints(Some(network), filter));
        POST "/networks/{network}/endpoints" (Path(network), Body(body))
            => created(api.create_endpoint(network, body));
        GET "/networks/{network}/endpoints/{endpoint}" (Path((network, id)), Query(NoParams {}))
            => found(api.endpoint(Some(network), id));
        DELETE "/networks/{network}/endpoints/{endpoint}" (Path((network, id)), Query(NoParams {}))
            => done(api.delete_endpoint(network, id));
        POST "/networks/{network}/endpoints/{endpoint}/sandboxes" (Path((network, id)), Body(body))
            => created(api.join_sandbox(network, id, body));
        DELETE "/networks/{network}/endpoints/{endpoint}/sandboxes"
            (Path((network, id)), Body(NoParams {})) => done(api.leave_sandbox(network, id, None));
        DELETE "/networks/{network}/endpoints/{endpoint}/sandboxes/{sandbox}"
            (Path((network, id, sandbox)), Body(NoParams {}))
            => done(api.leave_sandbox(network, id, Some(sandbox)));
        GET "/endpoints" (Query(EndpointQuery { network, name, partial_id }))
            => found(api.endpoints(network, ListFilter { name, partial_id }));
        GET "/endpoints/{endpoint}" (Path(id), Query(NoParams {})) => found(api.endpoint(None, id));
        POST "/attach" (Body(body)) => created(api.attach(body));
        POST "/detach" (Body(body)) => done(api.detach(body));

        GET "/services" (Query(query)) => found(api.services(query));
        POST "/services" (Body(body)) => created(api.create_service(body));
        DELETE "/networks/{network}/services/{service}" (Path((network, service)))
            => done(api.delete_service(network, service));

        GET "/networks/{network}/tables" (Path(network), Query(NoParams {}))
            => found(api.tables(network));
        GET "/networks/{network}/tables/{table}" (Path((network, table)), Query(NoParams {}))
            => found(api.entries(network, table));
        POST "/networks/{network}/tables/{table}" (Path((network, table)), Body(body))
            => created(api.create_entry(network, table, body));
        GET "/networks/{network}/tables/{table}/{key}"
            (Path((network, table, key)), Query(NoParams {}))
            => found(api.entry(network, table, key));
        PUT "/networks/{network}/tables/{table}/{key}" (Path((network, table, key)), Body(body))
            => found(api.update_entry(network, table, key, body));
        DELETE "/networks/{network}/tables/{table}/{key}"
            (Path((network, table, key)), Query(NoParams {}))
            => done(api.delete_entry(network, table, key));
        GET "/networks/{network}/watch" (Path(network), Query(query))
            => streamed(api.watch(network, query));
    }
}

/// The endpoints of CNI containers. Networks are selected by name only, because runtimes know no
/// other identifier.
fn attachments(api: &Arc<dyn ControlApi>) -> Router<Context> {
    let gc = routes! { api;
        POST "/attachments/gc" (Body(body)) => found(api.collect_attachments(body));
    };
    gc.layer(Extension(GC_BYTES)).merge(routes! { api;
        GET "/attachments" (Query(AttachmentQuery { network })) => found(api.attachments(network));
        POST "/attachments" (Body(body)) => created(api.add_attachment(body));
        GET "/attachments/{network}/{container}/{ifname}" (Path(path), Query(query))
            => found(api.attachment(named(path, query)));
        DELETE "/attachments/{network}/{container}/{ifname}" (Path(path), Query(query))
            => done(api.delete_attachment(named(path, query)));
        POST "/attachments/named" (Body(body)) => created(api.add_named_attachment(body));
        POST "/attachments/published" (Body(body))
            => created(api.add_attachment_with_error_code(body));
        POST "/attachments/network" (Body(body)) => found(api.ensure_network(body));
        GET "/attachments/status" (Query(AttachmentQuery { network }))
            => found(api.attachment_status(network));
    })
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

fn unimplemented() -> Router {
    let refuse = any(async |request: Request| {
        let text = format!("this agent does not implement `{}`", request.uri().path());
        Refusal::from(ControlError::new(ErrorKind::NotImplemented, text))
    });
    INTERNAL_PATHS.split(' ').fold(Router::new(), |all, path| all.route(path, refuse.clone()))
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
