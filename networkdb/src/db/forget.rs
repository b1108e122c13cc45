//! Forgetting (removing) dead nodes: the claim, the transfer of address ownership records to the
//! node that takes over, and the notification of forgotten nodes.

use std::net::SocketAddr;
use std::time::Instant;

use rand::RngExt;
use weft_api::{NodeId, Vni};

use crate::claims::{self, ClaimBody, ClaimId, Reach};
use crate::db::{Joining, NetworkDb};
use crate::facts::FactKind;
use crate::membership::dialer::Target;
use crate::membership::gone::Gone;
use crate::membership::identity::Identity;
use crate::membership::join::JoinMessage;
use crate::output::{JoinRefusal, MemberState, RolledBackBy, StreamId};
use crate::sync::Carrier;
use crate::sync::message::{Relay, WireFact};
use crate::wire::Message;

/// Bytes of facts per `Ceded` message; well below the frame limit.
const PART_BYTES: usize = 256 * 1024;

impl NetworkDb {
    /// Starts a claim that forgets (removes) dead nodes. Ends with
    /// [`Output::Claim`](crate::Output::Claim).
    ///
    /// The ids of these nodes are never admitted again, their entries and attachments are dropped,
    /// and this node takes over their address ranges. Every fact that an accepting peer had
    /// received from these nodes is output before
    /// [`Outcome::Forgotten`](crate::Outcome::Forgotten).
    pub fn forget(&mut self, victims: Vec<NodeId>, reach: Reach, now: Instant) -> ClaimId {
        self.submit(ClaimBody::Forget { victims, reach }, now)
    }

    /// Returns the VNIs of all known networks, including deleted ones.
    pub fn vnis(&self) -> impl Iterator<Item = Vni> + '_ {
        self.definitions.vnis()
    }

    /// Returns whether to ignore a message because a pending claim would forget its sender.
    pub(super) fn refuses(&self, from: NodeId, message: &Message) -> bool {
        match message {
            // Membership messages are never ignored, because they show whether the sender is alive.
            Message::Membership(_) | Message::Join(_) => false,
            Message::Claims(_) => self.claims.is_outside(from),
            Message::Sync(_) | Message::App { .. } | Message::Keys(_) => self.claims.is_named(from),
        }
    }

    /// Sends all address ownership facts to the peer that proposed a `Forget` claim. They are sent
    /// on a stream, in parts.
    pub(super) fn cede(&mut self, to: NodeId, claim: ClaimId, answer: u64, now: Instant) {
        let mut batches: Vec<Vec<WireFact>> = vec![Vec::new()];
        let mut bytes = 0;
        for kind in FactKind::CEDED {
            for (subject, state) in self.sync.facts(kind) {
                let fact = WireFact { kind, subject: subject.to_vec(), state: state.to_vec() };
                bytes += fact.wire_len();
                if bytes > PART_BYTES {
                    batches.push(Vec::new());
                    bytes = fact.wire_len();
                }
                batches.last_mut().expect("the list is never empty").push(fact);
            }
        }
        let parts = u32::try_from(batches.len()).unwrap_or(u32::MAX);
        for (part, facts) in (0..parts).zip(batches) {
            let message = claims::Message::Ceded { claim, answer, part, parts, facts };
            self.post(to, &Message::Claims(message), Carrier::Stream, now);
        }
    }

    /// Merges the address ownership facts in a peer's `Ceded` message. This must happen before the
    /// `Forget` claim records the message as received.
    pub(super) fn take_ceded(
        &mut self,
        mut message: claims::Message,
        now: Instant,
    ) -> claims::Message {
        if let claims::Message::Ceded { claim, facts, .. } = &mut message
            && claim.node == self.config.node
        {
            self.sync.take_facts(Relay::New, std::mem::take(facts), now);
        }
        message
    }

    /// Returns the last address of a forgotten node, so that this node can notify it of its
    /// removal.
    ///
    /// A forgotten node usually learns of its removal when it dials a member and is refused. If it
    /// knows no current member, a member must dial it instead.
    pub(super) fn address_of_forgotten(&self, node: NodeId) -> Option<SocketAddr> {
        let member = self.membership.roster().get(node)?;
        let known = member.state == MemberState::Forgotten && !member.addr.ip().is_unspecified();
        known.then_some(member.addr)
    }

    /// Returns whether to dial the target now.
    ///
    /// Only forgotten nodes are ever skipped. Each of N live nodes dials a forgotten node with
    /// probability 1/N, and only while the dialling node could accept a new join from that host.
    pub(super) fn should_dial(&mut self, target: Target) -> bool {
        if !target.is_forgotten() {
            return true;
        }
        let members = self.membership.alive().count() + 1;
        self.is_ready() && self.is_shut().is_none() && self.rng.random_range(0..members) == 0
    }

    /// Notifies a forgotten node of its removal. The node may ignore the message or crash before
    /// storing it, so the notification is repeated until another node uses that address.
    pub(super) fn notify_forgotten(&mut self, stream: StreamId, node: NodeId) {
        let by = self.membership.identity().clone();
        let roster = self.membership.roster();
        let members = roster.iter().map(|member| member.id).filter(|id| !self.is_forgotten(*id));
        let members = members.collect();
        self.put_frame(stream, &Message::Join(JoinMessage::Forgotten { by, node, members }));
    }

    /// Handles a notification that `node` was forgotten. `members` lists the nodes that the sender
    /// knows.
    ///
    /// If this node has forgotten the sender or any listed node, it ignores its own removal.
    /// Otherwise, two sides of a partition that forgot each other would remove each other's nodes.
    pub(super) fn on_forgotten_notice(
        &mut self,
        stream: StreamId,
        by: Identity,
        node: NodeId,
        members: &[NodeId],
        now: Instant,
    ) {
        if node != self.config.node {
            if self.join != Joining::Idle {
                // This node is joining a cluster, and may be the forgotten node's host under a new
                // id. Try to join through the sender.
                return self.dialer.want(Target::Seed(by.addr), now);
            }
            let refusal =
                JoinRefusal::Unreachable("a different node now uses this address".to_owned());
            return self.put_frame(stream, &Message::Join(JoinMessage::Refused(refusal)));
        }
        let forgot_it = members.iter().chain([&by.node]).any(|node| self.is_forgotten(*node));
        if self.join == Joining::Idle && !forgot_it && !self.is_fenced(by.node) {
            self.told_by = Some(by.addr);
            self.roll_back(RolledBackBy::Forgotten);
        }
    }

    fn is_forgotten(&self, node: NodeId) -> bool {
        self.membership.roster().gone(node) == Some(Gone::Forgotten)
    }

    /// Returns the address of the peer that reported this node as forgotten or rolled back.
    ///
    /// That peer is certainly a member, so this node can rejoin through it. The other peers that
    /// this node knows may have been forgotten too, without having learned of it.
    pub fn told_by(&self) -> Option<SocketAddr> {
        self.told_by
    }
}
