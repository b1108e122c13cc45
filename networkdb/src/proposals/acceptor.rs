//! The accepting side of the protocol: how this node answers the cluster-wide changes that
//! peers propose, and stores them until their outcome is known.

use std::time::{Duration, Instant};

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SortedMap;

use super::message::{Message, ProposalBody, ProposalId, Refusal, Subject, Verdict};
use super::record::{self, HeldRecord, Promise};
use super::view::{Standing, View};
use super::{INQUIRE, Output, Proposals, conflict, forget, rotate};

/// Maximum number of peers' pending proposals that this node stores. Further proposals are refused.
pub(super) const MAX_HELD: usize = 1024;

/// Maximum bytes of pending proposals per message to a joining node; well below the frame limit.
const MAX_PENDING: usize = 256 * 1024;

/// A peer's pending proposal, which blocks conflicting proposals. This node either accepted the
/// proposal, or received it while joining the cluster.
#[derive(Debug, Clone)]
pub(super) struct Held {
    pub(super) record: HeldRecord,
    /// When to ask the proposing node for the outcome, if that node has not reported it.
    pub(super) inquire_at: Instant,
    pub(super) backoff: Duration,
}

/// The peers' pending proposals that this node stores, by proposing node and attempt number.
pub(super) type HeldProposals = SortedMap<ProposalId, Held>;

impl Proposals {
    pub(super) fn on_propose(
        &mut self,
        proposal: ProposalId,
        round: u32,
        body: ProposalBody,
        view: &dyn View,
        now: Instant,
    ) {
        // Ignore a proposal that a newer one from the same node has replaced, or a key rotation
        // that cannot be evaluated yet. By the next retransmission, the missing data may have
        // arrived, or the proposal may have ended.
        if self.is_overtaken(proposal, &body) || rotate::is_early(&body, view, now) {
            return;
        }
        let refusal = if self.has_accepted(proposal) {
            // This node has already accepted the proposal, but checks it again: a node attached to
            // the network being deleted may have failed since, and cannot refuse the deletion
            // itself. Even if this node refuses here, it keeps its earlier acceptance until the
            // outcome is reported, because the proposing node may have counted that acceptance.
            self.record_against(&body, view)
        } else {
            self.objection(proposal, &body, view)
        };
        if let Some(refusal) = refusal {
            self.send(proposal.node, Message::Refused { proposal, refusal });
            return;
        }
        let subject = body.subject();
        self.accept(proposal, body, now);
        self.cede(proposal, &subject);
        let members = view.live().into_iter().filter(|member| *member != self.node).collect();
        self.send(proposal.node, Message::Accepted { proposal, round, subject, members });
    }

    /// Stores the cluster's pending proposals, which this node receives when it joins. They block
    /// conflicting proposals, but this node accepts each one only when the proposing node sends it
    /// directly.
    pub(super) fn on_pending(
        &mut self,
        proposals: Vec<(ProposalId, ProposalBody)>,
        view: &dyn View,
        now: Instant,
    ) {
        for (proposal, body) in proposals {
            let skip = proposal.node == self.node
                || self.held.contains_key(&proposal)
                || view.standing(proposal.node) == Standing::Gone
                || is_done(&body.subject(), view)
                || conflict::violated_rule(&body).is_some();
            if !skip && self.held.len() < MAX_HELD {
                self.hold(proposal, HeldRecord { promise: Promise::Heard, body }, now);
            }
        }
    }

    pub(super) fn on_settled(&mut self, proposal: ProposalId, verdict: Verdict, view: &dyn View) {
        let Some(held) = self.release(proposal) else { return };
        if verdict == Verdict::InForce && !is_done(&held.record.body.subject(), view) {
            self.put_record(&held.record.body);
        }
    }

    /// Drops the peers' pending proposals to create or delete `network` whose result is already
    /// stored as a cluster-wide record.
    pub(super) fn release_done(&mut self, network: NetworkId, view: &dyn View) {
        self.release_where(|_, held| {
            let subject = held.record.body.subject();
            subject.network() == Some(network) && is_done(&subject, view)
        });
    }

    /// Drops the proposals for the selected subjects whose result is already stored as a
    /// cluster-wide record.
    pub(super) fn release_done_of(&mut self, selects: fn(&Subject) -> bool, view: &dyn View) {
        let done = |body: &ProposalBody| {
            let subject = body.subject();
            selects(&subject) && is_done(&subject, view)
        };
        self.finished.retain(|_, body| !done(body));
        self.release_where(|_, held| done(&held.record.body));
    }

    /// Drops the pending proposals of a node that left the cluster, and so can never finish them.
    pub(super) fn release_of(&mut self, proposer: NodeId) {
        self.release_where(|proposal, _| proposal.node == proposer);
    }

    /// Asks a peer for the outcome of all its pending proposals that this node stores, when the
    /// peer has returned or is about to leave. Returns whether there are any such proposals.
    pub(crate) fn inquire_of(&mut self, proposer: NodeId, now: Instant) -> bool {
        let mut asked = Vec::new();
        for (proposal, held) in
            self.held.iter_mut().filter(|(proposal, _)| proposal.node == proposer)
        {
            held.backoff = INQUIRE;
            held.inquire_at = now + held.backoff;
            asked.push((*proposal, held.record.body.subject()));
        }
        let any = !asked.is_empty();
        for (proposal, subject) in asked {
            self.send(proposer, Message::Inquire { proposal, subject });
        }
        any
    }

    pub(super) fn inquire_due(&mut self, view: &dyn View, now: Instant) {
        let mut asked = Vec::new();
        for (proposal, held) in self.held.iter_mut().filter(|(_, held)| held.inquire_at <= now) {
            held.backoff = (held.backoff * 2).min(INQUIRE * 32);
            held.inquire_at = now + held.backoff;
            asked.push((*proposal, held.record.body.subject()));
        }
        for (proposal, subject) in asked {
            if view.standing(proposal.node) == Standing::Live {
                self.send(proposal.node, Message::Inquire { proposal, subject });
            }
        }
    }

    /// Returns the messages that send all pending proposals, this node's and its peers', to a
    /// joining node.
    pub(crate) fn pending_for_joiner(&self) -> Vec<Message> {
        let own = self.open_proposals().map(|(proposal, body)| (proposal, body.clone()));
        // Proposals that have just completed are omitted, because the joining node receives the
        // cluster-wide records that they created.
        let held = self.held.iter().map(|(proposal, held)| (*proposal, held.record.body.clone()));
        let mut messages = Vec::new();
        let mut proposals = Vec::new();
        let mut size = 0;
        for (proposal, body) in own.chain(held) {
            size += record::encode(&body).len();
            proposals.push((proposal, body));
            if size >= MAX_PENDING {
                messages.push(Message::Pending { proposals: std::mem::take(&mut proposals) });
                size = 0;
            }
        }
        if !proposals.is_empty() {
            messages.push(Message::Pending { proposals });
        }
        messages
    }

    /// Returns the reason to refuse a peer's proposal, if any.
    pub(super) fn objection(
        &self,
        proposal: ProposalId,
        body: &ProposalBody,
        view: &dyn View,
    ) -> Option<Refusal> {
        let unfit = forget::names(body, proposal.node).then_some(Refusal::Invalid);
        let against = unfit.or_else(|| self.record_against(body, view)).or_else(|| {
            let ProposalBody::Define { definition, .. } = body else { return None };
            view.forbids(definition).then_some(Refusal::Invalid)
        });
        against.or_else(|| self.rival(proposal, body, view)).or_else(|| {
            let room = proposal.node == self.node
                || self.held.contains_key(&proposal)
                || self.held.len() < MAX_HELD;
            (!room).then_some(Refusal::Full)
        })
    }

    /// Returns a reason to refuse the proposal `body`, ignoring conflicts with other pending
    /// proposals.
    pub(super) fn record_against(&self, body: &ProposalBody, view: &dyn View) -> Option<Refusal> {
        if conflict::violated_rule(body).is_some() {
            return Some(Refusal::Invalid);
        }
        match body {
            ProposalBody::Define { definition, .. } => objection_to_definition(definition, view),
            ProposalBody::Delete(network) => self.objection_to_delete(*network, &[], view),
            ProposalBody::Forget { victims, .. } => self.objection_to_forget(victims, view),
            ProposalBody::Rotate { key, rotation, base, .. } => {
                rotate::objection(*rotation, *key, *base, view)
            }
        }
    }

    /// Returns the reason to refuse a network's deletion.
    ///
    /// Of the nodes that use the network, the refusal lists only this node, the `silent` nodes and
    /// those that are not live. Any other peer answers the proposal itself, and this node's copy of
    /// that peer's attachments may be stale.
    pub(super) fn objection_to_delete(
        &self,
        network: NetworkId,
        silent: &[NodeId],
        view: &dyn View,
    ) -> Option<Refusal> {
        if view.is_deleted(network) {
            return Some(Refusal::Deleted);
        }
        // Attached nodes do not block the deletion of a Docker Swarm network, because Swarm removes
        // it on all nodes. The proposing node decides which nodes to wait for.
        let definition = view.definitions().find(|definition| definition.id == network);
        if definition.is_some_and(|one| one.options.contains_key(crate::SWARM_NETWORK_OPTION)) {
            return None;
        }
        let mut nodes = view.attached(network);
        nodes.retain(|node| {
            *node == self.node || silent.contains(node) || view.standing(*node) != Standing::Live
        });
        (!nodes.is_empty()).then_some(Refusal::InUse(nodes))
    }

    fn rival(&self, proposal: ProposalId, body: &ProposalBody, view: &dyn View) -> Option<Refusal> {
        let own = self.open_proposals().chain(self.finished.iter().map(|(id, body)| (*id, body)));
        let held = self.held.iter().map(|(other, held)| (*other, &held.record.body));
        own.chain(held.filter(|(other, _)| !replaces(proposal, *other)))
            // Ignore proposals made by the nodes that `body` would remove. Those nodes are dead and
            // never finish their proposals, which would block `body` forever.
            .filter(|(other, _)| *other != proposal && !forget::names(body, other.node))
            .filter(|(other, theirs)| {
                view.standing(other.node) != Standing::Failed || !may_overtake(body, theirs, view)
            })
            .find(|(_, other)| conflict::rivals(body, other))
            .map(|(proposal, body)| Refusal::Pending { proposal, body: body.clone() })
    }

    /// Returns whether this node stores a newer, conflicting proposal from the same node. A node
    /// has only one proposal per object at a time, so the message that carries `proposal` is then a
    /// delayed one.
    fn is_overtaken(&self, proposal: ProposalId, body: &ProposalBody) -> bool {
        self.held.iter().any(|(other, held)| {
            replaces(*other, proposal) && conflict::rivals(body, &held.record.body)
        })
    }

    fn has_accepted(&self, proposal: ProposalId) -> bool {
        self.held.get(&proposal).is_some_and(|held| held.record.promise == Promise::Accepted)
    }

    fn accept(&mut self, proposal: ProposalId, body: ProposalBody, now: Instant) {
        if self.has_accepted(proposal) {
            return;
        }
        self.release_where(|other, held| {
            replaces(proposal, *other) && conflict::rivals(&body, &held.record.body)
        });
        self.hold(proposal, HeldRecord { promise: Promise::Accepted, body }, now);
    }

    pub(super) fn hold(&mut self, proposal: ProposalId, record: HeldRecord, now: Instant) {
        self.outputs.push_back(Output::Persist(record::put_held(proposal, &record)));
        self.bar(&record.body);
        self.held.insert(proposal, Held { record, inquire_at: now + INQUIRE, backoff: INQUIRE });
    }

    pub(super) fn release_where(&mut self, wanted: impl Fn(&ProposalId, &Held) -> bool) {
        let proposals: Vec<ProposalId> =
            self.held.iter().filter(|(id, held)| wanted(id, held)).map(|(id, _)| *id).collect();
        for proposal in proposals {
            self.release(proposal);
        }
    }

    pub(super) fn release(&mut self, proposal: ProposalId) -> Option<Held> {
        let held = self.held.remove(&proposal)?;
        self.outputs.push_back(Output::Persist(record::remove_held(proposal)));
        self.unbar(&held.record.body);
        Some(held)
    }
}

/// Returns whether the cluster-wide record that a proposal would create already exists here.
pub(super) fn is_done(subject: &Subject, view: &dyn View) -> bool {
    match subject {
        Subject::Definition(network) => view.is_defined(*network) || view.is_deleted(*network),
        Subject::Delete(network) => view.is_deleted(*network),
        Subject::Forget(victims) => victims.iter().all(|v| view.standing(*v) == Standing::Gone),
        Subject::Rotate(key) => view.is_in_force(*key),
    }
}

/// Returns whether a proposal may proceed despite a failed node's pending proposal.
///
/// That is so if both are for container engines' networks, whose deployments must not wait for the
/// node to return. If the node did complete its proposal, the result is that of a partition.
fn may_overtake(body: &ProposalBody, pending: &ProposalBody, view: &dyn View) -> bool {
    let is_engines = |network: &Definition| network.options.contains_key(crate::MADE_BY_OPTION);
    [body, pending].into_iter().all(|body| match body {
        ProposalBody::Define { definition, .. } => is_engines(definition),
        ProposalBody::Delete(id) => view.definitions().any(|one| one.id == *id && is_engines(one)),
        ProposalBody::Forget { .. } | ProposalBody::Rotate { .. } => false,
    })
}

/// Returns whether `newer` is a later proposal from the same node. A node makes a new proposal for
/// an object only after its previous proposal for that object has ended.
fn replaces(newer: ProposalId, older: ProposalId) -> bool {
    newer.node == older.node && newer.number > older.number
}

fn objection_to_definition(definition: &Definition, view: &dyn View) -> Option<Refusal> {
    // Refuse the VNI of a deleted network. The proposing node may have copied it from a recently
    // deleted network of the same name.
    let is_spent = definition.subnets.iter().any(|subnet| view.was_deleted_with(subnet.vni));
    if view.is_deleted(definition.id) || is_spent {
        return Some(Refusal::Deleted);
    }
    // If several networks conflict, report the one with the same name, because the proposer may be
    // able to use that network instead of creating a new one.
    view.definitions()
        .filter(|other| conflict::clash(definition, other).is_some())
        .min_by_key(|other| (other.name != definition.name, other.stamp, other.id))
        .map(|other| Refusal::InForce(other.clone()))
}
