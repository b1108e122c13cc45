//! Proposals to remove nodes that an operator asserts have stopped permanently (`weft forget`).
//!
//! A peer that accepts the proposal ignores further messages from the nodes to remove (the
//! targets), and then sends its address ownership records to the proposing node. Once all peers
//! have accepted, the proposing node knows every address range that a target gave to another node,
//! and can take over the targets' remaining ranges.

use rand::Rng;
use weft_api::{NodeId, Stamp};
use weft_collections::SortedSet;

use super::conflict::MAX_VICTIMS;
use super::message::{ProposalBody, ProposalId, Reach, Refusal, Subject};
use super::outcome::ProposalError;
use super::view::{Standing, View};
use super::{Output, Proposals};

/// A flag bit in the Lamport time of a network definition.
///
/// If a node is removed with `weft forget` while its proposal to create a network is pending, its
/// peers complete the proposal and set this bit. The definition then sorts after all normally
/// completed definitions, and so loses any conflict with them.
const LATE: u64 = 1 << 63;

/// Returns the Lamport time without the `LATE` flag, which marks a network definition that peers
/// completed after its proposing node was removed.
pub(super) fn in_time(lamport: u64) -> u64 {
    lamport & !LATE
}

/// Returns whether the proposal `body` would remove `node` from the cluster.
pub(super) fn names(body: &ProposalBody, node: NodeId) -> bool {
    matches!(body, ProposalBody::Forget { victims, .. } if victims.contains(&node))
}

/// Returns the nodes that must accept a proposal, according to the local member list.
pub(super) fn asked(body: &ProposalBody, view: &dyn View) -> Vec<NodeId> {
    if needs_everyone(body) { view.members() } else { view.live() }
}

/// Returns whether failed nodes must accept a proposal too.
pub(super) fn needs_everyone(body: &ProposalBody) -> bool {
    match body {
        ProposalBody::Forget { reach, .. } | ProposalBody::Rotate { reach, .. } => {
            *reach == Reach::Everyone
        }
        ProposalBody::Define { .. } | ProposalBody::Delete(_) => false,
    }
}

/// Converts a peer's refusal of a node removal into an error, if the reason is specific to
/// removals.
pub(super) fn refused(body: &ProposalBody, refusal: &Refusal) -> ProposalError {
    let Subject::Forget(nodes) = body.subject() else { return ProposalError::Full };
    if *refusal == Refusal::Gone {
        return ProposalError::AlreadyGone { nodes };
    }
    ProposalError::Named { named: nodes.len(), bound: MAX_VICTIMS }
}

/// The parts that have arrived of one peer's reply to a proposal to remove nodes. The reply carries
/// the peer's address ownership records.
#[derive(Debug, Default)]
pub(super) struct Ceded {
    answer: u64,
    parts: u32,
    taken: SortedSet<u32>,
    whole: bool,
}

impl Ceded {
    /// Records that one part of a peer's address ownership records has arrived, in the reply with
    /// id `answer`. Parts of different replies are not combined, because each reply may split the
    /// records differently, so a mix of parts could omit a record.
    pub(super) fn take(&mut self, answer: u64, part: u32, parts: u32) {
        if (self.answer, self.parts) != (answer, parts) {
            (self.answer, self.parts) = (answer, parts);
            self.taken.clear();
        }
        if part < parts {
            self.taken.insert(part);
        }
        self.whole |= u32::try_from(self.taken.len()).is_ok_and(|taken| taken == parts);
    }

    /// Returns whether all parts of any one of the peer's replies have arrived. The result then
    /// stays true, because later replies only add address ownership records.
    pub(super) fn is_whole(&self) -> bool {
        self.whole
    }
}

impl Proposals {
    /// Returns whether any node's proposal to remove `node` is pending. This node accepts no
    /// address ranges from `node` until that proposal is withdrawn.
    pub(crate) fn is_named(&self, node: NodeId) -> bool {
        self.is_own_victim(node) || self.proposers_targeting(node).next().is_some()
    }

    /// Returns whether to ignore proposals and replies from `node`, because a pending proposal
    /// would remove it from the cluster.
    ///
    /// There is one exception: `node` is not ignored if all peers that propose its removal are
    /// being removed themselves. Removing those peers needs an acceptance from `node`, and ends
    /// their proposals.
    pub(crate) fn is_outside(&self, node: NodeId) -> bool {
        self.is_own_victim(node) || !self.proposers_targeting(node).all(|by| self.is_named(by))
    }

    /// Returns whether this node has a pending proposal to remove `node` from the cluster.
    fn is_own_victim(&self, node: NodeId) -> bool {
        self.open_proposals().any(|(_, body)| names(body, node))
    }

    /// Returns the peers that have a pending proposal to remove `node` from the cluster.
    fn proposers_targeting(&self, node: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        let naming = move |held: &super::acceptor::Held| names(&held.record.body, node);
        self.held.iter().filter(move |(_, held)| naming(held)).map(|(proposal, _)| proposal.node)
    }

    pub(super) fn precheck_forget(
        &self,
        victims: &[NodeId],
        reach: Reach,
        view: &dyn View,
    ) -> Option<ProposalError> {
        let named = victims.len();
        if !(1..=MAX_VICTIMS).contains(&named) {
            return Some(ProposalError::Named { named, bound: MAX_VICTIMS });
        }
        if victims.contains(&self.node) {
            return Some(ProposalError::Answers { nodes: vec![self.node] });
        }
        let unknown = victims.iter().find(|node| view.standing(**node) == Standing::Unknown);
        if let Some(node) = unknown {
            return Some(ProposalError::NoSuchMember(*node));
        }
        let others = view.members().into_iter().filter(|node| *node != self.node);
        let members = others.count() + 1;
        let named = victims.iter().filter(|node| view.standing(**node) != Standing::Gone).count();
        (reach == Reach::Everyone && named * 2 >= members)
            .then_some(ProposalError::Half { named, members })
    }

    pub(super) fn objection_to_forget(
        &self,
        victims: &[NodeId],
        view: &dyn View,
    ) -> Option<Refusal> {
        let answers = |node: &NodeId| *node == self.node || view.standing(*node) == Standing::Live;
        let live: Vec<NodeId> = victims.iter().copied().filter(answers).collect();
        if !live.is_empty() {
            return Some(Refusal::Answers(live));
        }
        let gone = victims.iter().all(|node| view.standing(*node) == Standing::Gone);
        gone.then_some(Refusal::Gone)
    }

    /// After this node has accepted a proposal to remove nodes, sends its address ownership records
    /// to the proposing node. Does nothing for other proposals.
    pub(super) fn cede(&mut self, proposal: ProposalId, subject: &Subject) {
        if let Subject::Forget(_) = subject {
            let answer = self.rng.next_u64();
            self.outputs.push_back(Output::Cede { to: proposal.node, proposal, answer });
        }
    }

    /// Resolves the pending proposals of a node that was removed with `weft forget`.
    ///
    /// An unreachable node may have seen these proposals take effect, so this node applies them
    /// too, with three exceptions. A network in use is not deleted. A proposal to remove nodes is
    /// dropped, because no node would take over their address ranges. A key rotation is dropped,
    /// because no reachable node encrypts with the new key.
    pub(super) fn complete_of(&mut self, proposer: NodeId, view: &dyn View) {
        let open: Vec<ProposalId> =
            self.held.keys().filter(|proposal| proposal.node == proposer).copied().collect();
        for proposal in open {
            let Some(held) = self.release(proposal) else { continue };
            match held.record.body {
                ProposalBody::Define { mut definition, .. } => {
                    let Stamp { lamport, node } = definition.stamp;
                    definition.stamp = Stamp { lamport: lamport | LATE, node };
                    self.put_definition(&definition);
                }
                ProposalBody::Delete(network) => {
                    if view.attached(network).is_empty() {
                        self.put_deleted(network);
                    }
                }
                ProposalBody::Forget { .. } | ProposalBody::Rotate { .. } => {}
            }
        }
    }
}
