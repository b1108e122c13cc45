//! Facts: durable, rarely changing records that every node stores.

pub(crate) mod gone;
pub(crate) mod store;

use serde::{Deserialize, Serialize};
use weft_api::NetworkId;

/// The kind of a fact. The numbers are part of the wire and disk formats, so never change or reuse
/// a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FactKind(pub u8);

impl FactKind {
    /// A network's definition; subject: the network's id.
    pub const DEFINITION: Self = Self(1);
    /// A deleted network; subject: the network's id. Storing this fact drops all other facts of the
    /// network.
    pub const DELETED: Self = Self(2);
    /// A node that left; subject: its NodeId.
    pub const LEFT: Self = Self(3);
    /// A node that was forgotten; subject: its NodeId.
    pub const FORGOTTEN: Self = Self(4);
    /// Ranges of addresses or VNIs and their owners (ipam).
    pub const RANGES: Self = Self(5);
    /// An address allocation that belongs to no endpoint (ipam).
    pub const ALLOCATION: Self = Self(6);
    /// Routes and name servers of a host; subject: its NodeId.
    pub const HOST_ROUTES: Self = Self(7);
    /// The fingerprints of the active cluster keys. The cluster has only one fact of this kind.
    pub const KEYS: Self = Self(8);
    /// The key that a node encrypts with; subject: its NodeId.
    pub const KEY_USE: Self = Self(9);
    /// A host's UDP tunnel port; subject: its NodeId.
    pub const TUNNEL_END: Self = Self(12);
    /// An exposed network or a published service; the subject starts with the network's id.
    pub const ACCESS: Self = Self(13);

    /// The record types that store address ownership. When `weft forget` removes a node, its peers
    /// send records of these types to the node that takes over its addresses.
    pub(crate) const CEDED: [Self; 2] = [Self::RANGES, Self::ALLOCATION];

    /// Facts that a node publishes about itself, which are obsolete once it is removed.
    pub(crate) const OF_MEMBERS: [Self; 3] = [Self::HOST_ROUTES, Self::KEY_USE, Self::TUNNEL_END];
}

/// The result of merging two states.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Joined {
    /// The incoming state held nothing new.
    Unchanged,
    /// The new state, in canonical bytes: equal states have equal bytes.
    Changed(Vec<u8>),
}

/// A merge failed because the incoming bytes, from a peer or the local caller, are not a valid
/// value for this kind of fact. The stored fact is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct JoinError(pub String);

/// The merge function of one kind of fact: stateless, commutative, associative and idempotent.
///
/// A partial state (a delta) is itself a valid state. For the part of the fact that a delta covers,
/// merging the delta must have the same effect as merging the whole state.
pub trait Join: Send + std::marker::Sync {
    /// Merges `incoming` into `current`, if there is a current state.
    ///
    /// # Errors
    /// [`JoinError`] if the bytes are malformed. They come from a peer, so this must not panic.
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError>;

    /// Returns the network that a fact belongs to. When that network is deleted, the fact is
    /// dropped, and copies that arrive later are ignored. The default is `None`, which makes the
    /// fact permanent.
    fn network(&self, _subject: &[u8]) -> Option<NetworkId> {
        None
    }

    /// Returns the prefix shared by the subjects (keys) of all facts of this kind that belong to
    /// the network. The default is `None`: there is no such prefix.
    fn parts(&self, _network: NetworkId) -> Option<Vec<u8>> {
        None
    }
}

/// The reason why the caller's fact was rejected. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FactError {
    /// No merge function is registered for this kind.
    #[error("replicated record type {0:?} is unknown")]
    Kind(FactKind),
    /// The merge function rejected the bytes.
    #[error("fact is malformed: {0}")]
    Malformed(#[from] JoinError),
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
