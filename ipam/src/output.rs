//! The outputs of the state machine.

use weft_api::{NodeId, Write};

use crate::error::Error;
use crate::request::{Granted, Ticket};
use crate::space::Space;

/// The kinds of cluster-wide records that the allocator uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum RecordKind {
    /// Which node owns each range of a space. The record's key (its subject) is the space.
    Ranges = 5,
    /// An address allocated without an endpoint, such as a gateway. The record's key (its subject)
    /// is the space and the address.
    Allocation = 6,
}

/// An action for the caller. The order matters: see the durability rule in the crate documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Output {
    /// A local record to write, in one transaction with the writes of all other pending outputs.
    Persist(Write),
    /// A change to merge into a cluster-wide record, in the same transaction as
    /// the `Persist` writes.
    Record {
        /// The kind of the replicated record, numbered as in networkdb.
        kind: RecordKind,
        /// The record's key.
        subject: Vec<u8>,
        /// A partial value to merge into the replicated record's current value.
        delta: Vec<u8>,
    },
    /// A message to send on a best-effort basis.
    Message {
        /// The receiver, which passes the message to `handle_message`.
        to: NodeId,
        /// The opaque payload.
        bytes: Vec<u8>,
    },
    /// The completion of a request.
    Done {
        /// The request's ticket.
        ticket: Ticket,
        /// The request's result.
        result: Result<Granted, Error>,
    },
    /// A condition that must be reported to the operator.
    Alarm(Alarm),
    /// This node has finished leaving the cluster: all its ranges are handed over, or the handover
    /// has timed out.
    LeaveDone {
        /// Members that have not acknowledged the handover.
        unacknowledged: Vec<NodeId>,
    },
}

/// A violation of the ownership invariants.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Alarm {
    /// Two ownership records for the same range have the same version but different owners. This
    /// happens only if two nodes share a node id.
    #[error(
        "the range of {space} starting at {first} has two owners, nodes {one} and \
         {other}, with the same ownership version {version}"
    )]
    TwoOwners {
        /// The affected space.
        space: Space,
        /// First integer of the interval.
        first: u128,
        /// The version that both ownership records have.
        version: u64,
        /// One owner.
        one: NodeId,
        /// The other owner.
        other: NodeId,
    },
    /// Another node took over one of this node's ranges after a forced `weft forget`.
    ///
    /// The removed member had transferred the range to this node, but this node was unreachable
    /// during the removal and could not report that. This node's endpoints keep their addresses in
    /// the range.
    #[error(
        "the range of {space} starting at {first} was taken over by {heir}, which \
         inherited the ranges of a node removed with `weft forget`"
    )]
    TakenOver {
        /// The affected space.
        space: Space,
        /// First integer of the interval.
        first: u128,
        /// The node that took over the range.
        heir: NodeId,
    },
    /// A peer knows of a range transfer by this node that is missing from this node's disk, so the
    /// disk was rolled back or cloned. This node has stopped allocating addresses and granting
    /// ranges.
    #[error(
        "this node transferred the range of {space} starting at {first} to a peer, but \
         its disk has no record of the transfer"
    )]
    RolledBack {
        /// The affected space.
        space: Space,
        /// First integer of the interval.
        first: u128,
    },
}

/// The reason for calling [`crate::Ipam::handle_timeout`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// A waiting request times out.
    Deadline,
    /// A peer has not responded to a range request.
    Ask,
    /// A reuse delay ends.
    Rest,
    /// This node may again request addresses, VNIs or default pools in advance, after an attempt
    /// that no peer could grant.
    TopUp,
    /// A handover or an initial transfer is not yet acknowledged.
    Transfer,
    /// An address's owner has not yet performed a release that this node requested.
    Release,
    /// The handover of this node's ranges, as it leaves the cluster, times out.
    Leave,
}
