//! The durable records of this node: keys and values in `Space::Ipam` of the store.

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NodeId, Write};

use crate::codec;
use crate::message::TransferId;
use crate::output::Output;
use crate::space::Space;

/// A record's key. The tags are stored on disk, so never change or reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// The boot count (u64).
    Boot,
    /// An address bound to an endpoint of this node: [`Bound`].
    Endpoint(Space, u128),
    /// An interval of owned addresses whose reuse delay has passed. The key has the first offset,
    /// and the record's value is the last offset (u128).
    Settled(Space, u128),
    /// An interval of allocated VNIs or default pools. The key has the interval's start, and the
    /// record's value is its end (u128).
    Spent(Space, u128),
    /// A range that this node granted to a peer: [`Donation`].
    Donation(NodeId, TransferId),
    /// A release that the address's owner has not yet performed. The value is the generation (u64)
    /// of the allocation to release.
    Release(Space, u128),
    /// A member removed with `weft forget` whose ranges this node inherits. The value is empty.
    Inherited(NodeId),
    /// The position that sequential allocation reached through Swarm's allocations, which have no
    /// endpoint record: [`Cursor`].
    Cursor(Space),
}

/// The endpoint to which an address is assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bound {
    pub(crate) endpoint: EndpointId,
    /// Increases with each allocation on this node. After a restart, sequential allocation
    /// continues after the address with the highest stamp.
    pub(crate) stamp: u64,
}

/// The last allocated address that this node knows of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    pub(crate) at: u128,
    /// The allocation's position in this node's order of allocations, from the same counter as the
    /// `stamp` of [`Bound`]. After a restart, the record with the highest `stamp` identifies the
    /// last allocated address.
    pub(crate) stamp: u64,
}

/// A range granted to a peer, stored so that a resent request gets the same response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Donation {
    pub(crate) subject: Vec<u8>,
    pub(crate) delta: Vec<u8>,
}

impl Key {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Boot => vec![1],
            Self::Endpoint(space, at) => at_key(2, space, *at),
            Self::Settled(space, at) => at_key(3, space, *at),
            Self::Spent(space, at) => at_key(4, space, *at),
            Self::Donation(node, id) => {
                let (boot, serial) = (id.boot.to_be_bytes(), id.serial.to_be_bytes());
                [&[5][..], node.as_bytes(), &boot, &serial].concat()
            }
            Self::Release(space, at) => at_key(6, space, *at),
            Self::Cursor(space) => [vec![7], space.subject()].concat(),
            Self::Inherited(node) => [&[8], node.as_bytes().as_slice()].concat(),
        }
    }

    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first()?;
        match *tag {
            1 => rest.is_empty().then_some(Self::Boot),
            2 => parse_at(rest).map(|(space, at)| Self::Endpoint(space, at)),
            3 => parse_at(rest).map(|(space, at)| Self::Settled(space, at)),
            4 => parse_at(rest).map(|(space, at)| Self::Spent(space, at)),
            5 => {
                let (node, rest) = rest.split_first_chunk::<16>()?;
                let (boot, rest) = rest.split_first_chunk::<8>()?;
                let serial = u64::from_be_bytes(rest.try_into().ok()?);
                let id = TransferId { boot: u64::from_be_bytes(*boot), serial };
                Some(Self::Donation(NodeId::from_bytes(*node), id))
            }
            6 => parse_at(rest).map(|(space, at)| Self::Release(space, at)),
            7 => Space::from_subject(rest).map(Self::Cursor),
            8 => Some(Self::Inherited(NodeId::from_bytes(rest.try_into().ok()?))),
            _ => None,
        }
    }

    /// Sets the record.
    pub(crate) fn put<T: Serialize>(&self, value: &T) -> Output {
        self.write(Some(codec::encode(value)))
    }

    /// Removes the record.
    pub(crate) fn remove(&self) -> Output {
        self.write(None)
    }

    fn write(&self, value: Option<Vec<u8>>) -> Output {
        Output::Persist(Write { space: weft_api::Space::Ipam, key: self.bytes(), value })
    }
}

/// Returns `false` for a stored record that would change which node owns or holds an address, such
/// as a grant to a peer.
pub fn is_own_record(key: &[u8]) -> bool {
    !matches!(Key::parse(key), Some(Key::Donation(..) | Key::Release(..) | Key::Inherited(_)))
}

fn at_key(tag: u8, space: &Space, at: u128) -> Vec<u8> {
    [vec![tag], allocation_subject(space, at)].concat()
}

/// Parses an encoded space followed by an offset. This pair is the key of a replicated allocation
/// record, and the end of most local keys.
pub(crate) fn parse_at(bytes: &[u8]) -> Option<(Space, u128)> {
    let (space, rest) = Space::split(bytes)?;
    let at = u128::from_be_bytes(rest.try_into().ok()?);
    let (low, high) = space.bounds();
    (low..=high).contains(&at).then_some((space, at))
}

/// The key of the replicated record for an address's allocation.
pub(crate) fn allocation_subject(space: &Space, at: u128) -> Vec<u8> {
    [&space.subject()[..], &at.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_api::NetworkId;

    #[test]
    fn keys_read_back() {
        let network = NetworkId::from_bytes([3; 16]);
        let space = Space::Subnet { network, pool: "10.0.0.0/24".parse().unwrap() };
        let id = TransferId { boot: 1, serial: 2 };
        for key in [
            Key::Boot,
            Key::Endpoint(space, 2),
            Key::Settled(space, 0),
            Key::Spent(Space::Vni, 8_388_608),
            Key::Donation(NodeId::from_bytes([9; 16]), id),
            Key::Release(space, 255),
            Key::Cursor(space),
            Key::Inherited(NodeId::from_bytes([8; 16])),
        ] {
            assert_eq!(Key::parse(&key.bytes()), Some(key));
        }
        assert_eq!(Key::parse(&Key::Release(space, 256).bytes()), None);
        assert_eq!(Key::parse(&[7]), None);
        assert_eq!(Key::parse(&[8]), None);
        assert_eq!(Key::parse(&[9]), None);
    }
}
