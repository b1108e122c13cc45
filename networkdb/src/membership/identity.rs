//! Node identities and member records of the membership protocol.

use std::net::SocketAddr;

use serde::{Deserialize, Deserializer, Serialize, de};
use weft_api::{Boot, NodeId};

/// Maximum length of a node's name, in bytes.
pub(crate) const NAME_MAX: usize = 128;

/// The `renewal` of a new process. Releases before 0.6.0 start lower, which identifies them in the
/// handshake (ADR 85).
pub const FIRST_RENEWAL: u32 = 3 << 29;

/// Identifies one run of a node's process in the SWIM protocol. `renewal` is a counter that
/// increases each time the node learns that it was declared down, because an identity that is
/// `Down` can never be alive again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    pub(crate) boot: Boot,
    pub(crate) renewal: u32,
    pub(crate) addr: SocketAddr,
    #[serde(deserialize_with = "bounded_name")]
    pub(crate) name: String,
}

/// Returns whether a node's disk was rolled back or cloned. `own` is the latest process start
/// recorded on that disk, and `reported` is the start of the same node that a peer knows.
pub(crate) fn contradicts(reported: Boot, own: Boot) -> bool {
    reported.counter > own.counter
        || (reported.counter == own.counter && reported.nonce != own.nonce)
}

fn bounded_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let name = String::deserialize(deserializer)?;
    if name.len() > NAME_MAX {
        return Err(de::Error::custom("name too long"));
    }
    Ok(name)
}

impl foca::Identity for Identity {
    /// foca tracks liveness per `NodeId` rather than per socket address, so a node can move.
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self { renewal: self.renewal.checked_add(1)?, ..self.clone() })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    /// Selects between two identities of one node: the later process start wins, then the higher
    /// `renewal` (how often the node came back after being declared down).
    ///
    /// This is a total order, so all nodes select the same identity. A `Down` record from before a
    /// restart therefore never affects the restarted node.
    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        let rank = |id: &Self| (id.boot, id.renewal, id.addr, id.name.clone());
        rank(self) > rank(adversary)
    }
}

/// A node's SWIM state.
pub(crate) type Standing = foca::State;

/// One record of the member list. Golden tests pin foca's encoding of it.
pub(crate) type Record = foca::Member<Identity>;
