//! Implements the control API by passing each call to its component.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_agent_diagnostics::peer_messages::DoctorDepth;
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
use weft_node::endpoints::Endpoint;

use crate::access::HostAccess;
use crate::control::{
    AccessApi, Answer, ClusterViews, ControlApi, Detail, EndpointRef, ErrorKind, HeldByEngine,
    NetworkRef, PolicyApi,
};
use crate::controller::Controller;
use crate::diagnostics::Diagnostics;
use crate::discovery::Services;
use crate::policies::Policies;

/// The components behind the control API.
pub(crate) trait Components: Send + Sync + 'static {
    fn controller(&self) -> &Arc<Controller>;

    fn diagnostics(&self) -> Arc<Diagnostics>;

    fn host_access(&self) -> Option<Arc<dyn AccessApi>> {
        None
    }

    fn policy_api(&self) -> Option<Arc<dyn PolicyApi>> {
        None
    }

    fn service_store(&self) -> Services {
        Services::new(self.controller().clone())
    }

    /// Runs an operation on its own task, so that it finishes even if the client disconnects.
    fn detached<T: Send + 'static>(
        &self,
        work: impl Future<Output = Answer<T>> + Send + 'static,
    ) -> Detached<T> {
        let tasks = self.controller().tasks().clone();
        Box::pin(async move { tasks.run(work).await? })
    }

    /// Runs an operation of the controller with [`Components::detached`].
    fn run<T, F>(&self, work: impl FnOnce(Arc<Controller>) -> F) -> Detached<T>
    where
        T: Send + 'static,
        F: Future<Output = Answer<T>> + Send + 'static,
    {
        self.detached(work(self.controller().clone()))
    }
}

/// The control API of a running agent.
#[derive(Debug)]
pub(crate) struct Handlers {
    pub(crate) controller: Arc<Controller>,
    pub(crate) diagnostics: Arc<Diagnostics>,
    pub(crate) access: Arc<HostAccess>,
    pub(crate) policies: Arc<Policies>,
}

impl Components for Handlers {
    fn controller(&self) -> &Arc<Controller> {
        &self.controller
    }

    fn diagnostics(&self) -> Arc<Diagnostics> {
        self.diagnostics.clone()
    }

    fn host_access(&self) -> Option<Arc<dyn AccessApi>> {
        Some(self.access.clone())
    }

    fn policy_api(&self) -> Option<Arc<dyn PolicyApi>> {
        Some(self.policies.clone())
    }
}

type Detached<T> = BoxFuture<'static, Answer<T>>;

#[async_trait]
impl<C: Components> ControlApi for C {
    fn views(&self) -> Option<Arc<dyn ClusterViews>> {
        Some(self.diagnostics())
    }

    fn access(&self) -> Option<Arc<dyn AccessApi>> {
        self.host_access()
    }

    fn policies(&self) -> Option<Arc<dyn PolicyApi>> {
        self.policy_api()
    }

    async fn init(&self, request: InitRequest) -> Answer<ClusterResource> {
        self.run(|c| async move { c.init_cluster(request).await }).await
    }

    async fn join(&self, request: JoinRequest) -> Answer<ClusterResource> {
        self.run(|c| async move { c.join_cluster(request).await }).await
    }

    async fn leave(&self, request: LeaveRequest) -> Answer<()> {
        self.run(|c| async move { c.leave_cluster(request).await }).await
    }

    async fn forget(&self, request: ForgetRequest) -> Answer<Vec<MemberResource>> {
        self.run(|c| async move { c.forget_members(request).await }).await
    }

    async fn evict(&self, request: ForgetRequest) -> Answer<Vec<MemberResource>> {
        self.run(|c| async move { c.evict(request).await }).await
    }

    async fn keys(&self) -> Answer<Vec<KeyResource>> {
        self.controller().list_keys().await
    }

    async fn rotate_key(&self, request: RotateRequest) -> Answer<Vec<KeyResource>> {
        self.run(|c| async move { c.rotate_key(request).await }).await
    }

    async fn retire_key(&self, key: String, query: KeyQuery) -> Answer<()> {
        self.run(|c| async move { c.retire_key(key, query).await }).await
    }

    async fn token(&self) -> Answer<TokenResponse> {
        self.controller().join_token().await
    }

    async fn members(&self) -> Answer<Vec<MemberResource>> {
        let mut members = self.controller().list_members().await?;
        let mut tunnels = self.controller().encrypted_tunnels().await;
        members.iter_mut().for_each(|member| member.encrypted = tunnels.remove(&member.id));
        Ok(members)
    }

    async fn status(&self) -> Answer<StatusResource> {
        self.controller().describe_status().await
    }

    async fn ping(&self, member: String, request: PingRequest) -> Answer<PingResource> {
        let diagnostics = self.diagnostics();
        self.detached(async move { diagnostics.ping(&member, request).await }).await
    }

    async fn trace(&self, request: TraceRequest) -> Answer<TraceReport> {
        self.diagnostics().trace(request).await
    }

    async fn doctor(&self) -> Answer<DoctorReport> {
        Ok(DoctorReport { checks: self.diagnostics().diagnose(DoctorDepth::Full).await? })
    }

    async fn ipam(&self) -> Answer<Vec<IpamPool>> {
        self.controller().list_ipam().await
    }

    async fn networks(&self, filter: ListFilter) -> Answer<Vec<NetworkResource>> {
        self.controller().list_networks(filter).await
    }

    async fn create_network(&self, request: NetworkCreate) -> Answer<NetworkResource> {
        self.run(|c| async move { c.define_network(request).await }).await
    }

    async fn create_overlapping_network(&self, request: NetworkCreate) -> Answer<NetworkResource> {
        self.run(|c| async move { c.define_overlapping_network(request).await }).await
    }

    async fn network_overlaps(&self, network: NetworkRef) -> Answer<Vec<NetworkOverlap>> {
        self.controller().overlaps_of(&network).await
    }

    async fn network(&self, network: NetworkRef, detail: Detail) -> Answer<NetworkResource> {
        self.controller().inspect_network(&network, detail).await
    }

    async fn delete_network(&self, network: NetworkRef, held: HeldByEngine) -> Answer<()> {
        self.run(|c| async move {
            if held == HeldByEngine::Refuse {
                return c.undefine_network(&network).await;
            }
            c.forget_holds(&network).await?;
            c.undefine_network(&network).await.map_err(|mut error| {
                if error.kind == ErrorKind::Forbidden {
                    error.error.push_str(
                        "; the Docker Engine on this host has been detached from the network",
                    );
                }
                error
            })
        })
        .await
    }

    async fn containers(&self, query: ContainerQuery) -> Answer<Vec<ContainerResource>> {
        self.controller().list_containers(query).await
    }

    async fn services(&self, query: ServiceQuery) -> Answer<Vec<ServiceResource>> {
        self.service_store().list_services(query).await
    }

    async fn create_service(&self, request: ServiceCreate) -> Answer<ServiceResource> {
        let services = self.service_store();
        self.detached(async move { services.create_service(request).await }).await
    }

    async fn delete_service(&self, network: NetworkRef, service: String) -> Answer<()> {
        let services = self.service_store();
        self.detached(async move { services.delete_service(&network, &service).await }).await
    }

    async fn endpoints(
        &self,
        network: Option<NetworkRef>,
        filter: ListFilter,
    ) -> Answer<Vec<EndpointResource>> {
        Ok(self
            .controller()
            .name_containers(self.controller().list_endpoints(network, filter).await?)
            .await)
    }

    async fn create_endpoint(
        &self,
        network: NetworkRef,
        request: EndpointCreate,
    ) -> Answer<EndpointResource> {
        self.run(|c| async move {
            c.create_endpoint(&network, request).await.map(|endpoint| endpoint.resource())
        })
        .await
    }

    async fn endpoint(
        &self,
        network: Option<NetworkRef>,
        endpoint: EndpointRef,
    ) -> Answer<EndpointResource> {
        let found = self.controller().find_endpoint(network.as_ref(), &endpoint).await?;
        let added = self.diagnostics().added_to(&found).await?;
        let found = EndpointResource { added, ..found.resource() };
        let named = self.controller().name_containers(vec![found.clone()]).await;
        Ok(named.into_iter().next().unwrap_or(found))
    }

    async fn delete_endpoint(&self, network: NetworkRef, endpoint: EndpointRef) -> Answer<()> {
        self.run(|c| async move {
            let found = c.find_endpoint(Some(&network), &endpoint).await?;
            c.remove_endpoint(found.id).await
        })
        .await
    }

    async fn join_sandbox(
        &self,
        network: NetworkRef,
        endpoint: EndpointRef,
        request: EndpointJoin,
    ) -> Answer<EndpointResource> {
        self.run(|c| async move {
            let found: Endpoint = c.find_endpoint(Some(&network), &endpoint).await?;
            c.join_endpoint(found, request).await.map(|joined| joined.resource())
        })
        .await
    }

    async fn leave_sandbox(
        &self,
        network: NetworkRef,
        endpoint: EndpointRef,
        sandbox: Option<SandboxId>,
    ) -> Answer<()> {
        self.run(|c| async move {
            let found = c.find_endpoint(Some(&network), &endpoint).await?;
            c.leave_endpoint(found.id, sandbox).await
        })
        .await
    }

    async fn attach(&self, request: AttachRequest) -> Answer<EndpointResource> {
        self.run(|c| async move { c.attach_endpoint(request).await }).await
    }

    async fn detach(&self, request: DetachRequest) -> Answer<()> {
        self.run(|c| async move { c.detach_endpoint(request).await }).await
    }

    async fn add_attachment(&self, request: AttachmentAdd) -> Answer<AttachmentResource> {
        let named = NamedAttachmentAdd { attachment: request, names: Vec::new() };
        self.add_named_attachment(named).await
    }

    async fn add_named_attachment(
        &self,
        request: NamedAttachmentAdd,
    ) -> Answer<AttachmentResource> {
        self.add_published_attachment(PublishedAttachmentAdd::new(request, Vec::new())).await
    }

    async fn add_published_attachment(
        &self,
        request: PublishedAttachmentAdd,
    ) -> Answer<AttachmentResource> {
        let added = self.run(|c| async move { c.add_attachment(request).await });
        self.controller().calls().cni("add", added).await
    }

    async fn ensure_network(&self, request: NetworkCreate) -> Answer<NetworkResource> {
        let id = self.run(|c| async move { c.network_for(request).await }).await?.id;
        self.controller().inspect_network(&NetworkRef::new(id.to_string()), Detail::Plain).await
    }

    async fn attachments(&self, network: Option<String>) -> Answer<Vec<AttachmentResource>> {
        self.controller().list_attachments(network).await
    }

    async fn attachment(&self, of: AttachmentRef) -> Answer<AttachmentResource> {
        self.controller().calls().cni("check", self.controller().inspect_attachment(&of)).await
    }

    async fn delete_attachment(&self, of: AttachmentRef) -> Answer<()> {
        let ended = self.run(|c| async move { c.end_attachment(&of).await });
        self.controller().calls().cni("del", ended).await
    }

    async fn collect_attachments(&self, request: AttachmentGc) -> Answer<AttachmentsGone> {
        let collected = self.run(|c| async move { c.collect_attachments(request).await });
        self.controller().calls().cni("gc", collected).await
    }

    async fn attachment_status(&self, network: Option<String>) -> Answer<AttachmentStatus> {
        self.controller().calls().cni("status", self.controller().attachment_status(network)).await
    }

    async fn tables(&self, network: NetworkRef) -> Answer<Vec<TableResource>> {
        self.controller().list_tables(&network).await
    }

    async fn entries(&self, network: NetworkRef, table: String) -> Answer<Vec<EntryResource>> {
        self.controller().list_entries(&network, table).await
    }

    async fn create_entry(
        &self,
        network: NetworkRef,
        table: String,
        request: EntryCreate,
    ) -> Answer<EntryResource> {
        self.run(|c| async move { c.write_new_entry(&network, table, request).await }).await
    }

    async fn entry(
        &self,
        network: NetworkRef,
        table: String,
        key: String,
    ) -> Answer<EntryResource> {
        self.controller().read_entry(&network, table, key).await
    }

    async fn update_entry(
        &self,
        network: NetworkRef,
        table: String,
        key: String,
        request: EntryUpdate,
    ) -> Answer<EntryResource> {
        self.run(|c| async move { c.rewrite_entry(&network, table, key, request).await }).await
    }

    async fn delete_entry(&self, network: NetworkRef, table: String, key: String) -> Answer<()> {
        self.run(|c| async move { c.remove_entry(&network, table, key).await }).await
    }

    async fn traffic(&self) -> Answer<TrafficReport> {
        self.diagnostics().read_traffic().await
    }

    async fn events(&self, query: EventQuery) -> Answer<Vec<EventResource>> {
        Ok(self.diagnostics().list_events(query).await.into_iter().map(Into::into).collect())
    }

    async fn follow_events(
        &self,
        query: EventQuery,
    ) -> Answer<mpsc::Receiver<WatchLine<EventResource>>> {
        self.diagnostics().watch_events(query).await
    }

    async fn watch(
        &self,
        network: NetworkRef,
        query: WatchQuery,
    ) -> Answer<mpsc::Receiver<WatchLine>> {
        // Run on a separate task, so that a client that disconnects during setup does not leak a
        // watch.
        self.run(|c| async move { c.watch_network(&network, query).await }).await
    }
}
