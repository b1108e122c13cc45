//! The paths between a node and its peers, where either is a mesh node.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use weft_api::NodeId;

/// An item of `GET /paths`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathView {
    /// The peer.
    pub node: NodeId,
    /// How packets reach the peer.
    pub kind: PathKind,
    /// The peer's UDP endpoint on a direct path.
    pub endpoint: Option<SocketAddr>,
    /// The name of the relay in use.
    pub relay: Option<String>,
    /// The largest packet of a container that the path carries, in bytes.
    pub mtu: Option<u32>,
    /// The MTU that the path needs, if it has less and therefore loses large packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu_needed: Option<u32>,
    /// Why the path is not direct.
    pub reason: Option<PathReason>,
    /// The reason, as text for the user.
    pub detail: Option<String>,
    /// The names of the members that can relay for this pair.
    pub relays: Vec<String>,
}

/// How packets reach a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathKind {
    /// Without another member.
    Direct,
    /// Through a relay.
    Relay,
    /// No path has answered for seconds.
    None,
    /// No path answers, but the peer is new or the outage is recent.
    #[serde(other)]
    Pending,
}

/// Why a path is not direct.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathReason {
    /// Some of the peer's addresses are yet to be tried.
    Searching,
    /// The peer has no address that this host can send to.
    NoAddress,
    /// This host is behind a symmetric NAT.
    SymmetricNat,
    /// The peer is behind a symmetric NAT.
    PeerSymmetricNat,
    /// The direct path answers, but has failed recently.
    Unstable,
    /// None of the peer's addresses answers.
    #[serde(other)]
    NoReply,
}

/// Such as `direct 203.0.113.7:51820` or `relay a`.
impl fmt::Display for PathView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind, self.endpoint) {
            (PathKind::Direct, Some(endpoint)) => write!(f, "direct {endpoint}"),
            (PathKind::Direct, None) => f.write_str("direct"),
            (PathKind::Relay, _) => write!(f, "relay {}", self.relay.as_deref().unwrap_or("-")),
            (PathKind::None, _) => f.write_str("none"),
            (PathKind::Pending, _) => f.write_str("pending"),
        }
    }
}
