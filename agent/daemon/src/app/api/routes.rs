//! The control API's routes. The methods of `weft_agent_client::client::Client` document them.
//!
//! A call that changes something uses [`Handlers::run`], so that a client that disconnects leaves
//! no partial state.

use std::sync::Arc;

use axum::{Extension, Router};
use serde::Deserialize;
use weft_agent_client::names::NameModeRequest;
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_agent_client::views::{DoctorQuery, NodeReport};
use weft_agent_diagnostics::doctor::paths;
use weft_agent_diagnostics::peer_messages::DoctorDepth;
use weft_api::control::{
    AttachmentKey, AttachmentRef, ListFilter, NamedAttachmentAdd, NetworkCreateQuery,
};

use super::Handlers;
use crate::control::extract::{
    Body, BodyBytes, NoParams, PathParams as Path, QueryParams as Query,
};
use crate::control::routes::routes;
use crate::control::{Answer, Context, Detail, HeldByEngine, NetworkRef};
use crate::core::failed_nodes;
use crate::endpoints::docker::all_host_ports;
use crate::networks::encryption::encrypt;

/// Body size limit of a CNI GC request. It equals the CNI plugin's limit for its own input.
const GC_BYTES: BodyBytes = BodyBytes(8 << 20);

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

impl Handlers {
    /// Returns all routes.
    pub(crate) fn routes(self: &Arc<Self>) -> Router<Context> {
        let parts = [cluster, diagnostics, networks, endpoints, attachments, services, policies];
        parts.into_iter().fold(Router::new(), |all, part| all.merge(part(self)))
    }
}

fn cluster(api: &Arc<Handlers>) -> Router<Context> {
    routes! { api;
        POST "/cluster/init" (Body(body))
            => created(api.run(|it| async move { it.cluster.init(body).await }));
        POST "/cluster/join" (Body(body))
            => created(api.run(|it| async move { it.prober.join(body).await }));
        POST "/cluster/leave" (Body(body))
            => done(api.run(|it| async move { it.cluster.leave(body, &it.peers).await }));
        POST "/cluster/forget" (Body(body))
            => found(api.run(|it| async move { it.cluster.forget(body, &it.peers).await }));
        POST "/cluster/evict" (Body(body))
            => found(api.run(|it| async move { it.cluster.evict(body, &it.peers).await }));
        GET "/cluster/keys" (Query(NoParams {})) => found(api.cluster.list_keys());
        POST "/cluster/keys" (Body(body))
            => found(api.run(|it| async move { it.cluster.rotate_key(body).await }));
        DELETE "/cluster/keys/{key}" (Path(key), Query(query))
            => done(api.run(|it| async move { it.cluster.retire_key(key, query).await }));
        GET "/cluster/token" (Query(NoParams {})) => found(api.cluster.join_token());
        GET "/cluster/encryption" () => found(api.cluster.encryption_status());
        POST "/cluster/encryption" (Body(body))
            => found(api.run(|it| async move {
                encrypt(&it.networks, it.docker.as_ref().map(|docker| &*docker.engine), body).await
            }));
        GET "/cluster/quorum" () => found(api.cluster.quorum_status());
        POST "/cluster/quorum" () => found(api.cluster.enable_quorum());
        GET "/cluster/invitations" () => found(api.cluster.list_invitations_anywhere(&api.peers));
        POST "/cluster/invitations" (Body(body))
            => created(api.cluster.invite_anywhere(body, &api.peers));
        DELETE "/cluster/invitations/{id}" (Path(id))
            => done(api.cluster.revoke_anywhere(id, &api.peers));
        GET "/cluster/failed" () => found(failed_nodes::all(&api.core));
        GET "/members" (Query(NoParams {})) => found(api.members());
        GET "/paths" () => found(api.core.read(paths::all));
        GET "/ipam" (Query(NoParams {})) => found(api.cluster.list_ipam());
        GET "/status" (Query(NoParams {})) => found(api.status());
        GET "/status/docker" () => found(async { Answer::Ok(api.engines.serves_docker()) });
        GET "/status/ports" () => found(all_host_ports(&api.core));
        GET "/status/ebpf" () => found(async { Answer::Ok(api.overlay.ebpf_maps().await) });
    }
}

fn diagnostics(api: &Arc<Handlers>) -> Router<Context> {
    routes! { api;
        GET "/doctor" (Query(NoParams {})) => found(async {
            api.doctor.diagnose(DoctorDepth::Full).await.map(|checks| NodeReport { checks })
        });
        GET "/cluster/doctor" (Query(DoctorQuery { node }))
            => found(api.doctor.diagnose_nodes(node));
        POST "/members/{member}/ping" (Path::<String>(member), Body(body))
            => found(api.run(|it| async move { it.prober.ping(&member, body).await }));
        POST "/cluster/trace" (Body(body)) => found(api.tracer.trace(body));
        GET "/traffic" () => found(api.traffic.read_traffic());
        GET "/cluster/events" (Query(query))
            => found(async { Answer::Ok(api.events.list_events(query).await) });
        GET "/cluster/events/follow" (Query(query))
            => streamed(api.events.clone().watch_events(query));
        GET "/cluster/containers" (Query(query)) => found(api.listings.containers(query));
        GET "/cluster/names/{name}" (Path(name), Query(query))
            => found(api.listings.lookup(name, query));
        GET "/cluster/stopped-containers/{network}" (Path(network))
            => found(api.doctor.stopped_elsewhere(network));
        GET "/cluster/task-containers" () => found(api.doctor.all_task_containers());
        GET "/cluster/expected-services" () => found(api.doctor.expected_services());
        GET "/cluster/connections" () => found(api.doctor.outcomes.cluster_connections());
        GET "/cluster/inventory" () => found(api.listings.inventory());
    }
}

fn networks(api: &Arc<Handlers>) -> Router<Context> {
    routes! { api;
        GET "/networks" (Query(filter)) => found(api.networks.list(filter));
        POST "/networks" (Query::<NetworkCreateQuery>(query), Body(body))
            => created(api.run(|it| async move { it.create_network(body, query).await }));
        GET "/networks/{network}" (Path(network), Query(InspectQuery { verbose })) => found(
            api.networks.inspect(&network, if verbose { Detail::Verbose } else { Detail::Plain })
        );
        DELETE "/networks/{network}" (Path(network), Query(RemoveQuery { force }))
            => done(api.run(|it| async move {
                let held = if force { HeldByEngine::Forget } else { HeldByEngine::Refuse };
                it.delete_network(network, held).await
            }));
        GET "/networks/{network}/overlaps" (Path(network))
            => found(api.routing.overlaps_of(&network));
        GET "/networks/{network}/names" (Path(network)) => found(api.name_mode(network, None));
        PUT "/networks/{network}/names" (Path(network), Body(NameModeRequest { mode }))
            => found(api.name_mode(network, Some(mode)));
        POST "/cluster/docker-networks" (Body(body)) => found(api.engines.await_all_engines(body));

        GET "/exposures" () => found(api.access.exposures());
        PUT "/networks/{network}/exposure" (Path(network), Body(body))
            => found(api.run(|it| async move { it.access.expose_network(network, body).await }));
        DELETE "/networks/{network}/exposure" (Path(network))
            => done(api.run(|it| async move { it.access.unexpose_network(network).await }));

        GET "/networks/{network}/tables" (Path(network), Query(NoParams {}))
            => found(api.tables.list(&network));
        GET "/networks/{network}/tables/{table}" (Path((network, table)), Query(NoParams {}))
            => found(api.tables.list_entries(&network, table));
        POST "/networks/{network}/tables/{table}" (Path((network, table)), Body(body)) => created(
            api.run(|it| async move { it.tables.create_entry(&network, table, body).await })
        );
        GET "/networks/{network}/tables/{table}/{key}"
            (Path((network, table, key)), Query(NoParams {}))
            => found(api.tables.read_entry(&network, table, key));
        PUT "/networks/{network}/tables/{table}/{key}" (Path((network, table, key)), Body(body))
            => found(api.run(|it| async move {
                it.tables.update_entry(&network, table, key, body).await
            }));
        DELETE "/networks/{network}/tables/{table}/{key}"
            (Path((network, table, key)), Query(NoParams {}))
            => done(api.run(|it| async move {
                it.tables.delete_entry(&network, table, key).await
            }));
        // A client that disconnects during the setup must not leak a watch.
        GET "/networks/{network}/watch" (Path(network), Query(query)) => streamed(
            api.run(|it| async move { it.tables.clone().watch(&network, query).await })
        );
    }
}

fn endpoints(api: &Arc<Handlers>) -> Router<Context> {
    routes! { api;
        GET "/endpoints" (Query(EndpointQuery { network, name, partial_id }))
            => found(api.list_endpoints(network, ListFilter { name, partial_id }));
        GET "/endpoints/{endpoint}" (Path(id), Query(NoParams {}))
            => found(api.inspect_endpoint(None, id));
        GET "/networks/{network}/endpoints" (Path(network), Query(filter))
            => found(api.list_endpoints(Some(network), filter));
        POST "/networks/{network}/endpoints" (Path(network), Body(body))
            => created(api.run(|it| async move {
                it.endpoints.create(&network, body).await.map(|endpoint| endpoint.resource())
            }));
        GET "/networks/{network}/endpoints/{endpoint}" (Path((network, id)), Query(NoParams {}))
            => found(api.inspect_endpoint(Some(network), id));
        DELETE "/networks/{network}/endpoints/{endpoint}" (Path((network, id)), Query(NoParams {}))
            => done(api.run(|it| async move {
                it.endpoints.delete(it.endpoints.find(Some(&network), &id).await?.id).await
            }));
        POST "/networks/{network}/endpoints/{endpoint}/sandboxes" (Path((network, id)), Body(body))
            => created(api.run(|it| async move {
                let found = it.endpoints.find(Some(&network), &id).await?;
                it.endpoints.join(found, body).await.map(|joined| joined.resource())
            }));
        DELETE "/networks/{network}/endpoints/{endpoint}/sandboxes"
            (Path((network, id)), Body(NoParams {}))
            => done(api.run(|it| async move { it.leave_sandbox(network, id, None).await }));
        DELETE "/networks/{network}/endpoints/{endpoint}/sandboxes/{sandbox}"
            (Path((network, id, sandbox)), Body(NoParams {})) => done(
                api.run(|it| async move { it.leave_sandbox(network, id, Some(sandbox)).await })
            );
        POST "/attach" (Body(body))
            => created(api.run(|it| async move { it.endpoints.attach(body).await }));
        POST "/detach" (Body(body))
            => done(api.run(|it| async move { it.endpoints.detach(body).await }));
    }
}

/// The routes of `weft-cni` and of podman's plugin. They keep their form, because a host can have a
/// copy of the previous release's plugin. Networks are selected by name only, because runtimes know
/// no other identifier.
fn attachments(api: &Arc<Handlers>) -> Router<Context> {
    let without_ports = |named| PublishedAttachmentAdd::new(named, Vec::new());
    let gc = routes! { api;
        POST "/attachments/gc" (Body(body)) => found(api.calls.cni(
            "gc",
            api.run(|it| async move { it.attachments.collect_garbage(body).await }),
        ));
    };
    gc.layer(Extension(GC_BYTES)).merge(routes! { api;
        GET "/attachments" (Query(AttachmentQuery { network }))
            => found(api.attachments.list(network));
        POST "/attachments" (Body(attachment)) => created(
            api.add_attachment(without_ports(NamedAttachmentAdd { attachment, names: Vec::new() }))
        );
        POST "/attachments/named" (Body(body)) => created(api.add_attachment(without_ports(body)));
        POST "/attachments/published" (Body(body)) => created(api.add_attachment(body));
        GET "/attachments/{network}/{container}/{ifname}" (Path(path), Query(query))
            => found(api.calls.cni("check", api.attachments.inspect(&named(path, query))));
        DELETE "/attachments/{network}/{container}/{ifname}" (Path(path), Query(query))
            => done(api.calls.cni(
                "del",
                api.run(|it| async move { it.attachments.delete(&named(path, query)).await }),
            ));
        POST "/attachments/network" (Body(body)) => found(api.run(|it| async move {
            let id = it.attachments.network_for(body).await?.id;
            it.networks.inspect(&NetworkRef::new(id.to_string()), Detail::Plain).await
        }));
        GET "/attachments/status" (Query(AttachmentQuery { network }))
            => found(api.calls.cni("status", api.attachments.status(network)));
    })
}

fn services(api: &Arc<Handlers>) -> Router<Context> {
    routes! { api;
        GET "/cluster/services" (Query(query)) => found(api.listings.services(query, None));
        GET "/cluster/services/{service}" (Path(name), Query(query))
            => found(api.listings.services(query, Some(name)));
        POST "/services" (Body(body))
            => created(api.run(|it| async move { it.create_service(body).await }));
        POST "/services/move" (Body(body)) => found(api.move_service(body));
        DELETE "/networks/{network}/services/{service}" (Path::<(_, String)>((network, service)))
            => done(api.run(|it| async move {
                it.services.delete_service(&network, &service).await
            }));
        GET "/networks/{network}/services/{service}/locality" (Path((network, service)))
            => found(api.access.locality(network, service));
        PUT "/networks/{network}/services/{service}/locality" (Path((network, service)), Body(new))
            => found(api.access.set_locality(network, service, new));
    }
}

fn policies(api: &Arc<Handlers>) -> Router<Context> {
    routes! { api;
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
