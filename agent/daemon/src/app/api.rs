//! Implements the control API by passing each call to its component.

mod peer_requests;
mod routes;
mod singles;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use weft_agent_client::docker_networks::{EngineState, SWARM_OPTION, is_provisioned};
use weft_agent_client::error::AgentError;
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_agent_client::views::{ContainerView, NodeReport, PathReport};
use weft_agent_diagnostics::peer_messages::DoctorDepth;
use weft_agent_docker::swarm::is_abandoned;
use weft_api::Definition;
use weft_api::control::{
    AttachRequest, AttachmentAdd, AttachmentGc, AttachmentRef, AttachmentResource,
    AttachmentStatus, AttachmentsGone, ClusterResource, ContainerQuery, ContainerResource,
    DetachRequest, DoctorReport, EndpointCreate, EndpointJoin, EndpointResource, EntryCreate,
    EntryResource, EntryUpdate, EventQuery, EventResource, ForgetRequest, InitRequest, IpamPool,
    JoinRequest, KeyQuery, KeyResource, LeaveRequest, ListFilter, MemberResource,
    NamedAttachmentAdd, NetworkCreate, NetworkOverlap, NetworkResource, PingRequest, PingResource,
    RotateRequest, SandboxId, ServiceCreate, ServiceQuery, ServiceResource, StatusResource,
    TableResource, TokenResponse, TraceReport, TraceRequest, TrafficReport, WatchLine, WatchQuery,
};
use weft_collections::SortedSet;
use weft_node::Node;
use weft_node::access::{self, swarm_services};
use weft_node::endpoints::Endpoint;
use weft_node::swarm::swarm_network_id;

use crate::cluster::Cluster;
use crate::control::metrics::Calls;
use crate::control::{
    Answer, ApiResult, Context, ControlApi, Detail, EndpointRef, ErrorKind, HeldByEngine,
    NetworkRef,
};
use crate::core::CoreHandle;
use crate::core::containers::list_containers;
use crate::core::definitions::Definitions;
use crate::diagnostics::{
    Doctor, EngineWaiter, Events, Listings, Metrics, Prober, Tracer, TrafficMeter,
};
use crate::docker::Plugin;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::endpoints::Endpoints;
use crate::endpoints::attachments::Attachments;
use crate::endpoints::docker::Holds;
use crate::failover::Failover;
use crate::host::{HostRouting, WireGuard};
use crate::networks::Networks;
use crate::networks::tables::Tables;
use crate::peer_calls::PeerCalls;
use crate::policies::Policies;
use crate::policies::enforcer::Enforcer;
use crate::runtime::supervisor::{RequestTasks, TaskFailures};
use crate::services::access::HostAccess;
use crate::services::discovery::Services;

const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(40);
/// The time for the removal of a container or of a Swarm service to reach this node. Nothing
/// shows that a removal has begun on another host.
const REPLICATION_DELAY: Duration = Duration::from_millis(1500);
/// The time for a label's ports to close, and for all nodes to detach from the network.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The components that serve the control API and the requests of peers.
#[derive(Debug)]
pub(crate) struct Handlers {
    pub(crate) core: CoreHandle,
    pub(crate) tasks: RequestTasks,
    pub(crate) failures: Arc<TaskFailures>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) routing: Arc<HostRouting>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) services: Arc<Services>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) access: Arc<HostAccess>,
    pub(crate) policies: Arc<Policies>,
    pub(crate) listings: Arc<Listings>,
    pub(crate) events: Arc<Events>,
    pub(crate) traffic: Arc<TrafficMeter>,
    pub(crate) failover: Arc<Failover>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) doctor: Arc<Doctor>,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) engines: EngineWaiter,
    pub(crate) docker: Option<Arc<Plugin>>,
}

/// A source of [`Handlers`].
pub(crate) trait HandlerSource: Send + Sync + 'static {
    const HAS_BACKGROUND_TASKS: bool = false;

    fn handlers(&self) -> Arc<Handlers>;

    /// Like [`Self::detach_work`], with the released error.
    fn run<T, F>(&self, work: impl FnOnce(Arc<Handlers>) -> F) -> BoxFuture<'static, ApiResult<T>>
    where
        T: Send + 'static,
        F: Future<Output = Answer<T>> + Send + 'static,
    {
        with_released_error(self.detach_work(work))
    }

    /// Runs an operation on its own task, so that it finishes even if the client disconnects.
    fn detach_work<T, F>(&self, work: impl FnOnce(Arc<Handlers>) -> F) -> Detached<T>
    where
        T: Send + 'static,
        F: Future<Output = Answer<T>> + Send + 'static,
    {
        let handlers = self.handlers();
        let (tasks, work) = (handlers.tasks.clone(), work(handlers));
        Box::pin(async move { tasks.run(work).await? })
    }
}

impl HandlerSource for Arc<Handlers> {
    const HAS_BACKGROUND_TASKS: bool = true;

    fn handlers(&self) -> Self {
        self.clone()
    }
}

type Detached<T> = BoxFuture<'static, Answer<T>>;

fn with_released_error<T: Send + 'static>(work: Detached<T>) -> BoxFuture<'static, ApiResult<T>> {
    Box::pin(async move { Ok(work.await?) })
}

#[async_trait]
impl<S: HandlerSource> ControlApi for S {
    fn routes(&self) -> Router<Context> {
        let api = self.handlers();
        let more = if S::HAS_BACKGROUND_TASKS { routes::data_path(&api) } else { Router::new() };
        routes::cluster(&api).merge(more)
    }

    async fn init(&self, request: InitRequest) -> ApiResult<ClusterResource> {
        self.run(|api| async move { api.cluster.init(request, false).await }).await
    }

    async fn join(&self, request: JoinRequest) -> ApiResult<ClusterResource> {
        self.run(|api| async move { api.cluster.join(request).await }).await
    }

    async fn leave(&self, request: LeaveRequest) -> ApiResult<()> {
        self.run(|api| async move { api.cluster.leave(request, &api.peers).await }).await
    }

    async fn forget(&self, request: ForgetRequest) -> ApiResult<Vec<MemberResource>> {
        self.run(|api| async move { api.cluster.forget(request).await }).await
    }

    async fn evict(&self, request: ForgetRequest) -> ApiResult<Vec<MemberResource>> {
        self.run(|api| async move { api.cluster.evict(request).await }).await
    }

    async fn keys(&self) -> ApiResult<Vec<KeyResource>> {
        Ok(self.handlers().cluster.list_keys().await?)
    }

    async fn rotate_key(&self, request: RotateRequest) -> ApiResult<Vec<KeyResource>> {
        self.run(|api| async move { api.cluster.rotate_key(request).await }).await
    }

    async fn retire_key(&self, key: String, query: KeyQuery) -> ApiResult<()> {
        self.run(|api| async move { api.cluster.retire_key(key, query).await }).await
    }

    async fn token(&self) -> ApiResult<TokenResponse> {
        Ok(self.handlers().cluster.join_token().await?)
    }

    async fn members(&self) -> ApiResult<Vec<MemberResource>> {
        let mut members = self.handlers().cluster.members().await?;
        let mut tunnels = self.handlers().wireguard.tunnels().await;
        members.iter_mut().for_each(|member| member.encrypted = tunnels.remove(&member.id));
        Ok(members)
    }

    async fn status(&self) -> ApiResult<StatusResource> {
        let mut status = self.handlers().cluster.status().await?;
        self.handlers().failures.add_counter(&mut status);
        Ok(status)
    }

    async fn ping(&self, member: String, request: PingRequest) -> ApiResult<PingResource> {
        self.run(|api| async move { api.prober.ping(&member, request).await }).await
    }

    async fn trace(&self, request: TraceRequest) -> ApiResult<TraceReport> {
        self.trace_findings(request).await.map(Into::into)
    }

    async fn trace_findings(&self, request: TraceRequest) -> ApiResult<PathReport> {
        Ok(self.handlers().tracer.trace(request).await?.report)
    }

    async fn doctor(&self) -> ApiResult<DoctorReport> {
        self.findings().await.map(DoctorReport::from)
    }

    async fn findings(&self) -> ApiResult<NodeReport> {
        Ok(NodeReport { checks: self.handlers().doctor.diagnose(DoctorDepth::Full).await? })
    }

    async fn ipam(&self) -> ApiResult<Vec<IpamPool>> {
        Ok(self.handlers().cluster.list_ipam().await?)
    }

    async fn networks(&self, filter: ListFilter) -> ApiResult<Vec<NetworkResource>> {
        Ok(self.handlers().networks.list(filter).await?)
    }

    async fn create_network(&self, request: NetworkCreate) -> ApiResult<NetworkResource> {
        self.run(|api| async move {
            let request = api.admit(request).await?;
            api.await_allocation(api.networks.create(request).await?).await
        })
        .await
    }

    async fn create_overlapping_network(
        &self,
        request: NetworkCreate,
    ) -> ApiResult<NetworkResource> {
        self.run(|api| async move {
            let request = api.admit(request).await?;
            api.await_allocation(api.networks.create_overlapping(request).await?).await
        })
        .await
    }

    async fn network_overlaps(&self, network: NetworkRef) -> ApiResult<Vec<NetworkOverlap>> {
        Ok(self.handlers().routing.overlaps_of(&network).await?)
    }

    async fn network(&self, network: NetworkRef, detail: Detail) -> ApiResult<NetworkResource> {
        Ok(self.handlers().networks.inspect(&network, detail).await?)
    }

    async fn delete_network(&self, network: NetworkRef, held: HeldByEngine) -> ApiResult<()> {
        self.run(|api| async move {
            let definition = api.definitions.resolve(&network).await?;
            let old = definition.clone();
            let is_abandoned = api.core.with_node(move |node, _| is_abandoned(node, &old)).await?;
            // A lost Swarm never withdraws its services, ports and failed nodes from the network.
            if is_abandoned && swarm_network_id(&definition).is_some() {
                api.check_no_containers(&definition, |one| one.reachable).await?;
                api.networks.delete_removed(&definition).await?;
                return api.networks.remove_waiting(&definition.name).await;
            }
            if held == HeldByEngine::Refuse {
                api.await_unused(&definition).await?;
                return api.networks.delete(&network).await;
            }
            api.holds.force_release(&network).await?;
            api.networks.delete(&network).await.map_err(|mut error| {
                if error.kind() == ErrorKind::Forbidden {
                    error.message.push_str(
                        "; the Docker Engine on this host has been detached from the network",
                    );
                }
                error
            })
        })
        .await
    }

    async fn containers(&self, query: ContainerQuery) -> ApiResult<Vec<ContainerResource>> {
        let api = self.handlers();
        Ok(list_containers(&api.core, &api.definitions, query).await?)
    }

    async fn services(&self, query: ServiceQuery) -> ApiResult<Vec<ServiceResource>> {
        Ok(self.handlers().services.list_services(query).await?)
    }

    async fn create_service(&self, request: ServiceCreate) -> ApiResult<ServiceResource> {
        self.run(|api| async move { api.services.create_service_at(request, &[]).await }).await
    }

    async fn delete_service(&self, network: NetworkRef, service: String) -> ApiResult<()> {
        self.run(|api| async move { api.services.delete_service(&network, &service).await }).await
    }

    async fn endpoints(
        &self,
        network: Option<NetworkRef>,
        filter: ListFilter,
    ) -> ApiResult<Vec<EndpointResource>> {
        let endpoints = &self.handlers().endpoints;
        Ok(endpoints.with_container_ids(endpoints.list(network, filter).await?).await)
    }

    async fn create_endpoint(
        &self,
        network: NetworkRef,
        request: EndpointCreate,
    ) -> ApiResult<EndpointResource> {
        self.run(|api| async move {
            api.endpoints.create(&network, request).await.map(|endpoint| endpoint.resource())
        })
        .await
    }

    async fn endpoint(
        &self,
        network: Option<NetworkRef>,
        endpoint: EndpointRef,
    ) -> ApiResult<EndpointResource> {
        let found = self.handlers().endpoints.find(network.as_ref(), &endpoint).await?;
        let added = self.handlers().doctor.added_to(&found).await?;
        let found = EndpointResource { added, ..found.resource() };
        let named = self.handlers().endpoints.with_container_ids(vec![found.clone()]).await;
        Ok(named.into_iter().next().unwrap_or(found))
    }

    async fn delete_endpoint(&self, network: NetworkRef, endpoint: EndpointRef) -> ApiResult<()> {
        self.run(|api| async move {
            let found = api.endpoints.find(Some(&network), &endpoint).await?;
            api.endpoints.delete(found.id).await
        })
        .await
    }

    async fn join_sandbox(
        &self,
        network: NetworkRef,
        endpoint: EndpointRef,
        request: EndpointJoin,
    ) -> ApiResult<EndpointResource> {
        self.run(|api| async move {
            let found: Endpoint = api.endpoints.find(Some(&network), &endpoint).await?;
            api.endpoints.join(found, request).await.map(|joined| joined.resource())
        })
        .await
    }

    async fn leave_sandbox(
        &self,
        network: NetworkRef,
        endpoint: EndpointRef,
        sandbox: Option<SandboxId>,
    ) -> ApiResult<()> {
        self.run(|api| async move {
            let found = api.endpoints.find(Some(&network), &endpoint).await?;
            api.endpoints.leave(found.id, sandbox).await
        })
        .await
    }

    async fn attach(&self, request: AttachRequest) -> ApiResult<EndpointResource> {
        self.run(|api| async move { api.endpoints.attach(request).await }).await
    }

    async fn detach(&self, request: DetachRequest) -> ApiResult<()> {
        self.run(|api| async move { api.endpoints.detach(request).await }).await
    }

    async fn add_attachment(&self, request: AttachmentAdd) -> ApiResult<AttachmentResource> {
        let named = NamedAttachmentAdd { attachment: request, names: Vec::new() };
        self.add_named_attachment(named).await
    }

    async fn add_named_attachment(
        &self,
        request: NamedAttachmentAdd,
    ) -> ApiResult<AttachmentResource> {
        self.add_published_attachment(PublishedAttachmentAdd::new(request, Vec::new())).await
    }

    async fn add_published_attachment(
        &self,
        request: PublishedAttachmentAdd,
    ) -> ApiResult<AttachmentResource> {
        Ok(self.add_attachment_with_error_code(request).await?)
    }

    async fn add_attachment_with_error_code(
        &self,
        request: PublishedAttachmentAdd,
    ) -> Answer<AttachmentResource> {
        let added = self.detach_work(|api| async move { api.attachments.add(request).await });
        self.handlers().calls.cni("add", added).await
    }

    async fn ensure_network(&self, request: NetworkCreate) -> ApiResult<NetworkResource> {
        let id =
            self.run(|api| async move { api.attachments.network_for(request).await }).await?.id;
        Ok(self
            .handlers()
            .networks
            .inspect(&NetworkRef::new(id.to_string()), Detail::Plain)
            .await?)
    }

    async fn attachments(&self, network: Option<String>) -> ApiResult<Vec<AttachmentResource>> {
        Ok(self.handlers().attachments.list(network).await?)
    }

    async fn attachment(&self, of: AttachmentRef) -> ApiResult<AttachmentResource> {
        Ok(self.handlers().calls.cni("check", self.handlers().attachments.inspect(&of)).await?)
    }

    async fn delete_attachment(&self, of: AttachmentRef) -> ApiResult<()> {
        let ended = self.detach_work(|api| async move { api.attachments.delete(&of).await });
        Ok(self.handlers().calls.cni("del", ended).await?)
    }

    async fn collect_attachments(&self, request: AttachmentGc) -> ApiResult<AttachmentsGone> {
        let collected =
            self.detach_work(|api| async move { api.attachments.collect_garbage(request).await });
        Ok(self.handlers().calls.cni("gc", collected).await?)
    }

    async fn attachment_status(&self, network: Option<String>) -> ApiResult<AttachmentStatus> {
        Ok(self.handlers().calls.cni("status", self.handlers().attachments.status(network)).await?)
    }

    async fn tables(&self, network: NetworkRef) -> ApiResult<Vec<TableResource>> {
        Ok(self.handlers().tables.list(&network).await?)
    }

    async fn entries(&self, network: NetworkRef, table: String) -> ApiResult<Vec<EntryResource>> {
        Ok(self.handlers().tables.list_entries(&network, table).await?)
    }

    async fn create_entry(
        &self,
        network: NetworkRef,
        table: String,
        request: EntryCreate,
    ) -> ApiResult<EntryResource> {
        self.run(|api| async move { api.tables.create_entry(&network, table, request).await }).await
    }

    async fn entry(
        &self,
        network: NetworkRef,
        table: String,
        key: String,
    ) -> ApiResult<EntryResource> {
        Ok(self.handlers().tables.read_entry(&network, table, key).await?)
    }

    async fn update_entry(
        &self,
        network: NetworkRef,
        table: String,
        key: String,
        request: EntryUpdate,
    ) -> ApiResult<EntryResource> {
        self.run(|api| async move { api.tables.update_entry(&network, table, key, request).await })
            .await
    }

    async fn delete_entry(&self, network: NetworkRef, table: String, key: String) -> ApiResult<()> {
        self.run(|api| async move { api.tables.delete_entry(&network, table, key).await }).await
    }

    async fn traffic(&self) -> ApiResult<TrafficReport> {
        Ok(self.handlers().traffic.read_traffic().await?)
    }

    async fn events(&self, query: EventQuery) -> ApiResult<Vec<EventResource>> {
        let events = self.handlers().events.list_events(query).await;
        Ok(events.into_iter().map(Into::into).collect())
    }

    async fn follow_events(
        &self,
        query: EventQuery,
    ) -> ApiResult<mpsc::Receiver<WatchLine<EventResource>>> {
        Ok(self.handlers().events.clone().watch_events(query).await?)
    }

    async fn watch(
        &self,
        network: NetworkRef,
        query: WatchQuery,
    ) -> ApiResult<mpsc::Receiver<WatchLine>> {
        // Run on a separate task, so that a client that disconnects during setup does not leak a
        // watch.
        self.run(|api| async move { api.tables.clone().watch(&network, query).await }).await
    }
}

impl Handlers {
    /// Validates and completes a request if it has `--docker`.
    async fn admit(&self, mut request: NetworkCreate) -> Answer<NetworkCreate> {
        if is_provisioned(&request.options) {
            let existing = self.definitions.named(&request.name).await?;
            crate::docker::admit(
                self.docker.as_deref(),
                &self.networks,
                &mut request,
                existing.as_ref(),
            )
            .await?;
        }
        Ok(request)
    }

    /// Returns the network with which the Swarm's leader replaces a new one, if it is a Swarm's.
    async fn await_allocation(&self, new: NetworkResource) -> Answer<NetworkResource> {
        let is_swarms = is_provisioned(&new.options) && new.options.contains_key(SWARM_OPTION);
        let Some(plugin) = self.docker.as_ref().filter(|_| is_swarms) else { return Ok(new) };
        let name = &new.name;
        if let EngineState::Pending(reason) =
            plugin.provisioner.await_provisioned(name, ALLOCATION_TIMEOUT).await
        {
            return Err(AgentError::unavailable(format!("`{name}` is not ready: {reason}"))
                .with_hint("run `weft doctor` on the Swarm's leader, then repeat this command"));
        }
        self.networks.inspect(&NetworkRef::new(name), Detail::Plain).await
    }

    /// Gives the nodes time to detach from a network with `--docker` whose containers have just
    /// been removed. Fails if containers or Swarm services remain.
    async fn await_unused(&self, network: &Definition) -> Answer<()> {
        let id = network.id;
        let is_unused = move |node: &Node, _| {
            let (db, exposures) = (node.db(), access::exposures(node));
            swarm_services::all(node).keys().all(|key| key.0 != id)
                && db.attached(id).into_iter().all(|host| exposures.contains_key(&(id, host)))
        };
        if self.definitions.has_docker_flag(network).await?
            && !self.core.wait_until(REPLICATION_DELAY, is_unused).await?
        {
            self.check_no_services(network).await?;
            self.check_no_containers(network, |_| true).await?;
            self.core.wait_until(DETACH_TIMEOUT - REPLICATION_DELAY, is_unused).await?;
        }
        Ok(())
    }

    async fn check_no_services(&self, Definition { id, name, .. }: &Definition) -> Answer<()> {
        let services = self.core.with_node(|node, _| swarm_services::all(node)).await?;
        if let Some((_, service)) = services.keys().find(|key| key.0 == *id) {
            let error = format!("network `{name}` is in use by the Swarm service `{service}`");
            return Err(AgentError::forbidden(error).with_hint(
                "run `docker stack rm` or `docker service rm` first; if the Swarm no longer \
                 exists, add --force",
            ));
        }
        Ok(())
    }

    async fn check_no_containers(
        &self,
        Definition { id, name, .. }: &Definition,
        counts: fn(&ContainerView) -> bool,
    ) -> Answer<()> {
        let query = ContainerQuery { network: Some(id.to_string()), name: None };
        let (listing, id) = (self.listings.containers(query).await?, *id);
        let live = self.core.with_node(move |node, _| {
            let is_live = |peer: &_| node.db().standing(*peer).is_some_and(|it| it.is_live());
            node.db().attached(id).into_iter().filter(is_live).collect::<SortedSet<_>>()
        });
        let live = live.await?;
        if let Some(unknown) = listing.unknown.first()
            && !live.is_empty()
        {
            let error = format!("network `{name}` may be in use: {}", unknown.reason);
            return Err(AgentError::transient(error));
        }
        // A live node's containers count even if this host's tunnel to the node is down.
        let containers = listing.items.into_iter();
        let containers = containers.filter(|one| counts(one) || live.contains(&one.container.node));
        let hosts: SortedSet<_> = containers.map(|one| one.container.host).collect();
        if hosts.is_empty() {
            return Ok(());
        }
        let hosts = Vec::from_iter(hosts).join("`, `");
        Err(AgentError::forbidden(format!("network `{name}` is in use on `{hosts}`")).with_hint(
            "stop its containers, or wait until they have stopped; `weft ps` lists them",
        ))
    }
}
