//! The keys of the tables. A record's subject is a network's id, the table's tag, and the rest of
//! the key.

use weft_api::{NetworkId, NodeId};

/// The pseudo-network of the records that belong to no network, or to a network's name. It is
/// never deleted.
pub const BY_NAME: NetworkId = NetworkId::from_bytes([0xff; 16]);

/// The key of a [`Table`](super::Table).
pub trait Key: Ord + Clone {
    /// Returns the network whose deletion drops the record, or [`BY_NAME`].
    fn network(&self) -> NetworkId {
        BY_NAME
    }

    /// Returns the bytes that follow the tag.
    fn encode(&self) -> Vec<u8>;

    /// Reverses [`Self::network`] and [`Self::encode`].
    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self>;
}

pub(super) fn subject(tag: u8, key: &impl Key) -> Vec<u8> {
    [key.network().as_bytes(), &[tag][..], &key.encode()].concat()
}

/// Splits a subject into its network, its tag and the rest.
pub(super) fn split(subject: &[u8]) -> Option<(NetworkId, u8, &[u8])> {
    let (network, rest) = subject.split_first_chunk()?;
    let (tag, rest) = rest.split_first()?;
    Some((NetworkId::from_bytes(*network), *tag, rest))
}

impl Key for NetworkId {
    fn network(&self) -> NetworkId {
        *self
    }

    fn encode(&self) -> Vec<u8> {
        Vec::new()
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        bytes.is_empty().then_some(network)
    }
}

impl Key for NodeId {
    fn encode(&self) -> Vec<u8> {
        self.as_bytes().to_vec()
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().filter(|_| network == BY_NAME).map(Self::from_bytes)
    }
}

impl Key for String {
    fn encode(&self) -> Vec<u8> {
        self.as_bytes().to_vec()
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        str::from_utf8(bytes).ok().filter(|_| network == BY_NAME).map(str::to_owned)
    }
}

impl Key for u8 {
    fn encode(&self) -> Vec<u8> {
        vec![*self]
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().filter(|_| network == BY_NAME).map(Self::from_be_bytes)
    }
}

impl Key for u16 {
    fn encode(&self) -> Vec<u8> {
        self.to_be_bytes().to_vec()
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().filter(|_| network == BY_NAME).map(Self::from_be_bytes)
    }
}

/// A node's record.
impl<K: Key> Key for (NodeId, K) {
    fn encode(&self) -> Vec<u8> {
        [self.0.encode(), self.1.encode()].concat()
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        let (node, rest) = bytes.split_first_chunk()?;
        Some((NodeId::from_bytes(*node), K::decode(network, rest)?))
    }
}

/// A network's record.
impl<K: Key> Key for (NetworkId, K) {
    fn network(&self) -> NetworkId {
        self.0
    }

    fn encode(&self) -> Vec<u8> {
        self.1.encode()
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        Some((network, K::decode(BY_NAME, bytes)?))
    }
}

/// A node's record in a network.
impl<K: Key> Key for (NetworkId, NodeId, K) {
    fn network(&self) -> NetworkId {
        self.0
    }

    fn encode(&self) -> Vec<u8> {
        [self.1.encode(), self.2.encode()].concat()
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        let (node, rest) = <(NodeId, K)>::decode(BY_NAME, bytes)?;
        Some((network, node, rest))
    }
}
