//! Requests and their results.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, Vni};

use crate::space::Space;

/// The caller's id for a request, returned in [`crate::Output::Done`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Selects the address to allocate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Want {
    /// The first free address.
    First,
    /// The next free address after the last allocated one, wrapping around (libnetwork's
    /// `ipam.serial`).
    Serial,
    /// This address, if it is unused. It may be outside the sub-pool, or recently released.
    Exact(IpAddr),
    /// For [`Purpose::Swarm`]: an address that a new Swarm leader reports as allocated by the
    /// previous leader.
    ///
    /// The request succeeds if Swarm already has the address, if the address is free or in its
    /// reuse delay, or if the node that owns it is unreachable. The request fails if the address is
    /// known to have another purpose. The same rules apply to a recently reserved
    /// [`Purpose::Auxiliary`] address. For other purposes, this variant equals [`Self::Exact`].
    Replay(IpAddr),
}

/// The purpose of an address. A repeated request with the same purpose gets the same result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// A local endpoint, which has at most one address per space.
    Endpoint(EndpointId),
    /// The subnet's gateway; there is only one. All nodes that request the gateway without an
    /// address, or with the same address, get the same result.
    Gateway,
    /// Reserved under a name of at most 128 bytes (libnetwork's auxiliary addresses).
    Auxiliary(String),
    /// Allocated by a Swarm leader for a task or VIP on any node. Each request allocates another
    /// address, unless it specifies one that Swarm already has.
    Swarm,
}

/// A request for one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The subnet, which must be a [`Space::Subnet`].
    pub space: Space,
    /// The address to allocate.
    ///
    /// For a gateway, [`Want::First`] and [`Want::Serial`] select the existing gateway or else the
    /// pool's first usable address. Concurrent requests on different nodes thus go to the one node
    /// that owns that address.
    pub want: Want,
    /// The sub-pool for [`Want::First`] and [`Want::Serial`]. `None` means the whole pool.
    pub within: Option<IpNetwork>,
    /// The purpose of the address.
    pub purpose: Purpose,
}

/// Selects the VNI or default pool to allocate for a new network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockWant {
    /// Any VNI.
    Vni,
    /// This VNI.
    ExactVni(Vni),
    /// A subnet from the cluster's default IPv4 pool.
    Default4,
    /// A subnet from the cluster's default IPv6 pool.
    Default6,
}

/// A VNI or subnet that is allocated for a network, or released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Block {
    /// A VNI.
    Vni(Vni),
    /// A subnet from one of the cluster's default pools.
    Pool(IpNetwork),
}

/// The reason for releasing a VNI or default pool, which determines when it can be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReturnReason {
    /// The VNI or pool was never used or announced to peers, so it is free immediately.
    Unused,
    /// The network's creation was refused after it had been proposed to peers.
    ///
    /// An unreachable peer may still store the proposal, and would create the network if this node
    /// is removed with `weft forget`. The VNI is therefore never reused. The pool is free
    /// immediately: if both networks come to exist with that pool, one of them accepts no new
    /// endpoints.
    Refused,
    /// The network was deleted. A pool is free after the reuse delay, but a VNI is never reused.
    Deleted,
}

impl ReturnReason {
    /// The reason for releasing the VNI and pools of a network whose creation failed. `asked` is
    /// whether the network had already been proposed to peers.
    pub const fn of_refused(asked: bool) -> Self {
        if asked { Self::Refused } else { Self::Unused }
    }
}

/// The result of a successful request. It is durable before the requester receives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Granted {
    /// An address, with the prefix length of its pool.
    Address(IpNetwork),
    /// A VNI or subnet for a new network.
    Block(Block),
}
