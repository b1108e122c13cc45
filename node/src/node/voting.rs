//! Runs the quorum (ADR 54): keeps its voters up to date, removes dead nodes, and recovers their
//! address ranges.

mod failures;
mod forget;
mod lease;
mod leaving;
mod messages;
mod proposals;
mod storage;
mod takeover;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::mesh::is_mesh_address;
use weft_api::{EndpointId, NodeId};
use weft_networkdb::quorum::{
    self, Change, Decision, Evidence, Health, Member, Members, Quorum, Rank, Refusal,
};
use weft_networkdb::{MemberEvent, NetworkDb, Output};

use super::Node;
use crate::effect::Effect;
use crate::records::{self, Declaration};
use crate::release;
use crate::state::QuorumStatus;

pub(crate) use messages::CHANNEL;
pub(crate) use storage::{KEY_PREFIX, restore};

/// The interval between steps while a proposal or a takeover is in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long an operator's request waits for a decision.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Voting {
    quorum: Quorum,
    pub(crate) declaration: Declaration,
    /// The time of the next step.
    due: Option<Instant>,
    /// The node has left, was removed or was rolled back.
    is_stopped: bool,
    /// The members whose removal is to be reported. A new node reports no earlier removal.
    unreported: BTreeSet<NodeId>,
    /// The endpoints that are being deleted because their addresses were taken over.
    detaching: BTreeSet<EndpointId>,
    failures: failures::Failures,
    heartbeat: messages::Heartbeat,
    lease: lease::Lease,
    leaving: leaving::Leaving,
    proposals: proposals::Proposals,
    requests: forget::Requests,
    takeover: takeover::Takeover,
}

impl Voting {
    pub(crate) fn new(
        quorum: Quorum,
        published: Option<&Declaration>,
        db: &mut NetworkDb,
        now: Instant,
    ) -> Self {
        db.set_voters(quorum.history().voters().cloned().unwrap_or_default());
        Self {
            quorum,
            declaration: published.cloned().unwrap_or_default(),
            due: Some(now),
            is_stopped: false,
            unreported: db.members().filter(|one| !one.state.is_gone()).map(|one| one.id).collect(),
            detaching: BTreeSet::new(),
            failures: failures::Failures::default(),
            heartbeat: messages::Heartbeat::default(),
            lease: lease::Lease::default(),
            leaving: leaving::Leaving::default(),
            proposals: proposals::Proposals::default(),
            requests: forget::Requests::default(),
            takeover: takeover::Takeover::default(),
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.due.filter(|_| !self.is_stopped)
    }

    pub(crate) const fn on_change(&mut self, change: &records::Change) {
        if let records::Change::Ranges(_) | records::Change::Departure = change {
            self.takeover.is_complete = false;
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.quorum.history().voters().is_some()
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.quorum.history().voters().into_iter().flatten().copied()
    }

    fn is_voter(&self, node: NodeId) -> bool {
        self.voters().any(|voter| voter == node)
    }

    fn is_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.voters().filter(|voter| counts(*voter)).count() * 2 > self.voters().count()
    }

    fn wake(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }
}

impl Node {
    /// Starts enabling the quorum, which needs an answer from every member within five seconds.
    ///
    /// # Errors
    /// [`Refusal::Unsupported`] if a member last ran an unsupported release.
    pub fn enable_quorum(&mut self, now: Instant) -> Result<(), Refusal> {
        if !self.voting.is_enabled() {
            let members = self.quorum_members(now);
            self.voting.quorum.propose(Change::Enable, &members)?;
            self.voting.proposals.enable_until = Some(now + REQUEST_TIMEOUT);
            self.voting.wake(now + BUSY_INTERVAL);
            self.flush_quorum(now);
            self.settle(now);
        }
        Ok(())
    }

    pub(crate) fn update_quorum_status(&mut self) {
        let (voters, known) = (self.voting.quorum.history().voters(), &self.state.quorum);
        let (has_majority, is_allocation_paused) =
            (self.has_majority(), self.voting.lease.is_expired);
        if (voters, has_majority, is_allocation_paused)
            != (known.voters.as_ref(), known.has_majority, known.is_allocation_paused)
        {
            let voters = voters.cloned();
            self.state.quorum = QuorumStatus { voters, has_majority, is_allocation_paused }.into();
        }
    }

    /// Sets this node's declaration, which [`Self::publish_tunnel`] replicates.
    pub fn declare(&mut self, declaration: Declaration, now: Instant) {
        self.voting.declaration = declaration;
        self.voting.wake(now);
        self.republish_tunnel("the settings for automatic removal", now);
    }

    /// Sets the members that the Swarm has removed. This node removes those that have failed.
    pub fn set_swarm_removals(&mut self, nodes: BTreeSet<NodeId>, now: Instant) {
        self.voting.proposals.swarm_removals = nodes;
        self.voting.wake(now);
    }

    pub(crate) fn update_voting(&mut self, output: &Output, now: Instant) {
        if let Output::Member(event) = output {
            self.voting.failures.handle_event(event, now);
            match event {
                MemberEvent::Up(member) => {
                    self.voting.unreported.insert(member.id);
                    if self.voting.is_voter(self.id) {
                        self.voting.quorum.announce(member.id);
                    }
                }
                MemberEvent::Failed(node) => _ = self.voting.unreported.insert(*node),
                MemberEvent::Left(node) => _ = self.voting.unreported.remove(node),
                MemberEvent::Forgotten(_) | MemberEvent::Renamed(_) => {}
            }
            self.voting.wake(now);
        } else if let Output::Ready = output {
            self.voting.wake(now);
        } else if let Output::LeftCluster | Output::RolledBack { .. } = output {
            self.voting.is_stopped = true;
        } else if let Output::Defined(_) = output {
            self.voting.takeover.is_complete = false;
        }
    }

    /// Runs one step of every activity.
    pub(crate) fn drive_voting(&mut self, now: Instant) {
        self.voting.due = None;
        if self.voting.is_stopped {
            return;
        }
        self.db.set_voters(self.voting.voters().collect());
        if !self.has_majority() {
            self.voting.failures.restart_clocks(now);
        }
        self.renew_lease(now);
        let mut is_busy = false;
        if self.db.is_ready() {
            self.send_heartbeat(now);
            is_busy = self.drive_takeover(now) | self.drive_proposals(now);
        }
        self.flush_quorum(now);
        is_busy |= self.answer_removals(now) | self.drive_leaving(now);
        if is_busy {
            self.voting.wake(now + BUSY_INTERVAL);
        } else {
            self.voting.wake(now + IDLE_INTERVAL);
        }
    }

    fn can_vote(&self, node: NodeId) -> bool {
        node == self.id || self.db.member(node).is_some_and(|member| member.state.is_live())
    }

    fn has_majority(&self) -> bool {
        self.voting.is_majority(|voter| self.can_vote(voter))
    }

    fn is_gone(&self, node: NodeId) -> bool {
        self.db.standing(node).is_some_and(|state| state.is_gone())
    }

    /// Returns the current members and the departed voters.
    fn quorum_members(&self, now: Instant) -> Members {
        let current = self.db.members().filter(|member| {
            !member.state.is_gone() && !self.voting.leaving.has_resigned(member.id, now)
        });
        let current = current.map(|member| {
            // A stored peer counts as live until the first attempt to contact it has failed.
            let failed_for = self.voting.failures.duration(member.id, now);
            let declared = self.state.records.declaration(member.id);
            let entry = Member {
                health: failed_for.map_or(Health::Live, Health::Failed),
                is_supported: !release::is_unsupported_member(&self.state, member),
                has_ranks: self.state.has_current_record(member),
                rank: if is_mesh_address(member.addr.ip()) {
                    Rank::Mesh
                } else {
                    declared.map_or(Rank::Disposable, Declaration::rank)
                },
                forget_after: declared.and_then(Declaration::forget_after),
            };
            (member.id, entry)
        });
        let gone = Member {
            health: Health::Gone,
            is_supported: true,
            has_ranks: true,
            rank: Rank::Disposable,
            forget_after: None,
        };
        let departed = self.voting.voters().filter(|voter| self.is_gone(*voter));
        Members(current.chain(departed.map(|voter| (voter, gone))).collect())
    }

    fn flush_quorum(&mut self, now: Instant) {
        while let Some(output) = self.voting.quorum.poll_output() {
            match output {
                quorum::Output::StoreVote(vote) => {
                    self.persist(storage::put_vote(&vote));
                    self.db.history().count_write();
                    self.voting.wake(now + IDLE_INTERVAL);
                }
                quorum::Output::Decided { decision, obsolete } => {
                    self.persist(storage::put_decision(&decision));
                    self.outputs
                        .extend(obsolete.map(storage::remove_decision).map(Effect::Persist));
                    self.apply_decision(decision, now);
                }
                quorum::Output::Send { to, message } => {
                    self.send_voting_message(to, &messages::Message::Quorum(message), now);
                }
                quorum::Output::Objected(_) => self.voting.requests.note_objection(),
            }
        }
    }

    fn apply_decision(&mut self, decision: Decision, now: Instant) {
        self.voting.proposals.reset();
        self.voting.wake(now);
        if let Change::Leave(node) = decision.change {
            self.voting.leaving.note_resignation(node, now);
        }
        let Change::Remove { targets, evidence } = decision.change else { return };
        self.voting.takeover.is_complete = false;
        let is_unreported = |node: &NodeId| self.voting.unreported.remove(node);
        let nodes: Vec<NodeId> = targets.iter().copied().filter(is_unreported).collect();
        if evidence == Evidence::Departed {
            return;
        }
        for node in targets {
            self.db.record_removal(node, now);
        }
        if !nodes.is_empty() {
            self.outputs.push_back(Effect::Removed { nodes, evidence, successor: decision.author });
        }
    }
}
