//! Records: durable, rarely changing records that every node stores.

pub mod archive;
pub(crate) mod removals;
pub(crate) mod removed_nodes;
pub(crate) mod store;

use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, NodeId};

/// The kind of a cluster-wide record. The numbers are part of the wire and disk formats, so
/// never change or reuse a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RecordKind(pub u8);

impl RecordKind {
    /// A network's definition. The record's key is the network's id.
    pub const DEFINITION: Self = Self(1);
    /// Marks a deleted network. The record's key is the network's id. Storing this record drops all
    /// other cluster-wide records of the network.
    pub const DELETED: Self = Self(2);
    /// Marks a node that left the cluster. The record's key is the node's id.
    pub const LEFT: Self = Self(3);
    /// Marks a node that was removed with `weft forget`. The record's key is the node's id.
    pub const FORGOTTEN: Self = Self(4);
    /// Ranges of addresses or VNIs and their owners (ipam).
    pub const RANGES: Self = Self(5);
    /// An address allocation that belongs to no endpoint (ipam).
    pub const ALLOCATION: Self = Self(6);
    /// Routes and name servers of a host. The record's key is the node's id.
    pub const HOST_ROUTES: Self = Self(7);
    /// The fingerprints of the active cluster keys. The cluster has only one record of this kind.
    pub const KEYS: Self = Self(8);
    /// The key that a node encrypts with. The record's key is the node's id.
    pub const KEY_USE: Self = Self(9);
    /// A host's UDP tunnel port. The record's key is the node's id.
    pub const TUNNEL_END: Self = Self(12);
    /// An exposed network or a published service; the record's key starts with the network's id.
    pub const ACCESS: Self = Self(13);
    /// A network policy; the record's key is the network's id, then the policy's name.
    pub const POLICY: Self = Self(14);
    /// Marks a cluster that archives its removal markers (ADR 74). The record's key is empty.
    pub const ARCHIVING: Self = Self(20);
    /// A page of the archive that replaces [`Self::DELETED`] records.
    pub const ARCHIVED_NETWORKS: Self = Self(21);
    /// A page of the archive that replaces the markers of a network's removed records.
    pub const ARCHIVED_RECORDS: Self = Self(22);

    /// The kinds that a full cluster must still store. Other limits bound their number.
    pub(crate) const UNLIMITED: [Self; 6] = [
        Self::DELETED,
        Self::KEYS,
        Self::KEY_USE,
        Self::ARCHIVING,
        Self::ARCHIVED_NETWORKS,
        Self::ARCHIVED_RECORDS,
    ];

    /// The record types that store address ownership. When `weft forget` removes a node, its peers
    /// send records of these types to the node that takes over its addresses.
    pub(crate) const CEDED: [Self; 2] = [Self::RANGES, Self::ALLOCATION];

    /// The kinds of cluster-wide records that a node publishes about itself, which are obsolete
    /// once the node is removed.
    pub(crate) const OF_MEMBERS: [Self; 3] = [Self::HOST_ROUTES, Self::KEY_USE, Self::TUNNEL_END];
}

/// The result of merging two states.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Joined {
    /// The merged value equals the stored value, because the incoming value held nothing new.
    Unchanged,
    /// The new state, in canonical bytes: equal states have equal bytes.
    Changed(Vec<u8>),
}

/// A merge failed because the incoming bytes, from a peer or the local caller, are not a valid
/// value for this kind of cluster-wide record. The stored record is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct JoinError(pub String);

/// The merge function of one kind of cluster-wide record: stateless, commutative, associative and
/// idempotent.
///
/// A partial state (a delta) is itself a valid state. For the part of the record that a delta
/// covers, merging the delta must have the same effect as merging the whole state.
pub trait Join: Send + std::marker::Sync {
    /// Merges `incoming` into `current`, if there is a current state.
    ///
    /// # Errors
    /// [`JoinError`] if the bytes are malformed. They come from a peer, so this must not panic.
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError>;

    /// Returns the network that a cluster-wide record belongs to. When that network is deleted, the
    /// record is dropped, and copies that arrive later are ignored. The default is `None`, which
    /// makes the record permanent.
    fn network(&self, _subject: &[u8]) -> Option<NetworkId> {
        None
    }

    /// Returns the key prefix that is shared by all cluster-wide records of this kind that belong
    /// to the network. The default is `None`: there is no such prefix.
    fn parts(&self, _network: NetworkId) -> Option<Vec<u8>> {
        None
    }

    /// Returns the node that a record describes. The record is obsolete once that node is removed.
    fn node(&self, _subject: &[u8]) -> Option<NodeId> {
        None
    }

    /// Returns whether a state only marks the record as removed.
    fn is_removal(&self, _state: &[u8]) -> bool {
        false
    }

    /// Returns a number that rises with each edit. A removal marker is archived only if it has a
    /// version and belongs to a network.
    fn version(&self, _state: &[u8]) -> Option<u64> {
        None
    }
}

/// The reason why the caller's cluster-wide record was rejected. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// No merge function is registered for this kind.
    #[error("replicated record type {0:?} is unknown")]
    Kind(RecordKind),
    /// The merge function rejected the bytes.
    #[error("record is malformed: {0}")]
    Malformed(#[from] JoinError),
    /// The cluster has no room for a record that a command has requested.
    #[error("the number of cluster-wide records {size} exceeds the limit of {bound}")]
    ClusterFull {
        /// The number of records, including the new one.
        size: usize,
        /// The limit.
        bound: usize,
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
}
