//! The outputs of the state machine.

use weft_api::{NodeId, Write};

use crate::error::Error;
use crate::request::{Granted, Ticket};
use crate::space::Space;

/// The kinds of facts that ipam keeps in the cluster's replicated facts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FactKind {
    /// The owners of a space's ranges. Subject: the space.
    Ranges = 5,
    /// An allocation without an endpoint. Subject: the space and the address.
    Allocation = 6,
}

/// An action for the caller. The order matters: see the durability rule in the crate documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Output {
    /// A record to write, in one transaction with all other writes of this drain.
    Persist(Write),
    /// A fact to merge into the replicated facts, in the same transaction.
    Fact {
        /// The fact's kind, numbered as in networkdb.
        kind: FactKind,
        /// The fact's subject.
        subject: Vec<u8>,
        /// A partial state to merge.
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
    /// All ranges are handed over, or the leave has timed out.
    LeaveDone {
        /// Live members that have not acknowledged.
        unacknowledged: Vec<NodeId>,
    },
}

/// A violation of the ownership invariants.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Alarm {
    /// One version of an address has two owners, so two nodes share an identity.
    #[error(
        "the range of {space:?} at {first} has two owners in version {version}: {one} and {other}"
    )]
    TwoOwners {
        /// The affected space.
        space: Space,
        /// First integer of the interval.
        first: u128,
        /// The version that both marks have.
        version: u64,
        /// One owner.
        one: NodeId,
        /// The other owner.
        other: NodeId,
    },
    /// A successor took over a range that a forgotten member had transferred to this node, which
    /// was unreachable when the member was forcibly forgotten. Endpoints keep their addresses in
    /// the range.
    #[error(
        "the range of {space:?} at {first} was taken over by {heir}, which inherited the ranges \
         of a node removed with `weft forget`"
    )]
    TakenOver {
        /// The affected space.
        space: Space,
        /// First integer of the interval.
        first: u128,
        /// The successor.
        heir: NodeId,
    },
    /// A peer has a write from this node that is missing from its disk, so the disk was rolled back
    /// or cloned. The node has stopped allocating and donating.
    #[error(
        "this node transferred the range of {space:?} at {first} to a peer, but its disk has no \
         record of the transfer"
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
    /// An owner has not responded to an ask.
    Ask,
    /// A reuse delay ends.
    Rest,
    /// Free addresses, VNIs or default pools are low, and the top-up can be retried.
    TopUp,
    /// A handover or an initial transfer is not yet acknowledged.
    Transfer,
    /// An owner has not yet performed a release.
    Release,
    /// The leave times out.
    Leave,
}
