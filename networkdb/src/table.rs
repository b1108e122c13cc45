//! Table entries, stored as one log per network and owner.

pub(crate) mod durable;
pub mod log;
pub mod ranges;
pub mod record;
pub(crate) mod replica;

use std::sync::Arc;

use weft_api::{NetworkId, NodeId};

/// A table entry, as reads return it. If several nodes wrote the key, this is the winning record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The network whose table holds the entry.
    pub network: NetworkId,
    /// The table's name.
    pub table: Arc<str>,
    /// Its key in the table.
    pub key: Arc<str>,
    /// Its value.
    pub value: Arc<[u8]>,
    /// The node that wrote it.
    pub owner: NodeId,
    /// The entry's sequence number in the log of the node that wrote it.
    pub seq: u64,
    /// Lamport time of the write. If several nodes wrote the key, the greatest (`stamp`, `owner`)
    /// wins.
    pub stamp: u64,
}

/// The kind of change to a key.
pub use weft_api::driver::EventType as Change;

/// Why a key of a table changed.
///
/// [`Cause::Hidden`] and [`Cause::Returned`] only report that the node that wrote the entry failed
/// or returned; the stored value is unchanged. The data path ignores these two causes, so it keeps
/// forwarding to a host whose agent has failed. It acts on all other causes, such as the writer
/// leaving, being removed or being overwritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The node that owns the entry wrote or deleted it.
    Written,
    /// The owner failed, so reads hide the key. The entry is still stored.
    Hidden,
    /// The failed owner returned, so the key is visible again.
    Returned,
    /// The node that wrote the entry left the cluster or was removed with `weft forget`.
    Left,
    /// Another owner's record now wins.
    Superseded,
    /// This node detached from the network and dropped its tables.
    Detached,
}

/// One change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableEvent {
    /// The network whose table changed.
    pub network: NetworkId,
    /// The table's name.
    pub table: Arc<str>,
    /// The key.
    pub key: Arc<str>,
    /// The kind of change.
    pub change: Change,
    /// The cause of the change.
    pub cause: Cause,
    /// The node that wrote the key's current value; for a delete, the node that wrote the deleted
    /// value.
    pub owner: NodeId,
    /// The new value; for a delete, the deleted value.
    pub value: Arc<[u8]>,
    /// The previous value, if any.
    pub prev: Option<Arc<[u8]>>,
}

/// The reason why a table operation was rejected. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// This node is not attached to the network.
    #[error("network {0} not attached")]
    NotAttached(NetworkId),
    /// The key to create already exists.
    #[error("entry `{key}` in table `{table}` of network {network} exists")]
    Exists {
        /// The network.
        network: NetworkId,
        /// The table.
        table: String,
        /// The key.
        key: String,
    },
    /// The key to update or delete does not exist.
    #[error("entry `{key}` in table `{table}` of network {network} does not exist")]
    Absent {
        /// The network.
        network: NetworkId,
        /// The table.
        table: String,
        /// The key.
        key: String,
    },
    /// The entry to delete belongs to another node.
    #[error("entry `{key}` in table `{table}` of network {network} belongs to node {owner}")]
    NotOwner {
        /// The network.
        network: NetworkId,
        /// The table.
        table: String,
        /// The key.
        key: String,
        /// The node that wrote the entry, which alone may delete it.
        owner: NodeId,
    },
    /// A limit in `Limits` would be exceeded.
    #[error("{what} {size} exceeds the limit of {bound}")]
    TooLarge {
        /// The item that is too large.
        what: &'static str,
        /// Its size.
        size: usize,
        /// The limit.
        bound: usize,
    },
    /// The network is deleted or being deleted.
    #[error("network {0} is deleted or being deleted")]
    Deleted(NetworkId),
    /// The zero network id is reserved for the attachment logs.
    #[error("network id {0} is reserved")]
    Reserved(NetworkId),
    /// This node's disk was rolled back or cloned, so it no longer writes under its NodeId.
    #[error("the disk of node {0} was rolled back, so it can no longer write under this id")]
    RolledBack(NodeId),
}
