//! The keys of the controller's locks.
//!
//! The node's state machine handles one request at a time and needs no locks. These protect what it
//! cannot see: files beside the control socket, and namespaces.

use weft_api::control::AttachmentKey;

pub(super) type LockGuard = crate::locks::LockGuard<LockKey>;

/// A lockable resource. A task must take locks in the order of these variants; debug builds check
/// this.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LockKey {
    /// A CNI attachment. Runtimes repeat and abort calls, and a spooled DEL must run first.
    Attachment(AttachmentKey),
    /// A network that a CNI configuration names. Its first container creates it.
    Network(String),
    /// A namespace, from reading its interfaces until the endpoint has joined it.
    Namespace(String),
}
