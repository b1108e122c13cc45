//! Lets another simulator act as the agent and the engine around each `Node`.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::EndpointId;
use weft_ipam::{Request, Ticket};
use weft_node::Node;
use weft_node::endpoints::{Call, CreateEndpoint};

use super::Nodes;
use super::calls::PendingCall;
use super::ledger::AllocationReason;

/// The ticket of [`Nodes::reserve`]. The caller reads the result from the node's state.
pub(super) const RESERVATION: Ticket = Ticket(1 << 40);

impl Nodes {
    /// Returns the virtual time, which the hosts' clocks show unless they drift.
    pub const fn now(&self) -> Instant {
        self.now
    }

    /// Runs a function on a running host's node, and processes the node's outputs.
    pub fn with_node<T>(&mut self, host: usize, work: impl FnOnce(&mut Node, Instant) -> T) -> T {
        let now = self.local(host);
        let result = work(&mut self.process_mut(host).node, now);
        self.drain(host);
        result
    }

    /// Like [`Self::with_node`], for a call. Its response is discarded.
    pub fn call_node(&mut self, host: usize, work: impl FnOnce(&mut Node, Call, Instant)) {
        let call = self.call(host, PendingCall::Embedded);
        self.with_node(host, |node, now| work(node, call, now));
    }

    /// Creates an endpoint, and neither joins nor names it.
    pub fn create_endpoint(&mut self, host: usize, request: CreateEndpoint) {
        self.ledger.given.insert(request.id, AllocationReason::Requested);
        self.call_node(host, |node, call, now| node.make_endpoint(request, call, now));
    }

    /// Reserves an address that belongs to no endpoint, such as a virtual IP.
    pub fn reserve(&mut self, host: usize, request: Request) {
        self.with_node(host, |node, now| {
            node.with_ipam(now, |ipam| ipam.request(RESERVATION, request, now));
        });
    }

    /// Restarts a member's agent after the sandboxes of the endpoints in `lost` have disappeared.
    pub fn restart_without(&mut self, host: usize, lost: &BTreeSet<EndpointId>) {
        self.note_on(host, "restart");
        let identity = self.hosts[host].identity.expect("a member has an identity");
        self.start(host, identity);
        self.resume(host, lost);
        self.drain(host);
    }
}
