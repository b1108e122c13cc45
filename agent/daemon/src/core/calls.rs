//! What others ask of the core, beyond plain reads.

use std::collections::BTreeMap;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot};
use weft_api::{NodeId, Space};
use weft_ipam::{BlockWant, Granted, Request, Ticket};
use weft_names::Update;
use weft_networkdb::{ClaimId, TableEvent, WatchFilter, WatchId};
use weft_node::dns_updates;
use weft_node::endpoints::{Answer, Call, Outcome, WorkId};
use weft_node::{AGENTS_CHANNEL, Node};

use super::{Core, WATCH_QUEUED_MAX, WORDS_QUEUED_MAX};
use crate::store::{Record, StoreError};
use crate::tunnel_keys::TunnelKeys;

/// How ipam answers.
pub type Grant = Result<Granted, weft_ipam::Error>;

/// How a claim ended.
#[derive(Debug)]
pub struct Decision {
    /// How.
    pub outcome: weft_networkdb::Outcome,
    /// Whether others were asked to accept it.
    pub asked: bool,
}

impl Core {
    /// Returns the node, while there is one that is a member.
    pub const fn node(&self) -> Option<&Node> {
        self.node.as_ref()
    }

    /// Returns this node's keys for encrypted tunnels.
    pub const fn tunnel_keys(&self) -> Option<&TunnelKeys> {
        self.tunnel_keys.as_ref()
    }

    /// Returns the node to change it.
    pub const fn node_mut(&mut self) -> Option<&mut Node> {
        self.node.as_mut()
    }

    /// Returns how the agent is set up.
    pub const fn settings(&self) -> &super::Settings {
        &self.settings
    }

    /// Reads the records of a space.
    ///
    /// # Errors
    /// The store failed.
    pub fn load(&self, space: Space) -> Result<Vec<Record>, StoreError> {
        self.store.load(space)
    }

    /// Asks for an address. Without a cluster the answer is dropped.
    pub fn request(&mut self, request: Request, answer: oneshot::Sender<Grant>, now: Instant) {
        let ticket = self.ticket(answer);
        if let Some(node) = &mut self.node {
            node.with_ipam(now, |ipam| ipam.request(ticket, request, now));
        }
    }

    /// Asks for a block. Without a cluster the answer is dropped.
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

    /// Asks the node about endpoints, networks or addresses. Without a cluster the answer is
    /// dropped.
    pub fn ask(
        &mut self,
        ask: impl FnOnce(&mut Node, Call, Instant),
        answer: oneshot::Sender<Answer>,
        now: Instant,
    ) {
        self.next_ticket += 1;
        let call = Call(self.next_ticket);
        let Some(node) = &mut self.node else { return };
        self.answers.insert(call, answer);
        ask(node, call, now);
    }

    /// Tells the node what came of a piece of work, if it is still a member of that time.
    pub fn worked(&mut self, membership: u64, id: WorkId, outcome: Outcome, now: Instant) {
        self.operations.finish();
        if let Some(node) = self.node.as_mut().filter(|_| membership == self.membership) {
            node.worked(id, outcome, now);
        }
    }

    /// Makes a claim. Without a cluster the answer is dropped.
    pub fn claim(
        &mut self,
        make: impl FnOnce(&mut Node, Instant) -> ClaimId,
        answer: oneshot::Sender<Decision>,
        now: Instant,
    ) {
        let Some(node) = &mut self.node else { return };
        // The outcome is an output of the node, so it comes after this entry stands.
        let id = make(node, now);
        self.claims.insert(id, answer);
    }

    /// Follows entries; first what there is, then what changes. The channel ends when the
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

    /// Follows containers of all hosts, those of hosts that are away as well: what there is, then
    /// what changes. The channel ends as one of [`Self::watch`] does, or when another one follows.
    pub(crate) fn follow_containers(&mut self) -> Option<(Vec<Update>, mpsc::Receiver<Update>)> {
        let present = dns_updates::present(self.node.as_ref()?);
        let (sender, receiver) = mpsc::channel(WATCH_QUEUED_MAX);
        self.teller = Some(sender);
        Some((present, receiver))
    }

    /// Hears what other members' agents say to this one, instead of whoever did before.
    pub(crate) fn hear_agents(&mut self) -> mpsc::Receiver<(NodeId, Vec<u8>)> {
        let (sender, receiver) = mpsc::channel(WORDS_QUEUED_MAX);
        self.hearer = Some(sender);
        receiver
    }

    /// Says something to another member's agent, which may be lost on the way.
    pub(crate) fn say(&mut self, to: NodeId, bytes: Vec<u8>, now: Instant) {
        if let Some(node) = &mut self.node {
            node.with_db(now, |db| db.send(to, AGENTS_CHANNEL, bytes, now));
        }
    }

    /// Returns the core's own counters.
    pub const fn counters(&self) -> &BTreeMap<String, u64> {
        &self.counters
    }

    /// Returns what an operator must hear of, and how often it was said.
    pub const fn alarms(&self) -> &BTreeMap<String, u64> {
        &self.alarms
    }
}
