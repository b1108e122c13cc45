//! Request errors. The first nine are libnetwork's well-known errors (package `ipamapi`).

use std::fmt;
use std::time::Duration;

use weft_api::NodeId;

/// The reasons that no address was available. They are appended to the error message
/// `no available addresses on this pool`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Shortage {
    /// Nodes that own parts of the pool, but were not asked for addresses because they are not
    /// alive.
    pub away: Vec<NodeId>,
    /// Live nodes that own parts of the pool, but did not respond in time or were not ready.
    pub silent: Vec<NodeId>,
    /// The number of this node's default pools that were released too recently to be allocated
    /// again (the reuse delay).
    pub resting: u128,
}

impl Shortage {
    /// Describes the shortage, formatting nodes with `name`. Empty if no cause is known.
    pub fn tell(&self, name: impl Fn(&NodeId) -> String) -> String {
        let list = |nodes: &[NodeId]| nodes.iter().map(&name).collect::<Vec<_>>().join(", ");
        let mut text = String::new();
        if !self.away.is_empty() {
            text += &format!("; owners of other ranges are unreachable: {}", list(&self.away));
        }
        if !self.silent.is_empty() {
            text += &format!("; range owners that did not answer: {}", list(&self.silent));
        }
        if self.resting > 0 {
            text += &format!(
                "; {} addresses or pools on this node are in their reuse delay",
                self.resting
            );
        }
        text
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.tell(NodeId::short))
    }
}

/// The reason that a request failed. A failed request changes no state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// `ErrInvalidAddressSpace` (invalid parameter): this node does not serve the space.
    #[error("invalid address space")]
    InvalidAddressSpace,
    /// `ErrInvalidPool` (invalid parameter).
    #[error("invalid address pool")]
    InvalidPool,
    /// `ErrInvalidSubPool` (invalid parameter): the sub-pool is not inside the pool.
    #[error("invalid address subpool")]
    InvalidSubPool,
    /// `ErrNoAvailableIPs` (unavailable): no reachable node has a free address.
    #[error("no available addresses on this pool{0}")]
    NoAvailableIps(Shortage),
    /// `ErrNoIPReturned` (unavailable): the allocated value is not a valid address, VNI or pool.
    #[error("no address returned")]
    NoIpReturned,
    /// `ErrIPAlreadyAllocated` (forbidden): the address is allocated for another purpose.
    #[error("Address already in use")]
    IpAlreadyAllocated,
    /// `ErrIPOutOfRange` (invalid parameter).
    #[error("requested address is out of range")]
    IpOutOfRange,
    /// `ErrPoolOverlap` (forbidden).
    #[error("Pool overlaps with other one on this address space")]
    PoolOverlap,
    /// `ErrBadPool` (invalid parameter): this node does not know the pool.
    #[error("address space does not contain specified address pool")]
    BadPool,
    /// Also `ErrIPAlreadyAllocated`: the requested address or VNI was released too recently to be
    /// reused. For an address, this error comes only from an owner node that runs an older Weft
    /// release; newer releases grant an explicit request for any unused address.
    #[error(
        "Address already in use: it was released, and its reuse delay ends in {}", seconds(*.0)
    )]
    Resting(Duration),
    /// Unavailable: the node that owns the requested address is unreachable.
    #[error("the owner of {address} ({}) is unreachable", owner.short())]
    OwnerAway {
        /// The requested address or VNI.
        address: String,
        /// The unreachable owner.
        owner: NodeId,
    },
    /// Unavailable: this node does not know which node owns the requested address.
    #[error("this node does not know yet which node owns {0}")]
    OwnerUnknown(String),
    /// Invalid parameter: the name of an auxiliary address is longer than 128 bytes.
    #[error("the name of an auxiliary address has {0} bytes; the limit is 128")]
    LongName(usize),
    /// Unavailable: since this node started, it has not synced the replicated records with every
    /// live member.
    #[error("not ready: the cluster state is not yet synced with every live member")]
    NotReady,
    /// Unavailable: this node is handing over its ranges to leave the cluster.
    #[error("this node is leaving the cluster")]
    Leaving,
    /// Unavailable: this node's disk has lost earlier writes, so the node must rejoin the cluster
    /// with a new node id.
    #[error(
        "this node's disk was rolled back; it cannot allocate addresses until it rejoins with a \
         new node id"
    )]
    RolledBack,
    /// Unavailable: the limit on waiting requests is reached.
    #[error("too many address requests are pending")]
    Busy,
    /// Unavailable: every default pool (or VNI) that this node can obtain is in use, or overlaps a
    /// route or name server of a live host.
    #[error("no free default pool or VNI is left{0}")]
    NoMoreBlocks(Shortage),
}

impl Error {
    /// Whether the same request may succeed later or in another pool. libnetwork calls such errors
    /// unavailable.
    pub const fn may_pass(&self) -> bool {
        match self {
            Self::NoAvailableIps(_)
            | Self::NoIpReturned
            | Self::OwnerAway { .. }
            | Self::OwnerUnknown(_)
            | Self::NotReady
            | Self::Leaving
            | Self::RolledBack
            | Self::Busy
            | Self::NoMoreBlocks(_) => true,
            Self::InvalidAddressSpace
            | Self::InvalidPool
            | Self::InvalidSubPool
            | Self::IpAlreadyAllocated
            | Self::IpOutOfRange
            | Self::PoolOverlap
            | Self::BadPool
            | Self::Resting(_)
            | Self::LongName(_) => false,
        }
    }
}

/// The reason that durable state could not be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// A record cannot be decoded: the store is damaged or from a newer version.
    #[error("ipam record {key} is damaged or from a newer version")]
    Record {
        /// The record's key, in hexadecimal.
        key: String,
    },
    /// A cluster-wide record cannot be decoded.
    #[error("replicated IPAM record {subject} is damaged or from a newer version")]
    ClusterRecord {
        /// The record's key, in hexadecimal.
        subject: String,
    },
}

fn seconds(left: Duration) -> String {
    format!("{} s", left.as_secs() + u64::from(left.subsec_nanos() > 0))
}
