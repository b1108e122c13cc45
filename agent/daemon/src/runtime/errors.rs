//! Converts the errors of drivers, tables and the core into errors of the control API.

use nix::errno::Errno;
use weft_agent_client::failed_nodes::abridged;
use weft_api::control::{ControlError, ErrorKind};
use weft_api::driver::DriverError;
use weft_api::ipam::IpamError;
use weft_api::{Kind, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::FactError;
use weft_node::endpoints::Endpoint;
use weft_node::limits;

/// The hint that marks an error as transient. `ControlError` is released and cannot gain a field or
/// a kind, and errors pass through `Node` in that type. Only the two functions below use the hint,
/// so its wording does not affect retries.
const TRANSIENT: &str = "try again in a moment, or run `weft doctor`";

/// Builds an error whose cause usually passes within seconds. Docker's calls are then repeated.
pub(crate) fn transient(error: impl Into<String>) -> ControlError {
    ControlError::unavailable(error).with_hint(TRANSIENT)
}

/// Returns whether an error is a timeout, or was built by [`transient`].
pub(crate) fn is_transient(error: &ControlError) -> bool {
    error.kind == ErrorKind::Timeout || error.hint.as_deref() == Some(TRANSIENT)
}

/// Builds the error of a command that would add a record to a full cluster.
pub(crate) fn cluster_full(error: String) -> ControlError {
    ControlError::forbidden(error).with_hint("`weft doctor` shows how to free records")
}

/// Converts the refusal to store a cluster-wide record of `what`.
pub(crate) fn record_error(what: &str, error: &FactError) -> ControlError {
    let text = format!("cannot store {what}: {error}");
    if limits::is_full(error) { cluster_full(text) } else { ControlError::invalid(text) }
}

/// Returns whether a system call failed because the agent lacks descriptors, threads or memory.
/// Such a failure proves nothing about the call's object.
pub(crate) fn is_shortage(errno: Option<i32>) -> bool {
    use Errno::{EAGAIN, EMFILE, ENFILE, ENOBUFS, ENOMEM};
    matches!(errno.map(Errno::from_raw), Some(EMFILE | ENFILE | ENOMEM | ENOBUFS | EAGAIN))
}

pub(crate) fn stopping() -> ControlError {
    ControlError::unavailable("the agent is stopping")
}

/// The hint of a node outside a cluster.
pub(crate) const ENTER_CLUSTER: &str =
    "create one with `weft init`, or run `weft invite | ssh THIS-HOST weft join` on a member";

pub(crate) fn no_cluster() -> ControlError {
    ControlError::unavailable("this node is not in a cluster").with_hint(ENTER_CLUSTER)
}

pub(crate) fn driver_error(error: DriverError) -> ControlError {
    ControlError::new(kind_of(error.kind()), error.to_string())
}

pub(crate) fn ipam_error(error: IpamError) -> ControlError {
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
    let control = ControlError::new(kind_of(error.kind()), error.to_string());
    ControlError { hint: hint.map(str::to_owned), ..control }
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

pub(crate) fn table_error(error: weft_networkdb::TableError) -> ControlError {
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
    ControlError::new(kind, error.to_string()).with_hint(hint)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wording_of_other_errors_does_not_cause_a_retry() {
        let marked = transient("a proposal is contended");
        assert_eq!(marked.kind, ErrorKind::Unavailable);
        assert!(is_transient(&ControlError { error: "reworded".to_owned(), ..marked }));
        assert!(is_transient(&ControlError::new(ErrorKind::Timeout, "no answer")));
        assert!(!is_transient(&stopping().with_hint("try again in a moment")));
    }
}
