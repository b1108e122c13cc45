//! The steps, timers and requests of the local endpoints that are in progress.

use std::collections::VecDeque;
use std::time::Instant;

use weft_api::{EndpointId, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_ipam::Ticket;

use super::definitions::BlockRequest;
use super::reservations::Pending;
use super::restart::Resuming;
use crate::endpoints::OperationId;

/// The lowest request id that this state machine uses for its own requests to the address
/// allocator. Callers outside this crate use lower ids.
const TICKETS: u64 = 1 << 63;

/// The object of a driver operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Endpoint(EndpointId),
    Network(NetworkId),
}

/// Who asked the address allocator for an address, a subnet pool or a VNI, and gets the response.
#[derive(Debug)]
pub(crate) enum Requester {
    Endpoint(EndpointId),
    Engine(Box<Pending>),
    Block(Box<BlockRequest>),
}

/// A timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Due {
    /// When this timer fires, an endpoint that is being created checks again whether another
    /// endpoint uses its MAC or address.
    Endpoint(EndpointId),
    /// When this timer fires, the grace period for which a network stays set up after a container
    /// exits is over.
    Network(NetworkId),
    /// The failed restore of an endpoint is retried.
    RetryRestore(EndpointId),
}

#[derive(Debug, Default)]
pub(crate) struct InFlight {
    /// Endpoints that can take their next lifecycle step.
    pub(crate) runnable: VecDeque<EndpointId>,
    pub(crate) due: SortedSet<(Instant, Due)>,
    pub(crate) operations: SortedMap<OperationId, Subject>,
    pub(crate) asked: SortedMap<Ticket, Requester>,
    serial: u64,
    /// The restore in progress.
    pub(crate) resuming: Option<Resuming>,
}

impl InFlight {
    /// Allocates a ticket (request id) for a request to the address allocator, and records who gets
    /// the response.
    pub(crate) fn next_ticket(&mut self, requester: Requester) -> Ticket {
        self.serial += 1;
        let ticket = Ticket(TICKETS | self.serial);
        self.asked.insert(ticket, requester);
        ticket
    }

    pub(crate) const fn next_id(&mut self) -> OperationId {
        self.serial += 1;
        OperationId(self.serial)
    }
}

/// Whether a request to the address allocator was made by this state machine, rather than by a
/// caller outside this crate.
pub(crate) const fn is_own(ticket: Ticket) -> bool {
    ticket.0 & TICKETS != 0
}
