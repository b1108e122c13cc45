//! Disk writes, represented as values. State machines do no I/O: they emit these values, and their
//! caller performs the writes.

/// The keyspace of a record. The numbers are stored on disk: never change or reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Space {
    /// The node's id, start counter, cluster and keys. Owned by the agent.
    Node = 1,
    /// This node's networks, endpoints and sandboxes. Owned by the agent's controller.
    Controller = 2,
    /// Known members. Owned by `networkdb`.
    Members = 3,
    /// Cluster-wide records that every node stores, such as network definitions. Owned by
    /// `networkdb`.
    Records = 4,
    /// The entries that this node wrote to the networks' replicated key-value tables, and the list
    /// of networks that each node is attached to. Owned by `networkdb`.
    Logs = 5,
    /// Proposals to create an object that must be unique in the cluster, such as a network, which
    /// this node either made or accepted from a peer. Owned by `networkdb`.
    Proposals = 6,
    /// The addresses that this node allocated from the address ranges it owns, and unfinished
    /// transfers of address ranges between nodes. Owned by `ipam`.
    Ipam = 7,
    /// The cluster's keys after a rotation. Owned by `networkdb`.
    Keys = 8,
}

impl Space {
    /// All spaces, in the order of their numbers.
    pub const ALL: [Self; 8] = [
        Self::Node,
        Self::Controller,
        Self::Members,
        Self::Records,
        Self::Logs,
        Self::Proposals,
        Self::Ipam,
        Self::Keys,
    ];
}

/// One durable change: a key set to a value, or removed.
///
/// A state machine emits a write before the outputs that depend on it. The caller collects the
/// pending outputs, commits all writes among them in one transaction, and only then acts on the
/// other outputs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Write {
    /// The record's keyspace.
    pub space: Space,
    /// The key, unique in its space.
    pub key: Vec<u8>,
    /// The new value; `None` removes the key.
    pub value: Option<Vec<u8>>,
}
