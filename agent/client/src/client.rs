//! The client of the agent's control socket, used by the command line and by `weft lab`.
//!
//! Each operation has a typed method, here or beside the types of its request. Each call opens its
//! own connection. Networks and endpoints are identified by full id, unique id prefix, or name.

mod error;
pub mod release;
mod transport;
mod watch;

use std::path::{Path, PathBuf};

use hyper::Method;
use weft_api::control::{
    AttachRequest, AttachmentAdd, AttachmentGc, AttachmentRef, AttachmentResource,
    AttachmentStatus, AttachmentsGone, ClusterResource, DetachRequest, EndpointCreate,
    EndpointJoin, EndpointResource, EntryCreate, EntryResource, EntryUpdate, ForgetRequest,
    InitRequest, IpamPool, JoinRequest, KeyQuery, KeyResource, LeaveRequest, ListFilter,
    MemberResource, NamedAttachmentAdd, NetworkCreate, NetworkOverlap, NetworkResource,
    PingRequest, PingResource, RotateRequest, SandboxId, StatusResource, TableResource,
    TokenResponse, TrafficReport, WatchQuery,
};

pub(crate) use transport::Target;
pub use transport::segment;
pub use watch::Lines;

pub use error::ClientError;
pub use watch::WatchStream;

/// The default path of the control socket.
pub const DEFAULT_SOCKET: &str = "/run/weft/weft.sock";

/// A client of one agent.
///
/// ```no_run
/// # async fn example() -> Result<(), weft_agent_client::client::ClientError> {
/// let client = weft_agent_client::client::Client::new("/run/weft/weft.sock");
/// for member in client.members().await? {
///     println!("{} {}", member.name, member.address);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
}

/// The result of a call to the agent.
///
/// # Errors
/// [`ClientError::Socket`] if the agent is unreachable, [`ClientError::Refused`] if it returns an
/// error, [`ClientError::Broken`] if the response cannot be read.
pub type Called<T> = Result<T, ClientError>;

impl Client {
    /// Creates a client for the agent that listens on `socket`. Does not connect yet.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into() }
    }

    /// Returns the path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Creates a cluster with the agent's node as its first member.
    pub async fn init(&self, request: &InitRequest) -> Called<ClusterResource> {
        self.send(Method::POST, Target::new("/cluster/init"), request).await
    }

    /// Joins a cluster. Returns once the agent's node is a member.
    pub async fn join(&self, request: &JoinRequest) -> Called<ClusterResource> {
        self.send(Method::POST, Target::new("/cluster/join"), request).await
    }

    /// Removes the agent's node from its cluster.
    pub async fn leave(&self, request: &LeaveRequest) -> Called<()> {
        self.send_done(Method::POST, Target::new("/cluster/leave"), request).await
    }

    /// Removes permanently stopped nodes from the cluster, and returns them.
    pub async fn forget(&self, request: &ForgetRequest) -> Called<Vec<MemberResource>> {
        self.send(Method::POST, Target::new("/cluster/forget"), request).await
    }

    /// Evicts nodes and replaces the cluster key. Returns the evicted nodes, and the unreachable
    /// nodes that are locked out because they did not receive the new key.
    pub async fn evict(&self, request: &ForgetRequest) -> Called<Vec<MemberResource>> {
        self.send(Method::POST, Target::new("/cluster/evict"), request).await
    }

    /// Lists the cluster's keys by their fingerprints.
    pub async fn keys(&self) -> Called<Vec<KeyResource>> {
        self.get(Target::new("/cluster/keys")).await
    }

    /// Switches all nodes to a new cluster key. Returns once every node has the new key.
    pub async fn rotate_key(&self, request: &RotateRequest) -> Called<Vec<KeyResource>> {
        self.send(Method::POST, Target::new("/cluster/keys"), request).await
    }

    /// Removes a cluster key that nodes no longer use to encrypt outgoing messages.
    pub async fn retire_key(&self, key: &str, query: &KeyQuery) -> Called<()> {
        let target = Target::new(format!("/cluster/keys/{}", segment(key)));
        self.delete(if query.force { target.query("force", "true") } else { target }).await
    }

    /// Returns the join token.
    pub async fn token(&self) -> Called<TokenResponse> {
        self.get(Target::new("/cluster/token")).await
    }

    /// Lists the members.
    pub async fn members(&self) -> Called<Vec<MemberResource>> {
        self.get(Target::new("/members")).await
    }

    /// Sends a packet through the tunnel to a peer and waits for the reply.
    pub async fn ping(&self, member: &str, request: &PingRequest) -> Called<PingResource> {
        let target = Target::new(format!("/members/{}/ping", segment(member)));
        self.send(Method::POST, target, request).await
    }

    /// Returns the status of the agent's node.
    pub async fn status(&self) -> Called<StatusResource> {
        self.get(Target::new("/status")).await
    }

    /// Measures the traffic between hosts for one second.
    pub async fn traffic(&self) -> Called<TrafficReport> {
        self.get(Target::new("/traffic")).await
    }

    /// Lists the address pools.
    pub async fn ipam(&self) -> Called<Vec<IpamPool>> {
        self.get(Target::new("/ipam")).await
    }

    /// Lists networks.
    pub async fn networks(&self, filter: &ListFilter) -> Called<Vec<NetworkResource>> {
        self.get(Target::new("/networks").filter(filter)).await
    }

    /// Creates a network.
    pub async fn create_network(&self, request: &NetworkCreate) -> Called<NetworkResource> {
        self.send(Method::POST, Target::new("/networks"), request).await
    }

    /// Creates a network even if a subnet overlaps a host's directly connected network.
    pub async fn create_overlapping_network(
        &self,
        request: &NetworkCreate,
    ) -> Called<NetworkResource> {
        let target = Target::new("/networks").query("force", "true");
        self.send(Method::POST, target, request).await
    }

    /// Lists the overlaps between host routes and a network's subnets.
    pub async fn network_overlaps(&self, network: &str) -> Called<Vec<NetworkOverlap>> {
        self.get(Target::new(format!("/networks/{}/overlaps", segment(network)))).await
    }

    /// Returns a network.
    pub async fn network(&self, network: &str, detail: Detail) -> Called<NetworkResource> {
        let target = Target::new(format!("/networks/{}", segment(network)));
        self.get(match detail {
            Detail::Plain => target,
            Detail::Verbose => target.query("verbose", "true"),
        })
        .await
    }

    /// Deletes a network.
    pub async fn delete_network(&self, network: &str, held: HeldByEngine) -> Called<()> {
        let target = Target::new(format!("/networks/{}", segment(network)));
        self.delete(match held {
            HeldByEngine::Refuse => target,
            HeldByEngine::Forget => target.query("force", "true"),
        })
        .await
    }

    /// Lists the endpoints of the agent's node, in one network or in all.
    pub async fn endpoints(
        &self,
        network: Option<&str>,
        filter: &ListFilter,
    ) -> Called<Vec<EndpointResource>> {
        let target = match network {
            Some(network) => Target::new(format!("/networks/{}/endpoints", segment(network))),
            None => Target::new("/endpoints"),
        };
        self.get(target.filter(filter)).await
    }

    /// Creates an endpoint.
    pub async fn create_endpoint(
        &self,
        network: &str,
        request: &EndpointCreate,
    ) -> Called<EndpointResource> {
        let target = Target::new(format!("/networks/{}/endpoints", segment(network)));
        self.send(Method::POST, target, request).await
    }

    /// Returns an endpoint from the given network, or from any network.
    pub async fn endpoint(
        &self,
        network: Option<&str>,
        endpoint: &str,
    ) -> Called<EndpointResource> {
        self.get(match network {
            Some(network) => endpoint_target(network, endpoint, ""),
            None => Target::new(format!("/endpoints/{}", segment(endpoint))),
        })
        .await
    }

    /// Deletes an endpoint.
    pub async fn delete_endpoint(&self, network: &str, endpoint: &str) -> Called<()> {
        self.delete(endpoint_target(network, endpoint, "")).await
    }

    /// Joins an endpoint to a sandbox (a container's network namespace).
    pub async fn join_sandbox(
        &self,
        network: &str,
        endpoint: &str,
        request: &EndpointJoin,
    ) -> Called<EndpointResource> {
        self.send(Method::POST, endpoint_target(network, endpoint, "/sandboxes"), request).await
    }

    /// Removes an endpoint from `sandbox`, or from its current sandbox if `sandbox` is `None`.
    pub async fn leave_sandbox(
        &self,
        network: &str,
        endpoint: &str,
        sandbox: Option<&SandboxId>,
    ) -> Called<()> {
        let rest = match sandbox {
            Some(sandbox) => format!("/sandboxes/{}", segment(sandbox.as_str())),
            None => "/sandboxes".to_owned(),
        };
        self.delete(endpoint_target(network, endpoint, &rest)).await
    }

    /// Creates an endpoint and joins it to a sandbox.
    pub async fn attach(&self, request: &AttachRequest) -> Called<EndpointResource> {
        self.send(Method::POST, Target::new("/attach"), request).await
    }

    /// Removes an endpoint from its sandbox and deletes the endpoint.
    pub async fn detach(&self, request: &DetachRequest) -> Called<()> {
        self.send_done(Method::POST, Target::new("/detach"), request).await
    }

    /// Attaches a CNI container to a network. Creates the network if it does not exist.
    pub async fn add_attachment(&self, request: &AttachmentAdd) -> Called<AttachmentResource> {
        self.send(Method::POST, Target::new("/attachments"), request).await
    }

    /// Attaches a CNI container like `add_attachment`, and gives the container DNS names.
    pub async fn add_named_attachment(
        &self,
        request: &NamedAttachmentAdd,
    ) -> Called<AttachmentResource> {
        self.send(Method::POST, Target::new("/attachments/named"), request).await
    }

    /// Lists this node's CNI attachments to the named network, or to all networks.
    pub async fn attachments(&self, network: Option<&str>) -> Called<Vec<AttachmentResource>> {
        self.get(Target::new("/attachments").optional("network", &network)).await
    }

    /// Returns an attachment, including any differences from its expected kernel state.
    pub async fn attachment(&self, of: &AttachmentRef) -> Called<AttachmentResource> {
        self.get(attachment_target(of)).await
    }

    /// Deletes an attachment. Succeeds if the attachment does not exist.
    pub async fn delete_attachment(&self, of: &AttachmentRef) -> Called<()> {
        self.delete(attachment_target(of)).await
    }

    /// Deletes the CNI attachments that the container runtime does not list as still in use.
    pub async fn collect_attachments(&self, request: &AttachmentGc) -> Called<AttachmentsGone> {
        self.send(Method::POST, Target::new("/attachments/gc"), request).await
    }

    /// Returns whether the agent is ready to attach a container to a network, for CNI STATUS.
    pub async fn attachment_status(&self, network: Option<&str>) -> Called<AttachmentStatus> {
        self.get(Target::new("/attachments/status").optional("network", &network)).await
    }

    /// Lists a network's replicated key-value tables.
    pub async fn tables(&self, network: &str) -> Called<Vec<TableResource>> {
        self.get(Target::new(format!("/networks/{}/tables", segment(network)))).await
    }

    /// Lists the entries of a table.
    pub async fn entries(&self, network: &str, table: &str) -> Called<Vec<EntryResource>> {
        self.get(table_target(network, table)).await
    }

    /// Writes a new entry.
    pub async fn create_entry(
        &self,
        network: &str,
        table: &str,
        request: &EntryCreate,
    ) -> Called<EntryResource> {
        self.send(Method::POST, table_target(network, table), request).await
    }

    /// Returns an entry.
    pub async fn entry(&self, network: &str, table: &str, key: &str) -> Called<EntryResource> {
        self.get(entry_target(network, table, key)).await
    }

    /// Replaces an entry's value.
    pub async fn update_entry(
        &self,
        network: &str,
        table: &str,
        key: &str,
        request: &EntryUpdate,
    ) -> Called<EntryResource> {
        self.send(Method::PUT, entry_target(network, table, key), request).await
    }

    /// Deletes an entry.
    pub async fn delete_entry(&self, network: &str, table: &str, key: &str) -> Called<()> {
        self.delete(entry_target(network, table, key)).await
    }

    /// Streams a network's tables: first the current entries, then each change.
    pub async fn watch(&self, network: &str, query: &WatchQuery) -> Called<WatchStream> {
        let target = Target::new(format!("/networks/{}/watch", segment(network)));
        self.open_watch(target.optional("table", &query.table)).await
    }
}

fn endpoint_target(network: &str, endpoint: &str, rest: &str) -> Target {
    Target::new(format!("/networks/{}/endpoints/{}{rest}", segment(network), segment(endpoint)))
}

/// Returns the URL path and query string that identify an attachment in the control API.
pub fn attachment_target(of: &AttachmentRef) -> Target {
    let AttachmentRef { network, configuration, key } = of;
    let (container, ifname) = (segment(&key.container_id), segment(&key.ifname));
    let target = Target::new(format!("/attachments/{}/{container}/{ifname}", segment(network)));
    match &configuration[..] {
        "" => target,
        configuration => target.query("configuration", configuration),
    }
}

fn table_target(network: &str, table: &str) -> Target {
    Target::new(format!("/networks/{}/tables/{}", segment(network), segment(table)))
}

fn entry_target(network: &str, table: &str, key: &str) -> Target {
    Target::new(format!(
        "/networks/{}/tables/{}/{}",
        segment(network),
        segment(table),
        segment(key)
    ))
}

/// How much detail a network resource includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// The network and the endpoints of this node.
    Plain,
    /// Like `Plain`, plus the network's nodes and its endpoints on all hosts.
    Verbose,
}

/// How to handle the deletion of a network that still exists in this host's Docker Engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldByEngine {
    /// Refuse the deletion. The network must first be removed from the Docker Engine.
    Refuse,
    /// Drop Weft's record that the engine uses the network, because the engine has lost track of
    /// the network.
    Forget,
}
