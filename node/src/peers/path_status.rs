//! The path to a peer, as diagnostics show it.

use std::net::SocketAddr;

use weft_api::NodeId;

/// The state of the WireGuard paths to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathStatus {
    /// Only a mesh pair has a search and relays.
    pub is_mesh_pair: bool,
    /// The path that carries the traffic.
    pub selected: Selected,
    /// The largest VXLAN packet that the path carries, in bytes. `None` unless a path answers.
    pub mtu: Option<u32>,
    /// A direct pair's path carries less than both hosts' devices would.
    pub is_narrow: bool,
    /// `None` while the direct path is selected.
    pub obstacle: Option<Obstacle>,
    /// The endpoints that the search for a direct path tries.
    pub candidates: Vec<SocketAddr>,
    /// The members that could relay for this pair.
    pub relays: Vec<NodeId>,
    /// The relay in use, if no other path answers.
    pub only_relay: Option<NodeId>,
}

impl PathStatus {
    /// Whether the peer answers on the direct path.
    pub const fn direct_works(&self) -> bool {
        matches!(self.obstacle, None | Some(Obstacle::Unstable))
    }

    /// Whether the peer answers on some path.
    pub const fn has_path(&self) -> bool {
        matches!(self.selected, Selected::Direct(_) | Selected::Relay(_))
    }
}

/// The path that carries a pair's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selected {
    /// No path answers, but the pair is new or the outage is recent.
    Pending,
    /// With the peer's endpoint, once it has been read from the device.
    Direct(Option<SocketAddr>),
    /// Through this member.
    Relay(NodeId),
    /// No path has answered for seconds.
    Unreachable,
}

/// Why the direct path is not in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// Some candidates are yet to be tried.
    Searching,
    /// The peer has no address that this host can send to.
    NoCandidate,
    /// No candidate answers, and this node's NAT changes its port for each destination.
    OwnNat,
    /// The same for the peer's NAT.
    PeerNat,
    /// No candidate answers.
    NoReply,
    /// The direct path answers, but has failed recently.
    Unstable,
}
