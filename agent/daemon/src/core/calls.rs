//! The operations that other components call on the core.

use std::time::Instant;

use tokio::sync::{mpsc, oneshot};
use weft_api::NodeId;
use weft_api::control::AgentError;
use weft_ipam::{BlockWant, Granted, Request, Ticket};
use weft_networkdb::{ProposalId, TableEvent, WatchFilter, WatchId};
use weft_node::Node;
use weft_node::State;
use weft_node::endpoints::{Answer, Call, Done, OperationId};

use super::{Core, PEER_MESSAGES_QUEUED_MAX, WATCH_QUEUED_MAX};
use crate::core::tunnel_keys::TunnelKeys;

/// The result of an IPAM request.
pub type Grant = Result<Granted, weft_ipam::Error>;

/// The result of a proposal, which is a cluster-wide change that peers must accept.
#[derive(Debug)]
pub struct Decision {
    /// The proposal's outcome.
    pub outcome: weft_networkdb::Outcome,
    /// Whether peers were asked to accept the proposed change.
    pub asked: bool,
}

impl Core {
    /// Returns the node, or `None` outside a cluster.
    pub const fn node(&self) -> Option<&Node> {
        self.node.as_ref()
    }

    /// Returns the node's state, which may not be committed yet, or `None` outside a cluster.
    pub(crate) fn state(&self) -> Option<&State> {
        self.node.as_deref()
    }

    /// Returns this node's keys for encrypted tunnels.
    pub const fn tunnel_keys(&self) -> Option<&TunnelKeys> {
        self.tunnel_keys.as_ref()
    }

    /// Returns the node mutably, or `None` outside a cluster.
    pub const fn node_mut(&mut self) -> Option<&mut Node> {
        self.node.as_mut()
    }

    /// Requests an address. Outside a cluster, `answer` is dropped.
    pub fn request(&mut self, request: Request, answer: oneshot::Sender<Grant>, now: Instant) {
        let ticket = self.ticket(answer);
        if let Some(node) = &mut self.node {
            node.with_ipam(now, |ipam| ipam.request(ticket, request, now));
        }
    }

    /// Requests a VNI or a subnet from the cluster's default pools. Outside a cluster, `answer` is
    /// dropped.
    pub fn take_block(
        &mut self,
        want: BlockWant,
        avoid: &[ipnetwork::IpNetwork],
        answer: oneshot::Sender<Grant>,
        now: Instant,
    ) {
        let ticket = self.ticket(answer);
        if let Some(node) = &mut self.node {
            node.with_ipam(now, |ipam| ipam.take_block(ticket, want, avoid, now));
        }
    }

    fn ticket(&mut self, answer: oneshot::Sender<Grant>) -> Ticket {
        self.next_ticket += 1;
        if self.node.is_some() {
            self.tickets.insert(self.next_ticket, answer);
        }
        Ticket(self.next_ticket)
    }

    /// Sends the node a request about endpoints, networks or addresses. Outside a cluster, `answer`
    /// is dropped.
    pub(crate) fn submit(
        &mut self,
        request: impl FnOnce(&mut Node, Call, Instant),
        answer: oneshot::Sender<Answer>,
        now: Instant,
    ) {
        self.next_ticket += 1;
        let call = Call(self.next_ticket);
        let Some(node) = &mut self.node else { return };
        self.answers.insert(call, answer);
        request(node, call, now);
    }

    /// Passes a driver operation's result to the `Node`. Discards the result if this node has left
    /// the cluster or changed its identity since it requested the operation, so that `membership`
    /// is outdated.
    pub(crate) fn finish_operation(
        &mut self,
        membership: u64,
        id: OperationId,
        result: Result<Done, AgentError>,
        now: Instant,
    ) {
        self.operations.finish();
        let Some(node) = self.node.as_mut().filter(|_| membership == self.membership) else {
            return;
        };
        node.worked(id, result, now);
    }

    /// Proposes a cluster-wide change that peers must accept. Outside a cluster, `answer` is
    /// dropped.
    pub fn proposal(
        &mut self,
        make: impl FnOnce(&mut Node, Instant) -> ProposalId,
        answer: oneshot::Sender<Decision>,
        now: Instant,
    ) {
        let Some(node) = &mut self.node else { return };
        // It is safe to register `answer` after submitting the proposal, because the core reads the
        // proposal's outcome only after this call returns.
        let id = make(node, now);
        self.proposals.insert(id, answer);
    }

    /// Watches entries: first the existing ones, then each change. The channel closes when the
    /// receiver falls behind or the node leaves its cluster.
    pub fn watch(&mut self, filter: WatchFilter) -> Option<(WatchId, mpsc::Receiver<TableEvent>)> {
        let node = self.node.as_mut()?;
        let id = node.with_db(Instant::now(), |db| db.watch(filter));
        let (sender, receiver) = mpsc::channel(WATCH_QUEUED_MAX);
        self.watches.insert(id, sender);
        Some((id, receiver))
    }

    /// Ends a watch.
    pub fn unwatch(&mut self, id: WatchId) {
        self.watches.remove(&id);
        if let Some(node) = &mut self.node {
            node.with_db(Instant::now(), |db| db.unwatch(id));
        }
    }

    /// Subscribes to messages from peer agents, replacing any previous subscriber.
    pub(crate) fn subscribe_peer_messages(&mut self) -> mpsc::Receiver<(NodeId, Vec<u8>)> {
        let (sender, receiver) = mpsc::channel(PEER_MESSAGES_QUEUED_MAX);
        self.peer_message_sender = Some(sender);
        receiver
    }
}
