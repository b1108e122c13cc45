//! The routes that are not part of the released [`ControlApi`](crate::control::ControlApi). The
//! clients in `weft-agent-client` document them.

use std::sync::Arc;

use axum::Router;
use weft_agent_client::mesh::MeshJoinRequest;
use weft_agent_client::names::{NameModeRequest, NetworkNames};
use weft_agent_client::views::{DoctorQuery, Event};
use weft_agent_diagnostics::doctor::paths;
use weft_names::NameMode;

use super::{HandlerSource, Handlers, singles};
use crate::cluster::mesh::JoinOptions;
use crate::control::NetworkRef;
use crate::control::extract::{Body, PathParams as Path, QueryParams as Query};
use crate::control::routes::routes;
use crate::control::{Answer, Context};
use crate::core::failed_nodes;
use crate::endpoints::docker::all_host_ports;
use crate::networks::encryption::encrypt;
use crate::networks::name_modes::name_mode;

/// Returns the routes that need no background tasks.
pub(super) fn cluster(api: &Arc<Handlers>) -> Router<Context> {
    routes! { api;
        POST "/cluster/init-encrypted" (Body(body))
            => created(api.run(|it| async move { it.cluster.init(body, true).await }));
        POST "/cluster/join-mesh" (Body(MeshJoinRequest { join, mesh: is_requested, names }))
            => created(api.run(|it| async move {
                it.cluster.join_with(join, JoinOptions { is_requested, names }).await
            }));
        GET "/cluster/encryption" () => found(api.cluster.encryption_status());
        GET "/cluster/quorum" () => found(api.cluster.quorum_status());
        POST "/cluster/quorum" () => found(api.cluster.enable_quorum());
        GET "/cluster/invitations" () => found(api.cluster.list_invitations());
        POST "/cluster/invitations" (Body(body)) => created(api.cluster.invite(body));
        DELETE "/cluster/invitations/{id}" (Path(id)) => done(api.cluster.revoke_invitation(id));
        GET "/cluster/containers" (Query(query)) => found(api.listings.containers(query));
        GET "/cluster/services" (Query(query)) => found(api.listings.services(query, None));
        GET "/cluster/services/{service}" (Path(name), Query(query))
            => found(api.listings.services(query, Some(name)));
        GET "/cluster/names/{name}" (Path(name), Query(query))
            => found(api.listings.lookup(name, query));
        GET "/networks/{network}/names" (Path(network)) => found(names(&api, network, None));
        PUT "/networks/{network}/names" (Path(network), Body(NameModeRequest { mode }))
            => found(names(&api, network, Some(mode)));
        GET "/cluster/stopped-containers/{network}" (Path(network))
            => found(api.doctor.stopped_elsewhere(network));
        GET "/cluster/task-containers" () => found(api.doctor.all_task_containers());
        GET "/cluster/expected-services" () => found(api.doctor.expected_services());
        GET "/cluster/connections" () => found(api.doctor.outcomes.cluster_connections());
        GET "/cluster/inventory" () => found(api.listings.inventory());
        GET "/cluster/doctor" (Query(DoctorQuery { node, .. }))
            => found(api.doctor.diagnose_nodes(node));
        POST "/cluster/docker-networks" (Body(body)) => found(api.engines.await_all_engines(body));
        GET "/cluster/failed" () => found(api.core.with_node(|node, _| failed_nodes::all(node)));
        POST "/cluster/trace" (Body(body)) => found(api.tracer.trace(body));
        GET "/cluster/events" (Query(query))
            => found(async { Answer::Ok(api.events.list_events(query).await) });
        GET "/cluster/events/follow" (Query(query))
            => streamed(api.events.clone().watch_events::<Event>(query));
        GET "/paths" () => found(api.core.with_node(|node, _| paths::all(node)));
        GET "/status/docker" () => found(async { Answer::Ok(api.engines.serves_docker()) });
        GET "/status/ports" () => found(all_host_ports(&api.core));
        GET "/status/ebpf" () => found(async { Answer::Ok(api.overlay.ebpf_maps().await) });
    }
}

/// Returns the routes for host access and policies, which background tasks keep in force.
pub(super) fn data_path(api: &Arc<Handlers>) -> Router<Context> {
    routes! { api;
        POST "/cluster/encryption" (Body(body))
            => found(api.run(|it| async move {
                encrypt(&it.networks, it.docker.as_ref().map(|docker| &*docker.engine), body).await
            }));
        GET "/exposures" () => found(api.access.exposures());
        PUT "/networks/{network}/exposure" (Path(network), Body(body))
            => found(api.run(|it| async move { it.access.expose_network(network, body).await }));
        DELETE "/networks/{network}/exposure" (Path(network))
            => done(api.run(|it| async move { it.access.unexpose_network(network).await }));
        POST "/services/configured" (Body(body))
            => created(api.run(|it| async move { it.access.create(body).await }));
        POST "/services/single" (Body(body)) => created(api.run(|it| singles::create(it, body)));
        POST "/services/move" (Body(body)) => found(singles::move_service(&api, body));
        GET "/networks/{network}/services/{service}/locality" (Path((network, service)))
            => found(api.access.locality(network, service));
        PUT "/networks/{network}/services/{service}/locality" (Path((network, service)), Body(new))
            => found(api.access.set_locality(network, service, new));

        GET "/policies" () => found(api.policies.list());
        POST "/policies" (Body(body))
            => found(api.run(|it| async move { it.policies.apply_policy(body).await }));
        GET "/networks/{network}/policies/{name}" (Path((network, name)))
            => found(api.policies.inspect(network, name));
        DELETE "/networks/{network}/policies/{name}" (Path((network, name)))
            => found(api.run(|it| async move { it.policies.remove_policy(network, name).await }));
        GET "/networks/{network}/policies/{name}/removal" (Path((network, name)))
            => found(api.policies.predict_removal(network, name));
        POST "/networks/{network}/policy-check" (Path(network), Body(body))
            => found(api.policies.check(network, body));
        POST "/networks/{network}/policy-audit" (Path(network))
            => found(api.run(|it| async move { it.policies.start_audit(network).await }));
        POST "/networks/{network}/policy-learn" (Path(network), Body(body))
            => found(api.policies.learn_policy(network, body));
        GET "/flows" (Query(query)) => found(api.policies.flows(query));
    }
}

async fn names(api: &Handlers, network: NetworkRef, new: Option<NameMode>) -> Answer<NetworkNames> {
    name_mode((&api.core, &api.services.definitions, &api.services.journal), network, new).await
}
