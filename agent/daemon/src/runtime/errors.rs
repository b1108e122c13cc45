//! Converts the errors of drivers, tables and the core into [`AgentError`].

use nix::errno::Errno;
use weft_agent_client::failed_nodes::abridged;
use weft_api::control::{AgentError, ErrorKind};
use weft_api::driver::DriverError;
use weft_api::ipam::IpamError;
use weft_api::{Kind, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::RecordError;
use weft_node::endpoints::Endpoint;

/// Builds the error of a command that would add a record to a full cluster.
pub(crate) fn cluster_full(error: String) -> AgentError {
    AgentError::forbidden(error).with_hint("`weft doctor` shows how to free records")
}

/// Converts the refusal to store a cluster-wide record of `what`.
pub(crate) fn record_error(what: &str, error: &RecordError) -> AgentError {
    let text = format!("cannot store {what}: {error}");
    if matches!(error, RecordError::ClusterFull { .. }) {
        cluster_full(text)
    } else {
        AgentError::invalid(text)
    }
}

/// Returns whether a system call failed because the agent lacks descriptors, threads or memory.
/// Such a failure proves nothing about the call's object.
pub(crate) fn is_shortage(errno: Option<i32>) -> bool {
    use Errno::{EAGAIN, EMFILE, ENFILE, ENOBUFS, ENOMEM};
    matches!(errno.map(Errno::from_raw), Some(EMFILE | ENFILE | ENOMEM | ENOBUFS | EAGAIN))
}

pub(crate) fn stopping() -> AgentError {
    AgentError::unavailable("the agent is stopping")
}

/// The hint of a node outside a cluster.
pub(crate) const ENTER_CLUSTER: &str =
    "create one with `weft init`, or run `weft invite | ssh THIS-HOST weft join` on a member";

pub(crate) fn no_cluster() -> AgentError {
    AgentError::unavailable("this node is not in a cluster").with_hint(ENTER_CLUSTER)
}

pub(crate) fn driver_error(error: DriverError) -> AgentError {
    AgentError::new(kind_of(error.kind()), error.to_string())
}

pub(crate) fn ipam_error(error: IpamError) -> AgentError {
    let hint = match &error {
        IpamError::NoAvailableIps => Some("detach endpoints, or use a network with a larger pool"),
        IpamError::IpAlreadyAllocated => {
            Some("`weft endpoint ls` on each node shows which endpoint has it")
        }
        IpamError::IpOutOfRange => Some("choose an address inside the network's subnet"),
        IpamError::PoolOverlap => Some("`weft network ls` shows the pools in use"),
        IpamError::InvalidAddressSpace
        | IpamError::InvalidPool
        | IpamError::InvalidSubPool
        | IpamError::NoIpReturned
        | IpamError::BadPool
        | IpamError::NoMoreSubnets
        | IpamError::Other(_) => None,
    };
    let control = AgentError::new(kind_of(error.kind()), error.to_string());
    AgentError { hint: hint.map(str::to_owned), ..control }
}

pub(crate) const fn kind_of(kind: Kind) -> ErrorKind {
    match kind {
        Kind::Forbidden => ErrorKind::Forbidden,
        Kind::NotFound => ErrorKind::NotFound,
        Kind::NotImplemented => ErrorKind::NotImplemented,
        Kind::InvalidParameter => ErrorKind::InvalidParameter,
        Kind::Unavailable => ErrorKind::Unavailable,
        Kind::Internal => ErrorKind::Internal,
    }
}

pub(crate) fn table_error(error: weft_networkdb::TableError) -> AgentError {
    use weft_networkdb::TableError as T;
    let kind = match &error {
        T::NotAttached(_) | T::NotOwner { .. } | T::RolledBack(_) | T::Deleted(_) => {
            ErrorKind::Forbidden
        }
        T::Exists { .. } => ErrorKind::Conflict,
        T::Absent { .. } => ErrorKind::NotFound,
        T::TooLarge { .. } | T::Reserved(_) => ErrorKind::InvalidParameter,
    };
    let hint = match &error {
        T::NotAttached(_) => "first attach an endpoint or create a table entry on this node",
        T::NotOwner { .. } => {
            "delete the entry on the node that owns it; `weft table get --json NETWORK TABLE KEY` \
             shows the owner"
        }
        T::RolledBack(_) => "the node rejoins automatically with a new id; try again afterwards",
        T::Deleted(_) => "`weft network ls` lists the existing networks",
        T::Exists { .. } => {
            "`weft table update NETWORK TABLE KEY VALUE` rewrites an existing entry"
        }
        T::Absent { .. } => {
            "`weft table ls NETWORK TABLE` lists the existing keys; `weft table create NETWORK \
             TABLE KEY VALUE` creates one"
        }
        T::TooLarge { .. } => "store large values elsewhere, and only a reference in the table",
        T::Reserved(_) => "use another table name",
    };
    AgentError::new(kind, error.to_string()).with_hint(hint)
}

/// Member names by node id.
pub(crate) type Names = SortedMap<NodeId, String>;

/// Returns a member's name, or its short id if the name is unknown.
pub(crate) fn name(node: NodeId, names: &Names) -> String {
    names.get(&node).cloned().unwrap_or_else(|| node.short())
}

/// Formats member names as a comma-separated list.
pub(crate) fn listed(nodes: &[NodeId], names: &Names) -> String {
    nodes.iter().map(|node| format!("`{}`", name(*node, names))).collect::<Vec<_>>().join(", ")
}

/// Formats the names of the endpoints' containers as a short list. Empty without endpoints.
pub(crate) fn container_names<'a>(endpoints: impl Iterator<Item = &'a Endpoint>) -> String {
    let name = |one: &Endpoint| format!("`{}`", one.hostnames().first().unwrap_or(&one.name));
    let names: SortedSet<String> = endpoints.map(name).collect();
    abridged(&Vec::from_iter(names))
}
