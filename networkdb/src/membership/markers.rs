//! The fields of an identity that reveal a node's release, and the probe that requests them. This
//! crate's caller interprets them (ADR 85).

use std::net::{IpAddr, SocketAddr};

use weft_api::mesh::is_mesh_address;
use weft_api::{Boot, NodeId};

use crate::membership::identity::Identity;
use crate::membership::join::JoinMessage;
use crate::wire::{Message, VERSION, codec};

/// The part of a node's identity that is known before any of its records has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Markers {
    /// The node's current agent run.
    pub boot: Boot,
    /// Increases each time the node learns that it was declared down.
    pub renewal: u32,
}

impl Markers {
    pub(crate) const fn of(identity: &Identity) -> Self {
        Self { boot: identity.boot, renewal: identity.renewal }
    }

    /// Returns the first frame of an address probe. Unlike a hello, it changes nothing on the peer.
    pub fn probe_request() -> Vec<u8> {
        let request = Message::Join(JoinMessage::WhoIs(NodeId::default()));
        Message::frame(&codec::encode(&request).expect("a node id can be encoded"))
    }
}

/// A node's reply to [`Markers::probe_request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeReply {
    /// The node's id.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// The address at which the other members contact the node.
    pub advertised: SocketAddr,
    /// What reveals the node's release.
    pub markers: Markers,
    /// The address from which the node received the probe. Releases before 0.6.0 do not send it.
    pub source: Option<IpAddr>,
    /// The names and addresses of some live peers with private addresses, if the node has a public
    /// one. Releases before 0.6.0 send none.
    pub private_peers: Vec<(String, SocketAddr)>,
    /// Whether the cluster has a mesh node.
    pub has_mesh_node: bool,
}

impl ProbeReply {
    /// Reads the reply's first frame. Returns `None` for any other frame.
    pub fn read(frame: &[u8]) -> Option<Self> {
        let JoinMessage::Members(records) = join_message(frame)? else { return None };
        let identity = records.first()?.id();
        let peers = records.iter().skip(1).map(|peer| (peer.id().name.clone(), peer.id().addr));
        let (mesh_nodes, private_peers): (Vec<_>, _) =
            peers.partition(|(_, address)| is_mesh_address(address.ip()));
        Some(Self {
            node: identity.node,
            name: identity.name.clone(),
            advertised: identity.addr,
            markers: Markers::of(identity),
            source: None,
            private_peers,
            has_mesh_node: !mesh_nodes.is_empty(),
        })
    }

    /// Reads the reply's second frame, and ignores any other.
    pub fn read_source(&mut self, frame: &[u8]) {
        if let Some(JoinMessage::SeenAt(source)) = join_message(frame) {
            self.source = Some(source);
        }
    }
}

fn join_message(frame: &[u8]) -> Option<JoinMessage> {
    let message = codec::decode(frame.strip_prefix(&[VERSION])?);
    if let Ok(Message::Join(message)) = message { Some(message) } else { None }
}
