//! The proposing side of the protocol: the cluster-wide changes that this node proposes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::Rng;
use weft_api::{Definition, NetworkId, NodeId, Stamp};
use weft_collections::SortedMap;

use super::acceptor::is_done;
use super::conflict::{self, Clash};
use super::forget::{self, Ceded};
use super::message::{Message, Origin, ProposalBody, ProposalId, Refusal, Subject, Verdict};
use super::outcome::{Outcome, ProposalError};
use super::record;
use super::rotate;
use super::view::{Standing, View};
use super::{Output, PAUSE, Proposals, RETRANSMIT};

/// Maximum number of this node's proposals in progress. Further proposals are refused.
const MAX_OWN: usize = 64;
/// How many timeouts a proposal can last in a cluster with mesh nodes.
const TIMEOUTS_MAX: u32 = 3;

/// A cluster-wide change that this node has proposed, and whose outcome is not known yet.
#[derive(Debug)]
pub(super) struct Own {
    pub(super) body: ProposalBody,
    pub(super) deadline: Instant,
    /// The latest time to which mesh nodes can postpone `deadline`.
    pub(super) limit: Instant,
    refused: u32,
    /// Whether any attempt of this proposal was sent to a peer.
    pub(super) asked: bool,
    pub(super) phase: Phase,
}

#[derive(Debug)]
pub(super) enum Phase {
    /// Proposed to all peers, and waiting for their replies.
    Proposed(Proposed),
    /// The proposal was withdrawn because of a conflicting one, and waits for a retry. A key
    /// rotation also waits in this phase until it may be proposed.
    Backoff { until: Instant, node: NodeId, what: String },
}

/// The state of one attempt to get a proposal accepted. Each retry is a new attempt.
#[derive(Debug)]
pub(super) struct Proposed {
    pub(super) number: u64,
    pub(super) since: Instant,
    round: u32,
    pub(super) resend_at: Instant,
    backoff: Duration,
    asked: BTreeSet<NodeId>,
    /// For each peer that accepted: the retransmission round that the peer answered, and the nodes
    /// that the peer considered alive.
    accepted: SortedMap<NodeId, (u32, Vec<NodeId>)>,
    /// For a proposal to remove nodes: which parts of each accepting peer's address ownership
    /// records have arrived.
    ceded: SortedMap<NodeId, Ceded>,
}

impl Proposed {
    /// Returns the nodes that must accept a proposal: those that this node or an accepting peer
    /// considers live.
    ///
    /// A node that this node has declared failed is required only if a live accepting peer lists it
    /// as alive, or if the proposal needs all nodes.
    fn required(&self, node: NodeId, body: &ProposalBody, view: &dyn View) -> BTreeSet<NodeId> {
        let mut required: BTreeSet<NodeId> = forget::asked(body, view).into_iter().collect();
        for (acceptor, (_, members)) in &self.accepted {
            let heard = view.standing(*acceptor) == Standing::Live;
            required.extend(members.iter().filter(|member| match view.standing(**member) {
                Standing::Live | Standing::Unknown => true,
                Standing::Failed => heard,
                Standing::Gone => false,
            }));
        }
        required.retain(|member| *member != node && !forget::names(body, *member));
        required
    }

    pub(super) fn unanswered(
        &self,
        node: NodeId,
        body: &ProposalBody,
        view: &dyn View,
    ) -> BTreeSet<NodeId> {
        let mut required = self.required(node, body, view);
        required.retain(|member| !self.has_answered(*member, body));
        required
    }

    fn has_answered(&self, member: NodeId, body: &ProposalBody) -> bool {
        let accepted = self.accepted.contains_key(&member);
        match body {
            ProposalBody::Define { .. } | ProposalBody::Delete(_) | ProposalBody::Rotate { .. } => {
                accepted
            }
            ProposalBody::Forget { .. } => {
                accepted && self.ceded.get(&member).is_some_and(Ceded::is_whole)
            }
        }
    }

    /// Returns the peers that accepted a proposal while listing as alive a node that this node has
    /// declared failed. The proposal is sent to these peers again, to get their current lists of
    /// live nodes.
    fn outdated(&self, missing: &BTreeSet<NodeId>, view: &dyn View) -> Vec<NodeId> {
        let failed = |member: &NodeId| {
            missing.contains(member) && view.standing(*member) == Standing::Failed
        };
        let lists = self.accepted.iter().filter(|(_, (_, members))| members.iter().any(failed));
        lists.map(|(acceptor, _)| *acceptor).collect()
    }
}

impl Proposals {
    /// Proposes a cluster-wide change. [`Output::Decided`] reports its outcome, immediately or
    /// later.
    pub(crate) fn submit(
        &mut self,
        body: ProposalBody,
        view: &dyn View,
        now: Instant,
    ) -> ProposalId {
        let id = ProposalId { node: self.node, number: self.meta.next };
        self.meta.next += 1;
        let body = self.stamped(body, view);
        if let Some(error) = self.precheck(&body, view) {
            self.decide(id.number, Outcome::Refused(error), false);
            return id;
        }
        let is_rotation = matches!(body, ProposalBody::Rotate { .. });
        let until = view.next_rotation_at().filter(|_| is_rotation).map_or(now, |at| at.max(now));
        let (deadline, limit) = (until + self.timeout, until + self.timeout * TIMEOUTS_MAX);
        let phase = Phase::Backoff { until, node: self.node, what: String::new() };
        self.own.insert(id.number, Own { body, deadline, limit, refused: 0, asked: false, phase });
        if until == now {
            self.propose(id.number, id.number, view, now);
        }
        id
    }

    fn precheck(&self, body: &ProposalBody, view: &dyn View) -> Option<ProposalError> {
        if self.leaving {
            return Some(ProposalError::Leaving);
        }
        if self.own.len() >= MAX_OWN {
            return Some(ProposalError::Full);
        }
        match body {
            ProposalBody::Define { definition, .. } => {
                let violation = conflict::violated_rule(body).map(|what| invalid(definition, what));
                let name = definition.name.clone();
                violation.or((!view.has_room()).then_some(ProposalError::ClusterFull { name }))
            }
            ProposalBody::Delete(id) if view.is_defined(*id) && !view.is_deleted(*id) => None,
            ProposalBody::Delete(id) => Some(ProposalError::NoSuchNetwork(*id)),
            ProposalBody::Forget { victims, reach } => self.precheck_forget(victims, *reach, view),
            ProposalBody::Rotate { .. } => self.is_rotating().then_some(ProposalError::Rotating),
        }
    }

    /// Prepares a proposal: gives a network definition a Lamport timestamp later than all known
    /// ones, and sorts the nodes that a `Forget` proposal removes.
    fn stamped(&mut self, mut body: ProposalBody, view: &dyn View) -> ProposalBody {
        match &mut body {
            ProposalBody::Define { definition, .. } => {
                let in_force = view.definitions().map(|other| other.stamp.lamport);
                let held = self.held.values().filter_map(|held| {
                    let body = &held.record.body;
                    let ProposalBody::Define { definition, .. } = body else { return None };
                    Some(definition.stamp.lamport)
                });
                let seen = in_force.chain(held).map(forget::in_time).max().unwrap_or(0);
                self.meta.lamport = self.meta.lamport.max(seen).saturating_add(1);
                definition.stamp = Stamp { lamport: self.meta.lamport, node: self.node };
            }
            ProposalBody::Delete(_) | ProposalBody::Rotate { .. } => {}
            ProposalBody::Forget { victims, .. } => {
                victims.sort_unstable();
                victims.dedup();
            }
        }
        body
    }

    /// Starts an attempt to get a proposal accepted by the peers. Each attempt has its own number,
    /// so that a delayed reply to an earlier attempt is not mistaken for a reply to the current
    /// attempt.
    fn propose(&mut self, ticket: u64, number: u64, view: &dyn View, now: Instant) {
        let Some(own) = self.own.get(&ticket) else { return };
        let body = own.body.clone();
        if let Some(refusal) = self.objection(self.proposal(number), &body, view) {
            self.refused(ticket, refusal, view, now);
            return;
        }
        self.outputs.push_back(Output::Persist(record::put_meta(&self.meta)));
        self.outputs.push_back(Output::Persist(record::put_own(number, &body)));
        self.bar(&body);
        let proposed = Proposed {
            number,
            since: now,
            round: 0,
            resend_at: now + RETRANSMIT,
            backoff: RETRANSMIT,
            asked: BTreeSet::new(),
            accepted: SortedMap::new(),
            ceded: SortedMap::new(),
        };
        if let Some(own) = self.own.get_mut(&ticket) {
            own.phase = Phase::Proposed(proposed);
        }
        self.advance(ticket, view, now);
    }

    /// Sends a proposal to the required nodes that have not received it yet, or completes the
    /// proposal once all of them have accepted.
    fn advance(&mut self, ticket: u64, view: &dyn View, now: Instant) {
        let node = self.node;
        let Some((body, proposed)) = self.attempt(ticket) else { return };
        let missing = proposed.unanswered(node, body, view);
        let fresh: Vec<NodeId> = missing.difference(&proposed.asked).copied().collect();
        proposed.asked.extend(&fresh);
        let (proposal, round) = (ProposalId { node, number: proposed.number }, proposed.round);
        let body = body.clone();
        if !missing.is_empty() {
            self.ask(ticket, fresh, &Message::Propose { proposal, round, body });
        } else if let Some(refusal) = self.record_against(&body, view) {
            self.refused(ticket, refusal, view, now);
        } else {
            self.complete(ticket, proposal, body);
        }
    }

    pub(super) fn complete(&mut self, ticket: u64, proposal: ProposalId, body: ProposalBody) {
        self.outputs.push_back(Output::Persist(record::remove_own(proposal.number)));
        self.put_record(&body);
        let asked = self.own.remove(&ticket).is_some_and(|own| own.asked);
        self.unbar(&body);
        self.finished.insert(proposal, body.clone());
        let outcome = match body {
            ProposalBody::Define { definition, .. } => Outcome::Defined(definition),
            ProposalBody::Delete(network) => Outcome::Deleted(network),
            ProposalBody::Forget { victims, .. } => Outcome::Forgotten(victims),
            ProposalBody::Rotate { key, .. } => Outcome::Rotated(key),
        };
        self.decide(ticket, outcome, asked);
    }

    pub(super) fn on_accepted(
        &mut self,
        from: NodeId,
        (proposal, subject): (ProposalId, Subject),
        (round, members): (u32, Vec<NodeId>),
        view: &dyn View,
        now: Instant,
    ) {
        let Some(ticket) = self.ticket(proposal) else {
            self.settle(from, proposal, subject, view);
            return;
        };
        if let Some((_, proposed)) = self.attempt(ticket) {
            let newest = proposed.accepted.get(&from).is_none_or(|(known, _)| *known <= round);
            if newest {
                proposed.accepted.insert(from, (round, members));
            }
        }
        self.advance(ticket, view, now);
    }

    /// Records that one part of an accepting peer's address ownership records has arrived for a
    /// proposal to remove nodes. The caller has already merged those records.
    pub(super) fn on_ceded(
        &mut self,
        from: NodeId,
        proposal: ProposalId,
        (answer, part, parts): (u64, u32, u32),
        view: &dyn View,
        now: Instant,
    ) {
        let Some(ticket) = self.ticket(proposal) else { return };
        if let Some((_, proposed)) = self.attempt(ticket) {
            proposed.ceded.entry(from).or_default().take(answer, part, parts);
        }
        self.advance(ticket, view, now);
    }

    pub(super) fn on_refused(
        &mut self,
        from: NodeId,
        (proposal, refusal): (ProposalId, Refusal),
        view: &dyn View,
        now: Instant,
    ) {
        if let Refusal::Pending { proposal, body } = &refusal
            && proposal.node == self.node
            && self.ticket(*proposal).is_none()
        {
            self.settle(from, *proposal, body.subject(), view);
        }
        if let Some(ticket) = self.ticket(proposal) {
            self.refused(ticket, refusal, view, now);
        }
    }

    /// Sends a peer the outcome of one of this node's proposals that has ended.
    pub(super) fn settle(
        &mut self,
        to: NodeId,
        proposal: ProposalId,
        subject: Subject,
        view: &dyn View,
    ) {
        if self.ticket(proposal).is_some() {
            return;
        }
        let is_done = is_done(&subject, view) || self.finished.contains_key(&proposal);
        let verdict = if is_done { Verdict::InForce } else { Verdict::Withdrawn };
        self.send(to, Message::Settled { proposal, verdict });
    }

    /// Withdraws a proposal that a peer refused. Depending on the refusal, the proposal then
    /// returns the existing network of the same name, fails, or is retried later.
    pub(super) fn refused(&mut self, ticket: u64, refusal: Refusal, view: &dyn View, now: Instant) {
        self.withdraw(ticket);
        let Some(own) = self.own.get(&ticket) else { return };
        let outcome = match (&own.body, refusal) {
            (ProposalBody::Define { definition, origins }, Refusal::InForce(other))
                if !view.is_deleted(other.id) =>
            {
                against(definition, origins, other)
            }
            // Retry later. If this is a definition, the conflicting network is already deleted, and
            // the peer has not received that deletion yet.
            (_, Refusal::InForce(other)) => {
                return self.back_off(ticket, (other.stamp.node, other.name), 1, now);
            }
            (mine, Refusal::Pending { proposal, body }) => {
                let factor = if outranks((mine, ticket), (&body, proposal.number)) { 1 } else { 4 };
                self.back_off(ticket, (proposal.node, name(&body)), factor, now);
                return;
            }
            (ProposalBody::Define { definition, .. }, Refusal::Deleted) => {
                Outcome::Refused(ProposalError::IdUsed(definition.id))
            }
            // Another node deleted the network first.
            (ProposalBody::Delete(network), Refusal::Deleted) => Outcome::Deleted(*network),
            (body, Refusal::InUse(nodes)) => Outcome::Refused(in_use(body, nodes, view)),
            (_, Refusal::Full) => Outcome::Refused(ProposalError::Full),
            (ProposalBody::Define { definition, .. }, Refusal::Invalid) => {
                Outcome::Refused(invalid(definition, "a peer rejected it"))
            }
            (ProposalBody::Delete(network), Refusal::Invalid) => {
                Outcome::Refused(ProposalError::NoSuchNetwork(*network))
            }
            (ProposalBody::Rotate { .. }, _) | (_, Refusal::Rotated) => {
                Outcome::Refused(ProposalError::Rotated)
            }
            (_, Refusal::Answers(nodes)) => Outcome::Refused(ProposalError::Answers { nodes }),
            (body, refusal @ (Refusal::Gone | Refusal::Invalid | Refusal::Deleted)) => {
                Outcome::Refused(forget::refused(body, &refusal))
            }
        };
        let asked = own.asked;
        self.own.remove(&ticket);
        self.adopt(&outcome, view);
        self.decide(ticket, outcome, asked);
    }

    /// Stores the existing network, or the deletion, that a peer reported when it refused a
    /// proposal. Replication may not have delivered that cluster-wide record to this node yet.
    fn adopt(&mut self, outcome: &Outcome, view: &dyn View) {
        match outcome {
            Outcome::Joined(definition) if !view.is_defined(definition.id) => {
                self.put_definition(definition);
            }
            Outcome::Deleted(network) if !view.is_deleted(*network) => self.put_deleted(*network),
            Outcome::Joined(_)
            | Outcome::Deleted(_)
            | Outcome::Defined(_)
            | Outcome::Forgotten(_)
            | Outcome::Rotated(_)
            | Outcome::Refused(_) => {}
        }
    }

    /// Schedules the retry of a refused proposal after a random delay, so that two conflicting
    /// proposals do not collide again. `factor` scales the delay: of two network definitions, the
    /// one with the earlier Lamport time waits less.
    fn back_off(&mut self, ticket: u64, (node, what): (NodeId, String), factor: u32, now: Instant) {
        let random = self.rng.next_u64();
        let Some(own) = self.own.get_mut(&ticket) else { return };
        let base = PAUSE * factor * (1 << own.refused.min(5));
        let micros = u64::try_from(base.as_micros()).unwrap_or(u64::MAX).max(1);
        let until = now + base + Duration::from_micros(random % micros);
        own.refused = own.refused.saturating_add(1);
        own.phase = Phase::Backoff { until, node, what };
    }

    /// Withdraws the current attempt of a proposal: first on disk, then at all nodes that it was
    /// sent to.
    pub(super) fn withdraw(&mut self, ticket: u64) {
        let node = self.node;
        let Some((body, proposed)) = self.attempt(ticket) else { return };
        let (body, number) = (body.clone(), proposed.number);
        let asked = std::mem::take(&mut proposed.asked);
        if let Some(own) = self.own.get_mut(&ticket) {
            let until = own.deadline;
            own.phase = Phase::Backoff { until, node, what: name(&body) };
        }
        self.outputs.push_back(Output::Persist(record::remove_own(number)));
        self.unbar(&body);
        let message =
            Message::Settled { proposal: self.proposal(number), verdict: Verdict::Withdrawn };
        self.send_all(asked, &message);
    }

    /// Re-evaluates this node's pending proposals after a cluster-wide record or the membership
    /// changed.
    pub(super) fn on_view_changed(&mut self, view: &dyn View, now: Instant) {
        for ticket in self.tickets() {
            let Some(own) = self.own.get(&ticket) else { continue };
            let body = own.body.clone();
            match self.record_against(&body, view) {
                Some(refusal) => self.refused(ticket, refusal, view, now),
                None => self.advance(ticket, view, now),
            }
        }
    }

    pub(super) fn proposals_due(&mut self, view: &dyn View, now: Instant) {
        for ticket in self.tickets() {
            let Some(own) = self.own.get(&ticket) else { continue };
            if own.deadline <= now {
                self.expire(ticket, view, now);
                continue;
            }
            match &own.phase {
                Phase::Proposed(proposed) if proposed.resend_at <= now => {
                    self.resend(ticket, view, now);
                }
                Phase::Backoff { until, .. } if *until <= now => {
                    let number = self.meta.next;
                    self.meta.next += 1;
                    self.propose(ticket, number, view, now);
                }
                Phase::Proposed(_) | Phase::Backoff { .. } => {}
            }
        }
    }

    fn resend(&mut self, ticket: u64, view: &dyn View, now: Instant) {
        let node = self.node;
        let Some((body, proposed)) = self.attempt(ticket) else { return };
        let body = body.clone();
        proposed.round = proposed.round.saturating_add(1);
        proposed.backoff = (proposed.backoff * 2).min(RETRANSMIT * 2);
        proposed.resend_at = now + proposed.backoff;
        let mut again = proposed.unanswered(node, &body, view);
        again.extend(proposed.outdated(&again, view));
        proposed.asked.extend(&again);
        let proposal = ProposalId { node, number: proposed.number };
        let message = Message::Propose { proposal, round: proposed.round, body };
        self.ask(ticket, again, &message);
    }

    /// Withdraws this node's proposals and refuses new ones, because this node is leaving the
    /// cluster.
    pub(crate) fn leave(&mut self) {
        self.leaving = true;
        for ticket in self.tickets() {
            self.withdraw(ticket);
            let asked = self.own.remove(&ticket).is_some_and(|own| own.asked);
            self.decide(ticket, Outcome::Refused(ProposalError::Leaving), asked);
        }
    }

    /// Returns this node's proposals that are waiting for the peers' replies. Like the peers'
    /// pending proposals, they block conflicting ones.
    pub(super) fn open_proposals(&self) -> impl Iterator<Item = (ProposalId, &ProposalBody)> {
        self.own.values().filter_map(|own| match &own.phase {
            Phase::Proposed(proposed) => Some((self.proposal(proposed.number), &own.body)),
            Phase::Backoff { .. } => None,
        })
    }

    /// Returns the nodes that have not replied to this node's proposal for `subject`.
    pub(crate) fn unanswered(&self, subject: &Subject, view: &dyn View) -> Vec<NodeId> {
        let own = self.own.values().find(|own| own.body.subject() == *subject);
        own.map_or_else(Vec::new, |own| match &own.phase {
            Phase::Proposed(proposed) => {
                proposed.unanswered(self.node, &own.body, view).into_iter().collect()
            }
            Phase::Backoff { .. } => Vec::new(),
        })
    }

    fn tickets(&self) -> Vec<u64> {
        self.own.keys().copied().collect()
    }

    fn ticket(&self, proposal: ProposalId) -> Option<u64> {
        let mine = |own: &Own| match &own.phase {
            Phase::Proposed(proposed) => self.proposal(proposed.number) == proposal,
            Phase::Backoff { .. } => false,
        };
        self.own.iter().find(|(_, own)| mine(own)).map(|(ticket, _)| *ticket)
    }

    fn attempt(&mut self, ticket: u64) -> Option<(&ProposalBody, &mut Proposed)> {
        let own = self.own.get_mut(&ticket)?;
        match &mut own.phase {
            Phase::Proposed(proposed) => Some((&own.body, proposed)),
            Phase::Backoff { .. } => None,
        }
    }

    pub(super) fn proposal(&self, number: u64) -> ProposalId {
        ProposalId { node: self.node, number }
    }

    fn ask(&mut self, ticket: u64, members: impl IntoIterator<Item = NodeId>, propose: &Message) {
        let mut members = members.into_iter().peekable();
        if let Some(own) = self.own.get_mut(&ticket) {
            own.asked |= members.peek().is_some();
        }
        self.send_all(members, propose);
    }

    pub(super) fn decide(&mut self, ticket: u64, outcome: Outcome, asked: bool) {
        let id = self.proposal(ticket);
        self.outputs.push_back(Output::Decided { id, outcome, asked });
    }
}

/// Returns the outcome for a definition that conflicts with an existing network.
fn against(mine: &Definition, origins: &[Origin], other: Definition) -> Outcome {
    let (id, name) = (other.id, mine.name.clone());
    let error = match conflict::clash(mine, &other) {
        Some(Clash::Name) if conflict::same_shape(mine, origins, &other) => {
            return Outcome::Joined(other);
        }
        Some(Clash::Pool { mine, other: other_pool }) => {
            ProposalError::PoolOverlap { pool: mine, other_pool, other: other.name }
        }
        Some(Clash::Vni(vni)) => ProposalError::VniTaken { vni, other: other.name },
        Some(Clash::Id) => ProposalError::IdUsed(id),
        Some(Clash::Name) | None => ProposalError::NameTaken { name, id },
    };
    Outcome::Refused(error)
}

fn in_use(body: &ProposalBody, mut nodes: Vec<NodeId>, view: &dyn View) -> ProposalError {
    // A peer refuses with `InUse` only a proposal to delete a network, unless the peer is faulty.
    let network = body.subject().network().unwrap_or(NetworkId::from_bytes([0; 16]));
    nodes.extend(view.attached(network));
    nodes.sort_unstable();
    nodes.dedup();
    ProposalError::InUse { network, nodes }
}

fn invalid(definition: &Definition, what: &'static str) -> ProposalError {
    ProposalError::Invalid { name: definition.name.clone(), what }
}

/// Returns whether this node's proposal retries sooner than the conflicting proposal. The order is
/// arbitrary, but both proposing nodes must compute the same order.
fn outranks((mine, ticket): (&ProposalBody, u64), (other, number): (&ProposalBody, u64)) -> bool {
    if let ProposalBody::Define { definition: mine, .. } = mine
        && let ProposalBody::Define { definition: other, .. } = other
    {
        return (mine.stamp, mine.id) < (other.stamp, other.id);
    }
    ticket < number
}

fn name(body: &ProposalBody) -> String {
    match body {
        ProposalBody::Define { definition, .. } => definition.name.clone(),
        ProposalBody::Delete(network) => network.to_string(),
        ProposalBody::Forget { victims, .. } => {
            let names: Vec<String> = victims.iter().map(NodeId::short).collect();
            names.join(", ")
        }
        ProposalBody::Rotate { .. } => rotate::NAME.to_owned(),
    }
}
