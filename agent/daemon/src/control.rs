//! The control API: HTTP and JSON over a Unix socket.
//!
//! [`ControlApi`] has one method per operation. [`Server`] only translates requests into calls and
//! results into responses. The server validates a request's syntax; the implementation validates
//! its content (names, addresses, state).

mod access;
pub(crate) mod extract;
mod listening;
pub mod metrics;
pub(crate) mod respond;
pub(crate) mod routes;
mod server;

use async_trait::async_trait;
use axum::Router;
use tokio::sync::mpsc;
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_agent_client::views::{NodeReport, PathReport};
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

pub use access::BindError;
pub(crate) use access::{Owner, Peer, is_authorized};
pub use listening::{Bounds, Listening, drive, serve_each};
pub use respond::{Refusal, Reply};
pub use server::{Context, Server, ServerLimits};
pub(crate) use weft_agent_client::Answer;
pub use weft_agent_client::client::{Detail, HeldByEngine};
pub(crate) use weft_agent_client::reference::resolve;
pub use weft_agent_client::reference::{EndpointRef, NetworkRef};
pub use weft_api::control::{ControlError, ErrorKind};

/// The result of a control operation.
pub type ApiResult<T> = Result<T, ControlError>;

/// The operations behind the control socket.
///
/// A call that is cancelled because the client disconnected must leave no partial state. An
/// implementation completes or rolls back the operation on a separate task.
#[async_trait]
pub trait ControlApi: Send + Sync + 'static {
    /// Returns the further routes that only Weft's own agent serves.
    fn routes(&self) -> Router<Context> {
        Router::new()
    }

    /// Creates a single-node cluster. Fails with a conflict if the node is already in a cluster.
    async fn init(&self, request: InitRequest) -> ApiResult<ClusterResource>;
    /// Joins a cluster, and returns once this node is a member.
    async fn join(&self, request: JoinRequest) -> ApiResult<ClusterResource>;
    /// Leaves the cluster permanently. Returns once this node has handed over its address ranges.
    async fn leave(&self, request: LeaveRequest) -> ApiResult<()>;
    /// Removes permanently stopped members and returns them. This node takes over their addresses.
    async fn forget(&self, request: ForgetRequest) -> ApiResult<Vec<MemberResource>>;
    /// Evicts nodes and replaces the cluster key. Returns the evicted nodes, and the unreachable
    /// nodes that are locked out because they did not receive the new key.
    async fn evict(&self, _request: ForgetRequest) -> ApiResult<Vec<MemberResource>> {
        Err(ControlError::new(ErrorKind::NotImplemented, "this agent cannot evict nodes"))
    }
    /// Lists the cluster's keys by their fingerprints.
    async fn keys(&self) -> ApiResult<Vec<KeyResource>>;
    /// Switches all members to a new key, and returns once they all have it.
    async fn rotate_key(&self, request: RotateRequest) -> ApiResult<Vec<KeyResource>>;
    /// Retires a key that is no longer used to encrypt. `key` is a fingerprint or a prefix of one.
    async fn retire_key(&self, key: String, query: KeyQuery) -> ApiResult<()>;
    /// Returns the join token.
    async fn token(&self) -> ApiResult<TokenResponse>;
    /// Lists the members.
    async fn members(&self) -> ApiResult<Vec<MemberResource>>;
    /// Sends a packet through the tunnel to a member, selected by name, id or id prefix.
    async fn ping(&self, member: String, _request: PingRequest) -> ApiResult<PingResource> {
        Err(ControlError::new(
            ErrorKind::NotImplemented,
            format!("this agent cannot ping `{member}`"),
        ))
    }
    /// Traces a packet's path from a container to another container or an external address.
    async fn trace(&self, request: TraceRequest) -> ApiResult<TraceReport> {
        let error = format!("this agent cannot trace the path from `{}`", request.from);
        Err(ControlError::new(ErrorKind::NotImplemented, error))
    }
    /// Like [`Self::trace`], but with the findings' codes and subjects.
    async fn trace_findings(&self, request: TraceRequest) -> ApiResult<PathReport> {
        self.trace(request).await.map(Into::into)
    }
    /// Returns this node's status.
    async fn status(&self) -> ApiResult<StatusResource>;
    /// Runs the diagnostic checks.
    async fn doctor(&self) -> ApiResult<DoctorReport>;
    /// Like [`Self::doctor`], with the findings' codes and subjects.
    async fn findings(&self) -> ApiResult<NodeReport> {
        self.doctor().await.map(NodeReport::from)
    }
    /// Lists the address pools, and the part of each pool that each node owns.
    async fn ipam(&self) -> ApiResult<Vec<IpamPool>>;

    /// Lists the networks.
    async fn networks(&self, filter: ListFilter) -> ApiResult<Vec<NetworkResource>>;
    /// Creates a network, or returns a compatible existing network of the same name.
    async fn create_network(&self, request: NetworkCreate) -> ApiResult<NetworkResource>;
    /// Creates a network even if a subnet overlaps a directly connected network of a member.
    async fn create_overlapping_network(
        &self,
        request: NetworkCreate,
    ) -> ApiResult<NetworkResource> {
        self.create_network(request).await
    }
    /// Lists overlaps between host routes and a network's subnets.
    async fn network_overlaps(&self, network: NetworkRef) -> ApiResult<Vec<NetworkOverlap>> {
        self.network(network, Detail::Plain).await.map(|_| Vec::new())
    }
    /// Returns one network.
    async fn network(&self, network: NetworkRef, detail: Detail) -> ApiResult<NetworkResource>;
    /// Deletes a network cluster-wide. Fails as forbidden if the network has endpoints.
    async fn delete_network(&self, network: NetworkRef, held: HeldByEngine) -> ApiResult<()>;

    /// Lists the containers of networks, on all hosts.
    async fn containers(&self, query: ContainerQuery) -> ApiResult<Vec<ContainerResource>> {
        drop(query);
        Err(ControlError::new(ErrorKind::NotImplemented, "this agent cannot list containers"))
    }
    /// Lists the services of one network, or of all.
    async fn services(&self, query: ServiceQuery) -> ApiResult<Vec<ServiceResource>> {
        let ServiceQuery { network: _ } = query;
        Err(ControlError::new(ErrorKind::NotImplemented, "this agent has no services"))
    }
    /// Creates a service, or returns an identical existing one.
    async fn create_service(&self, request: ServiceCreate) -> ApiResult<ServiceResource> {
        let text = format!("this agent cannot create service `{}`", request.name);
        Err(ControlError::new(ErrorKind::NotImplemented, text))
    }
    /// Removes a service without affecting its containers.
    async fn delete_service(&self, network: NetworkRef, service: String) -> ApiResult<()> {
        let text = format!("this agent has no service `{service}` of `{network}`");
        Err(ControlError::new(ErrorKind::NotImplemented, text))
    }
    /// Lists the endpoints of this node, in one network or in all.
    async fn endpoints(
        &self,
        network: Option<NetworkRef>,
        filter: ListFilter,
    ) -> ApiResult<Vec<EndpointResource>>;
    /// Creates an endpoint without joining it to a sandbox.
    async fn create_endpoint(
        &self,
        network: NetworkRef,
        request: EndpointCreate,
    ) -> ApiResult<EndpointResource>;
    /// Returns an endpoint of `network`, or of any network if `network` is `None`.
    async fn endpoint(
        &self,
        network: Option<NetworkRef>,
        endpoint: EndpointRef,
    ) -> ApiResult<EndpointResource>;
    /// Deletes an endpoint and releases its addresses. Fails as forbidden if it is joined.
    async fn delete_endpoint(&self, network: NetworkRef, endpoint: EndpointRef) -> ApiResult<()>;
    /// Joins an endpoint to the namespace's sandbox, creating the sandbox if needed.
    async fn join_sandbox(
        &self,
        network: NetworkRef,
        endpoint: EndpointRef,
        request: EndpointJoin,
    ) -> ApiResult<EndpointResource>;
    /// Removes an endpoint from its sandbox, which must match `sandbox` if that is given. The
    /// endpoint keeps its addresses.
    async fn leave_sandbox(
        &self,
        network: NetworkRef,
        endpoint: EndpointRef,
        sandbox: Option<SandboxId>,
    ) -> ApiResult<()>;
    /// Creates an endpoint and joins it to a sandbox. Rolls back if either step fails.
    async fn attach(&self, request: AttachRequest) -> ApiResult<EndpointResource>;
    /// Leaves the sandbox, if there is one, and deletes the endpoint.
    async fn detach(&self, request: DetachRequest) -> ApiResult<()>;

    /// Attaches a CNI container to a network, creating the network if needed. Rolls back on
    /// failure. Fails with a conflict if the attachment exists and is intact.
    async fn add_attachment(&self, request: AttachmentAdd) -> ApiResult<AttachmentResource>;
    /// Like `add_attachment`, for a container with DNS names.
    async fn add_named_attachment(
        &self,
        request: NamedAttachmentAdd,
    ) -> ApiResult<AttachmentResource> {
        self.add_attachment(request.attachment).await
    }
    /// Like `add_named_attachment`, for a container with published ports.
    async fn add_published_attachment(
        &self,
        _request: PublishedAttachmentAdd,
    ) -> ApiResult<AttachmentResource> {
        Err(ControlError::new(ErrorKind::NotImplemented, "this agent cannot publish ports"))
    }
    /// Like [`Self::add_published_attachment`], but keeps the error's code for podman's plugin.
    async fn add_attachment_with_error_code(
        &self,
        request: PublishedAttachmentAdd,
    ) -> Answer<AttachmentResource> {
        Ok(self.add_published_attachment(request).await?)
    }
    /// Finds or creates a network as `add_attachment` does. A setting that the request omits
    /// matches any value in an existing network.
    async fn ensure_network(&self, request: NetworkCreate) -> ApiResult<NetworkResource> {
        self.create_network(request).await
    }
    /// Lists this node's attachments to one network, or to all.
    async fn attachments(&self, network: Option<String>) -> ApiResult<Vec<AttachmentResource>>;
    /// Returns one attachment, including any drift in its kernel state.
    async fn attachment(&self, of: AttachmentRef) -> ApiResult<AttachmentResource>;
    /// Deletes an attachment. Succeeds if the attachment or its network does not exist.
    async fn delete_attachment(&self, of: AttachmentRef) -> ApiResult<()>;
    /// Deletes this node's attachments that the runtime does not list as valid.
    async fn collect_attachments(&self, request: AttachmentGc) -> ApiResult<AttachmentsGone>;
    /// Returns whether a container could be attached now.
    async fn attachment_status(&self, network: Option<String>) -> ApiResult<AttachmentStatus>;

    /// Lists the tables of a network.
    async fn tables(&self, network: NetworkRef) -> ApiResult<Vec<TableResource>>;
    /// Lists the entries of a table.
    async fn entries(&self, network: NetworkRef, table: String) -> ApiResult<Vec<EntryResource>>;
    /// Creates an entry. Fails with a conflict if the key exists, and as forbidden in a driver's
    /// table.
    async fn create_entry(
        &self,
        network: NetworkRef,
        table: String,
        request: EntryCreate,
    ) -> ApiResult<EntryResource>;
    /// Returns one entry.
    async fn entry(
        &self,
        network: NetworkRef,
        table: String,
        key: String,
    ) -> ApiResult<EntryResource>;
    /// Updates an entry.
    async fn update_entry(
        &self,
        network: NetworkRef,
        table: String,
        key: String,
        request: EntryUpdate,
    ) -> ApiResult<EntryResource>;
    /// Deletes an entry.
    async fn delete_entry(&self, network: NetworkRef, table: String, key: String) -> ApiResult<()>;
    /// Reports traffic per source and destination.
    async fn traffic(&self) -> ApiResult<TrafficReport> {
        Err(ControlError::new(ErrorKind::NotImplemented, "this agent cannot report traffic"))
    }
    /// Lists past events.
    async fn events(&self, query: EventQuery) -> ApiResult<Vec<EventResource>> {
        drop(query);
        Err(ControlError::new(ErrorKind::NotImplemented, "this agent cannot list events"))
    }
    /// Streams the past events that match the query, then new events.
    async fn follow_events(
        &self,
        query: EventQuery,
    ) -> ApiResult<mpsc::Receiver<WatchLine<EventResource>>> {
        drop(query);
        Err(ControlError::new(ErrorKind::NotImplemented, "this agent cannot follow events"))
    }
    /// Watches a network's tables: sends a create event per existing entry, then each change.
    ///
    /// The implementation bounds the channel, and ends the watch with an error line if it fills up.
    /// Dropping the receiver ends the watch.
    async fn watch(
        &self,
        network: NetworkRef,
        query: WatchQuery,
    ) -> ApiResult<mpsc::Receiver<WatchLine>>;
}

#[cfg(test)]
mod tests;
