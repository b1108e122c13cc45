//! Removing dead nodes with `weft forget`: the proposal, the transfer of address ownership records
//! to the node that takes over, and the notification of the removed nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use rand::RngExt;
use weft_api::{NodeId, Vni};

use crate::db::{Joining, NetworkDb};
use crate::membership::dialer::Target;
use crate::membership::identity::Identity;
use crate::membership::join::JoinMessage;
use crate::membership::removed_nodes::Gone;
use crate::output::{JoinRefusal, MemberState, RolledBackBy, StreamId};
use crate::proposals::{self, ProposalBody, ProposalId, Reach};
use crate::records::RecordKind;
use crate::sync::Carrier;
use crate::sync::message::{Relay, WireRecord};
use crate::wire::Message;

/// Maximum bytes of address ownership records per `Ceded` message; well below the frame limit.
const PART_BYTES: usize = 256 * 1024;

impl NetworkDb {
    /// Proposes to all peers that dead nodes be removed. The result arrives as
    /// [`Output::Proposal`](crate::Output::Proposal).
    ///
    /// The ids of these nodes are never admitted again, their entries and attachments are dropped,
    /// and this node takes over their address ranges. Every cluster-wide record that an accepting
    /// peer had received from these nodes is output before
    /// [`Outcome::Forgotten`](crate::Outcome::Forgotten).
    pub fn forget(&mut self, victims: Vec<NodeId>, reach: Reach, now: Instant) -> ProposalId {
        self.submit(ProposalBody::Forget { victims, reach }, now)
    }

    /// Sets the voters (ADR 54). This node then ignores unforced proposals to remove nodes.
    pub fn set_voters(&mut self, voters: BTreeSet<NodeId>) {
        self.voters = voters;
    }

    /// Records a removal that the voters have decided.
    pub fn record_removal(&mut self, node: NodeId, now: Instant) {
        if !self.membership.roster().is_gone(node) {
            self.sync.put_decided(
                RecordKind::FORGOTTEN,
                node.as_bytes(),
                &proposals::TOMBSTONE,
                now,
            );
            self.settle(now);
        }
    }

    /// Compares the cluster-wide records with every live peer again.
    /// [`records_synced`](Self::records_synced) reports the progress.
    pub fn resync_records(&mut self, now: Instant) {
        self.sync.resync_records();
        self.settle(now);
    }

    /// Returns the VNIs of all known networks, including deleted ones.
    pub fn vnis(&self) -> impl Iterator<Item = Vni> + '_ {
        self.definitions.vnis()
    }

    /// Returns whether to ignore a message because a pending proposal would remove its sender from
    /// the cluster, or because it proposes a removal that the voters must decide.
    pub(super) fn refuses(&self, from: NodeId, message: &Message) -> bool {
        match message {
            // Membership messages are never ignored, because they show whether the sender is alive.
            Message::Membership(_) | Message::Join(_) => false,
            Message::Proposals(proposals::Message::Propose {
                body: ProposalBody::Forget { reach: Reach::Everyone, .. },
                ..
            }) if !self.voters.is_empty() => true,
            Message::Proposals(_) => self.proposals.is_outside(from),
            Message::Sync(_) | Message::App { .. } | Message::Keys(_) => {
                self.proposals.is_named(from)
            }
        }
    }

    /// Sends all address ownership records to the peer that proposed to remove dead nodes, so that
    /// the peer can take over their address ranges. The records are sent on a stream, in parts.
    pub(super) fn cede(&mut self, to: NodeId, proposal: ProposalId, answer: u64, now: Instant) {
        let mut batches: Vec<Vec<WireRecord>> = vec![Vec::new()];
        let mut bytes = 0;
        for kind in RecordKind::CEDED {
            for (subject, state) in self.sync.records(kind) {
                let record = WireRecord { kind, subject: subject.to_vec(), state: state.to_vec() };
                bytes += record.wire_len();
                if bytes > PART_BYTES {
                    batches.push(Vec::new());
                    bytes = record.wire_len();
                }
                batches.last_mut().expect("the list is never empty").push(record);
            }
        }
        let parts = u32::try_from(batches.len()).unwrap_or(u32::MAX);
        for (part, records) in (0..parts).zip(batches) {
            let message = proposals::Message::Ceded { proposal, answer, part, parts, records };
            self.post(to, &Message::Proposals(message), Carrier::Stream, now);
        }
    }

    /// Merges the address ownership records that a peer sent in a `Ceded` message when it accepted
    /// a node removal. The records must be merged before the removal counts the message as
    /// received.
    pub(super) fn take_ceded(&mut self, message: &mut proposals::Message, now: Instant) {
        if let proposals::Message::Ceded { proposal, records, .. } = message
            && proposal.node == self.config.node
        {
            self.sync.take_cluster_records(Relay::New, std::mem::take(records), now);
        }
    }

    /// Returns the last address of a node removed with `weft forget`, so that this node can notify
    /// it of its removal.
    ///
    /// A removed node usually learns of its removal when it dials a member and is refused. If it
    /// knows no current member, a member must dial it instead.
    pub(super) fn address_of_forgotten(&self, node: NodeId) -> Option<SocketAddr> {
        let member = self.membership.roster().get(node)?;
        let known = member.state == MemberState::Forgotten && !member.addr.ip().is_unspecified();
        known.then_some(member.addr)
    }

    /// Returns whether to dial the target now.
    ///
    /// Only nodes removed with `weft forget` are ever skipped. Each of N live nodes dials such a
    /// node with probability 1/N, and only while the dialling node could accept a new join from
    /// that host.
    pub(super) fn should_dial(&mut self, target: Target) -> bool {
        if !target.is_forgotten() {
            return true;
        }
        let members = self.membership.alive().count() + 1;
        self.is_ready() && self.is_shut().is_none() && self.rng.random_range(0..members) == 0
    }

    /// Notifies a node that it was removed with `weft forget`. The node may ignore the message or
    /// crash before storing it, so the notification is repeated until another node uses that
    /// address.
    pub(super) fn notify_forgotten(&mut self, stream: StreamId, node: NodeId) {
        let by = self.membership.identity().clone();
        let roster = self.membership.roster();
        let members = roster.iter().map(|member| member.id).filter(|id| !self.is_forgotten(*id));
        let members = members.collect();
        self.put_frame(stream, &Message::Join(JoinMessage::Forgotten { by, node, members }));
    }

    /// Handles a notification that `node` was removed with `weft forget`. `members` lists the nodes
    /// that the sender knows.
    ///
    /// This node ignores its own removal if it considers the sender or any listed node removed.
    /// Otherwise, if the two sides of a partition removed each other, the nodes of both sides would
    /// stop.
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
                // The notice is for a removed node that had this address, and this node may be the
                // same host with a new id. This node is trying to join a cluster, so also try to
                // join through the sender.
                return self.dialer.want(Target::Seed(by.addr), now);
            }
            let refusal =
                JoinRefusal::Unreachable("a different node now uses this address".to_owned());
            return self.put_frame(stream, &Message::Join(JoinMessage::Refused(refusal)));
        }
        let forgot_it = members.iter().chain([&by.node]).any(|node| self.is_forgotten(*node));
        if forgot_it {
            self.second_cluster = Some((by.addr, now));
        }
        if self.join == Joining::Idle && !forgot_it && !self.is_fenced(by.node) {
            self.told_by = Some(by.addr);
            self.roll_back(RolledBackBy::Forgotten);
        }
    }

    /// Returns the address and time of the last contact from a group of nodes that has removed this
    /// node, and of which this node has removed a member.
    pub fn second_cluster(&self) -> Option<(SocketAddr, Instant)> {
        self.second_cluster
    }

    pub(super) fn is_forgotten(&self, node: NodeId) -> bool {
        self.membership.roster().gone(node) == Some(Gone::Forgotten)
    }

    /// Returns the address of the peer that reported that this node was removed with `weft forget`,
    /// or that its disk was rolled back.
    ///
    /// That peer is certainly a member, so this node can rejoin through it. The other peers that
    /// this node knows may have been removed too, without having learned of it.
    pub fn told_by(&self) -> Option<SocketAddr> {
        self.told_by
    }
}
