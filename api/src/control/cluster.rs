//! `/cluster`, `/members`, `/status` and `/ipam`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::control::{EncryptedTunnel, Secret};
use crate::id::{ClusterId, NetworkId, NodeId};

/// `POST /cluster/init`: creates a single-node cluster. Omitted fields default to the agent's
/// configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitRequest {
    /// The pool from which IPv4 subnets are allocated for networks that specify none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default4: Option<IpNetwork>,
    /// Prefix length of each subnet that is allocated from `default4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default4_prefix: Option<u8>,
    /// The pool from which IPv6 subnets are allocated for networks that specify none; a random ULA
    /// /48 if not configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default6: Option<IpNetwork>,
    /// Prefix length of each subnet that is allocated from `default6`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default6_prefix: Option<u8>,
    /// The first VNI (VXLAN network identifier) that the cluster may assign to networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vni_first: Option<u32>,
    /// The last VNI that the cluster may assign to networks, inclusive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vni_last: Option<u32>,
    /// Whether the cluster encrypts its networks. It does unless the agent's settings opt out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
}

/// `POST /cluster/join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The join token, as printed by `weft token` on a member.
    pub token: Secret,
    /// Addresses of members to contact; at least one. Any of them can admit the node.
    pub seeds: Vec<SocketAddr>,
    /// The DNS names that resolved to `seeds`. A mesh node follows them when they change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Joins as a mesh node, without testing direct connections first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mesh: bool,
    /// Leaves the cluster again, and fails, if a transport reaches none of the tested members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub test_tunnels: bool,
}

impl JoinRequest {
    /// Creates a request that tries direct connections first.
    pub const fn new(token: Secret, seeds: Vec<SocketAddr>) -> Self {
        Self { token, seeds, names: Vec::new(), mesh: false, test_tunnels: false }
    }
}

/// `POST /cluster/leave`: transfers the address ranges that this node owns to live members, then
/// leaves the cluster permanently.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaveRequest {
    /// Leaves even if this node still has endpoints, which are then deleted, and even if no other
    /// member responds.
    #[serde(default)]
    pub force: bool,
}

/// `POST /cluster/forget`: removes permanently stopped nodes from the cluster. The node that
/// receives the request takes over the address ranges that those nodes owned.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForgetRequest {
    /// The nodes' names, ids or id prefixes; at least one.
    pub nodes: Vec<String>,
    /// Proceeds without the agreement of unreachable members, and allows removing half of the
    /// cluster's members or more at once.
    #[serde(default)]
    pub force: bool,
}

/// `POST /cluster/keys`: generates a new cluster key and makes it every member's primary key.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RotateRequest {
    /// Rotates the key even if some members are unreachable.
    #[serde(default)]
    pub force: bool,
}

/// `DELETE /cluster/keys/{key}`: immediately retires a key on every member.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyQuery {
    /// Retires the key even if some members are not known to have a newer key. Members without a
    /// newer key are disconnected from the cluster.
    #[serde(default)]
    pub force: bool,
}

/// The role of a cluster key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyRole {
    /// The key that nodes encrypt with, and that join tokens include.
    Primary,
    /// A former primary key, still used for decryption.
    Accepted,
    /// A new key that is being distributed to the members.
    Pending,
}

/// A row of `GET /cluster/keys`. Key material is returned only as part of a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyResource {
    /// The key's fingerprint: 16 hexadecimal digits that reveal nothing about the key.
    pub id: String,
    /// The key's role.
    pub role: KeyRole,
    /// The number of the rotation that introduced the key; 0 for the cluster's initial key.
    pub rotation: u64,
    /// For a pending key, the name of the member that is distributing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimant: Option<String>,
    /// The names of the members that have not yet confirmed that they encrypt with the primary key.
    /// If this row is a pending key that this node is distributing, the list instead names the
    /// members that have not yet accepted that key.
    pub missing: Vec<String>,
}

/// `GET /cluster/token`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenResponse {
    /// The join token.
    pub token: Secret,
    /// Member addresses that a joining node can contact. This node's address is first.
    pub seeds: Vec<SocketAddr>,
}

/// The response to `POST /cluster/init` and `POST /cluster/join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterResource {
    /// The cluster's id.
    pub id: ClusterId,
    /// This node's id.
    pub node: NodeId,
    /// This node's name.
    pub name: String,
    /// The address that this node advertises to other members.
    pub advertise: SocketAddr,
}

/// The state of this node's cluster membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterState {
    /// Not in a cluster; run `init` or `join`.
    None,
    /// Waiting to be admitted to a cluster.
    Joining,
    /// This node is a member, but since it started it has not yet synced the cluster-wide records,
    /// such as network definitions, with every live member.
    Syncing,
    /// This node is a member, has finished syncing, and may allocate addresses.
    Ready,
    /// Leaving the cluster.
    Leaving,
}

/// `GET /status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusResource {
    /// Version of the agent.
    pub version: String,
    /// This node's id; `None` before the first init or join.
    pub node: Option<NodeId>,
    /// This node's name.
    pub name: String,
    /// The id of this node's cluster.
    pub cluster: Option<ClusterId>,
    /// This node's membership state.
    pub state: ClusterState,
    /// The address that this node advertises to other members.
    pub advertise: SocketAddr,
    /// Time since the agent's start, in milliseconds.
    pub uptime_ms: u64,
    /// Member counts by state.
    pub members: MemberCounts,
    /// Number of known networks.
    pub networks: u64,
    /// Number of endpoints on this node.
    pub endpoints: u64,
    /// Diagnostic counters by name, such as the numbers of gossip datagrams sent, messages dropped
    /// and kernel objects repaired since the agent started.
    pub counters: BTreeMap<String, u64>,
}

/// Member counts by state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemberCounts {
    /// Members that respond.
    pub alive: u64,
    /// Members that recently stopped responding.
    pub suspect: u64,
    /// Members that were declared failed.
    pub failed: u64,
}

/// A member's state, as seen by this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// The member responds.
    Alive,
    /// The member recently stopped responding.
    Suspect,
    /// The member stopped responding and was declared failed. It stays attached to its networks,
    /// and its containers' traffic is still forwarded.
    Failed,
    /// The member left gracefully.
    Left,
    /// An operator removed the member with `weft forget`, declaring it permanently stopped.
    Forgotten,
}

impl MemberState {
    /// Returns whether the member is alive or suspect.
    pub const fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }

    /// Returns whether the member has left the cluster or was removed with `weft forget`. Both
    /// states are permanent.
    pub const fn is_gone(self) -> bool {
        matches!(self, Self::Left | Self::Forgotten)
    }
}

/// A row of `GET /members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberResource {
    /// The member's node id.
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The member's advertised address.
    pub address: SocketAddr,
    /// The member's state, as seen by this node.
    pub state: MemberState,
    /// The number of times the member's agent has started.
    pub boot: u64,
    /// Whether the member is the node that answered this request.
    pub this: bool,
    /// The encrypted tunnel to the member. Only set while the node that answered this request uses
    /// an encrypted network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<EncryptedTunnel>,
}

/// A row of `GET /ipam`: a pool, its usage and the nodes that own parts of it. Counts saturate at
/// `u64::MAX`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamPool {
    /// Address space: `weft-global`, `weft-local`, or `vni`.
    pub space: String,
    /// The pool's network; `None` for a pool from which networks get their subnets or VNIs.
    pub network: Option<NetworkId>,
    /// The network's name.
    pub network_name: Option<String>,
    /// The pool: a CIDR, or the first and last VNI.
    pub pool: String,
    /// Number of allocatable addresses in the pool.
    pub size: u64,
    /// The number of addresses in use on this node.
    pub used: u64,
    /// The number of addresses that were released on this node so recently that they are not yet
    /// assigned automatically again (the reuse delay).
    pub resting: u64,
    /// The number of addresses that this node can allocate without requesting more from a peer.
    pub free: u64,
    /// How the pool's addresses are divided among the nodes.
    pub shares: Vec<IpamShare>,
}

/// The number of a pool's addresses that one node owns and can assign to its endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamShare {
    /// The node's id.
    pub node: NodeId,
    /// The node's name, if known.
    pub name: Option<String>,
    /// Number of addresses that the node owns.
    pub addresses: u64,
}
