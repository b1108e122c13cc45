//! Membership messages outside of SWIM.

use serde::{Deserialize, Serialize};
use weft_api::{ClusterId, NodeId};

use crate::membership::eviction::{Eviction, EvictionStep};
use crate::membership::identity::{Identity, Record};
use crate::output::JoinRefusal;

/// Handshakes, member lists and leaves. The order of the variants is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinMessage {
    /// The initiator's first frame on a stream.
    Hello {
        cluster: ClusterId,
        /// The sender's current identity.
        identity: Identity,
        /// The sender's member list.
        members: Vec<Record>,
    },
    /// Accepts a hello. From then on, both sides know each other's boot.
    Welcome {
        /// The sender's current identity.
        identity: Identity,
        /// The sender's member list, including the receiver.
        members: Vec<Record>,
    },
    /// Rejects a hello. The stream is then closed.
    Refused(JoinRefusal),
    /// Member records that the receiver needs: a `Suspect` or `Down` record about itself, a
    /// refutation, or the reply to `WhoIs`.
    Members(Vec<Record>),
    /// Requests the member record of a node that the sender has records from but does not know. As
    /// the first frame of a stream it is an address probe, and the receiver returns its own record.
    WhoIs(NodeId),
    /// The sender is leaving the cluster permanently.
    Leaving,
    /// The sender has durably stored that the receiver left.
    LeaveNoted,
    /// Unresponsive nodes that the sender knows only from disk, and that its member list omits. A
    /// receiver that does not know them tries to contact them too.
    Silent(Vec<Identity>),
    /// The first frame on a stream to a forgotten node, which then closes the stream. If another
    /// node uses the address, it replies with [`JoinMessage::Refused`].
    Forgotten {
        /// The sender, through which the node may join again.
        by: Identity,
        /// The forgotten node.
        node: NodeId,
        /// The nodes that the sender knows and has not forgotten.
        members: Vec<NodeId>,
    },
    /// Forgotten nodes with their last addresses, which a new node cannot learn from the facts.
    Former(Vec<Identity>),
    /// From the node that coordinates an eviction to each remaining node, until acknowledged.
    Evict { plan: Eviction, step: EvictionStep },
    /// The step is complete and durable at the sender.
    EvictAck { id: u64, step: EvictionStep },
}
