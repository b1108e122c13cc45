//! Membership messages outside of SWIM.

use std::net::IpAddr;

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
    /// Accepts a hello. From then on, each side knows the other's current process run (`Boot`).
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
    /// Requests the member record of a node, for example after data from an unknown node arrived.
    ///
    /// As the first frame of a stream, the message instead asks which node runs at the dialled
    /// address, and the receiver returns its own record.
    WhoIs(NodeId),
    /// The sender is leaving the cluster permanently.
    Leaving,
    /// The reply to `Leaving`: the sender has stored on disk that the receiver left the cluster.
    LeaveNoted,
    /// Unresponsive nodes that the sender knows only from disk, and therefore omits from its member
    /// list. A receiver that does not know these nodes also tries to contact them.
    Silent(Vec<Identity>),
    /// Notifies a node that it was removed with `weft forget`.
    ///
    /// This is the first frame on a stream, and the receiver then closes the stream. If a different
    /// node uses the address, that node replies with [`JoinMessage::Refused`].
    Forgotten {
        /// The sender's identity. The removed node may join the cluster again through the sender.
        by: Identity,
        /// The forgotten node.
        node: NodeId,
        /// The nodes that the sender knows, except those removed with `weft forget`.
        members: Vec<NodeId>,
    },
    /// Nodes removed with `weft forget`, with their last addresses. The cluster-wide records of
    /// removals contain only node ids, so a new node learns the addresses from this message.
    Former(Vec<Identity>),
    /// An eviction step. The coordinating node resends it to each node that stays in the cluster,
    /// until that node acknowledges it.
    Evict { plan: Eviction, step: EvictionStep },
    /// Acknowledges a step of evicting nodes: the sender has completed the step and stored it on
    /// disk.
    EvictAck { id: u64, step: EvictionStep },
    /// Follows the reply to an address probe: the address from which the probe arrived.
    SeenAt(IpAddr),
}
