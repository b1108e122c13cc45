//! The keys of the controller's locks.
//!
//! The node's state machine handles one request at a time and needs no locks. These locks protect
//! resources outside the state machine: the files of spooled CNI DELs, and network namespaces.

use weft_api::control::AttachmentKey;

pub(super) type LockGuard = crate::locks::LockGuard<LockKey>;

/// A lockable resource. A task must take locks in the order of these variants; debug builds check
/// this.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LockKey {
    /// A CNI attachment. It is locked because runtimes repeat and abort calls, and because a DEL
    /// that was queued while the agent was down must run before a new ADD.
    Attachment(AttachmentKey),
    /// A network that a CNI configuration names. Locked while the network's first container creates
    /// the network.
    Network(String),
    /// A network namespace. Locked from when its interfaces are read until the endpoint has joined
    /// it.
    Namespace(String),
}
