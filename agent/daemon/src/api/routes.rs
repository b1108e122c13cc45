//! The routes that are not part of the released [`ControlApi`](crate::control::ControlApi). The
//! clients in `weft-agent-client` document them.

use std::ops::Deref;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::extract::rejection::ExtensionRejection;
use axum::http::request::Parts;
use axum::{Extension, Router};
use weft_agent_client::access::{ExposeRequest, Locality, ServiceSpec};
use weft_agent_client::docker_networks::DockerNetwork;
use weft_agent_client::invitations::InviteRequest;
use weft_agent_client::policy::{ApplyRequest, CheckRequest, FlowQuery, LearnRequest};
use weft_agent_client::views::{DoctorQuery, Event};
use weft_api::control::{ContainerQuery, EventQuery, ServiceQuery, TraceRequest};

use super::{HandlerSource, Handlers};
use crate::control::extract::{Body, PathParams, QueryParams};
use crate::control::respond::{bounded, created, done, found};
use crate::control::routes::methods::{delete, get, post, put};
use crate::control::routes::table::stream_lines;
use crate::control::{Context, NetworkRef, Reply};

type Path = PathParams<String>;
type NamedPath = PathParams<(String, String)>;

/// Returns the routes that need no background tasks.
pub(super) fn cluster() -> Router<Context> {
    Router::new()
        .route("/cluster/quorum", get(quorum).merge(post(enable_quorum)))
        .route("/cluster/invitations", get(invitations).merge(post(invite)))
        .route("/cluster/invitations/{id}", delete(revoke))
        .route("/cluster/containers", get(containers))
        .route("/cluster/services", get(services))
        .route("/cluster/inventory", get(inventory))
        .route("/cluster/doctor", get(doctor))
        .route("/cluster/docker-networks", post(await_engines))
        .route("/cluster/failed", get(failed_nodes))
        .route("/cluster/trace", post(trace))
        .route("/cluster/events", get(events))
        .route("/cluster/events/follow", get(follow_events))
        .route("/status/ebpf", get(ebpf_maps))
}

/// Returns the routes for host access and policies, which background tasks keep in force.
pub(super) fn data_path() -> Router<Context> {
    Router::new()
        .route(
            "/networks/{network}/services/{service}/locality",
            get(locality).merge(put(set_locality)),
        )
        .route("/services/configured", post(create_service))
        .route("/exposures", get(exposures))
        .route("/networks/{network}/exposure", put(expose).merge(delete(unexpose)))
        .route("/policies", get(policies).merge(post(apply_policy)))
        .route(
            "/networks/{network}/policies/{name}",
            get(inspect_policy).merge(delete(remove_policy)),
        )
        .route("/networks/{network}/policy-check", post(check_policy))
        .route("/networks/{network}/policy-audit", post(audit_policy))
        .route("/networks/{network}/policy-learn", post(learn_policy))
        .route("/flows", get(flows))
}

/// The components, with the server's limits.
struct Api {
    handlers: Arc<Handlers>,
    context: Context,
}

impl FromRequestParts<Context> for Api {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &Context,
    ) -> Result<Self, Self::Rejection> {
        let Extension(handlers) = Extension::from_request_parts(parts, state).await?;
        Ok(Self { handlers, context: state.clone() })
    }
}

impl Deref for Api {
    type Target = Handlers;

    fn deref(&self) -> &Handlers {
        &self.handlers
    }
}

async fn quorum(api: Api) -> Reply {
    found(&api.context, api.cluster.quorum_status()).await
}

async fn enable_quorum(api: Api) -> Reply {
    found(&api.context, api.cluster.enable_quorum()).await
}

async fn invitations(api: Api) -> Reply {
    found(&api.context, api.cluster.list_invitations()).await
}

async fn invite(api: Api, Body(body): Body<InviteRequest>) -> Reply {
    created(&api.context, api.cluster.invite(body)).await
}

async fn revoke(api: Api, PathParams(id): PathParams<String>) -> Reply {
    done(&api.context, api.cluster.revoke_invitation(id)).await
}

async fn containers(api: Api, QueryParams(query): QueryParams<ContainerQuery>) -> Reply {
    found(&api.context, api.listings.containers(query)).await
}

async fn services(api: Api, QueryParams(query): QueryParams<ServiceQuery>) -> Reply {
    found(&api.context, api.listings.services(query)).await
}

async fn inventory(api: Api) -> Reply {
    found(&api.context, api.listings.inventory()).await
}

async fn doctor(api: Api, QueryParams(query): QueryParams<DoctorQuery>) -> Reply {
    found(&api.context, api.doctor.diagnose_nodes(query.node)).await
}

async fn await_engines(api: Api, Body(body): Body<DockerNetwork>) -> Reply {
    found(&api.context, api.engines.await_all_engines(body)).await
}

async fn failed_nodes(api: Api) -> Reply {
    found(&api.context, api.core.with_node(|node, _| crate::failed_nodes::all(node))).await
}

async fn ebpf_maps(api: Api) -> Reply {
    found(&api.context, async { Ok(api.overlay.ebpf_maps().await) }).await
}

async fn trace(api: Api, Body(body): Body<TraceRequest>) -> Reply {
    found(&api.context, api.tracer.trace(body)).await
}

async fn events(api: Api, QueryParams(query): QueryParams<EventQuery>) -> Reply {
    found(&api.context, async { Ok(api.events.list_events(query).await) }).await
}

async fn follow_events(api: Api, QueryParams(query): QueryParams<EventQuery>) -> Reply {
    let lines = bounded(&api.context, api.events.clone().watch_events::<Event>(query)).await?;
    Ok(stream_lines(lines, api.context.stop))
}

async fn exposures(api: Api) -> Reply {
    found(&api.context, api.access.exposures()).await
}

async fn expose(api: Api, PathParams(network): Path, Body(body): Body<ExposeRequest>) -> Reply {
    let work = api
        .handlers
        .run(|api| async move { api.access.expose_network(NetworkRef::new(network), body).await });
    found(&api.context, work).await
}

async fn unexpose(api: Api, PathParams(network): Path) -> Reply {
    let work = api
        .handlers
        .run(|api| async move { api.access.unexpose_network(NetworkRef::new(network)).await });
    done(&api.context, work).await
}

async fn create_service(api: Api, Body(body): Body<ServiceSpec>) -> Reply {
    let work = api.handlers.run(|api| async move { api.access.create(body).await });
    created(&api.context, work).await
}

async fn locality(
    api: Api,
    PathParams((network, name)): PathParams<(NetworkRef, String)>,
) -> Reply {
    found(&api.context, api.access.locality(network, name)).await
}

async fn set_locality(
    api: Api,
    PathParams((network, name)): PathParams<(NetworkRef, String)>,
    Body(body): Body<Locality>,
) -> Reply {
    found(&api.context, async {
        api.services.set_locality(&network, &name, body).await.map(|()| body)
    })
    .await
}

async fn policies(api: Api) -> Reply {
    found(&api.context, api.policies.list()).await
}

async fn apply_policy(api: Api, Body(body): Body<ApplyRequest>) -> Reply {
    let work = api.handlers.run(|api| async move { api.policies.apply_policy(body).await });
    found(&api.context, work).await
}

async fn inspect_policy(api: Api, PathParams((network, name)): NamedPath) -> Reply {
    found(&api.context, api.policies.inspect(NetworkRef::new(network), name)).await
}

async fn remove_policy(api: Api, PathParams((network, name)): NamedPath) -> Reply {
    let work = api
        .handlers
        .run(|api| async move { api.policies.remove_policy(NetworkRef::new(network), name).await });
    found(&api.context, work).await
}

async fn check_policy(
    api: Api,
    PathParams(network): Path,
    Body(body): Body<CheckRequest>,
) -> Reply {
    found(&api.context, api.policies.check(NetworkRef::new(network), body)).await
}

async fn audit_policy(api: Api, PathParams(network): Path) -> Reply {
    let work = api
        .handlers
        .run(|api| async move { api.policies.start_audit(NetworkRef::new(network)).await });
    found(&api.context, work).await
}

async fn learn_policy(
    api: Api,
    PathParams(network): Path,
    Body(body): Body<LearnRequest>,
) -> Reply {
    found(&api.context, api.policies.learn_policy(NetworkRef::new(network), body)).await
}

async fn flows(api: Api, QueryParams(query): QueryParams<FlowQuery>) -> Reply {
    found(&api.context, api.policies.flows(query)).await
}
