//! What becomes of a proposal at its deadline.
//!
//! A mesh node that has not answered for a whole timeout counts as failed, even if it keeps
//! refuting that (ADR 101). Any other missing answer fails the proposal.

use std::time::{Duration, Instant};

use weft_api::NodeId;

use super::message::ProposalBody;
use super::outcome::{Outcome, ProposalError};
use super::proposer::Phase;
use super::view::{Standing, View};
use super::{Proposals, forget};

/// How long the direct nodes have to answer a retry after the first deadline.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);

impl Proposals {
    pub(super) fn expire(&mut self, ticket: u64, view: &dyn View, now: Instant) {
        let Some(own) = self.own.get(&ticket) else { return };
        let (error, postponed) = match &own.phase {
            Phase::Proposed(proposed) => {
                let missing = Vec::from_iter(proposed.unanswered(self.node, &own.body, view));
                let is_optional = !forget::needs_everyone(&own.body)
                    && !missing.is_empty()
                    && missing.iter().all(|node| view.is_mesh_node(*node));
                let silent_at = proposed.since + self.timeout;
                if is_optional && silent_at <= now {
                    let attempt = (proposed.number, own.body.clone());
                    return self.finish_without(ticket, attempt, &missing, view, now);
                }
                (ProposalError::Unanswered { members: missing }, is_optional.then_some(silent_at))
            }
            Phase::Backoff { until, node, what } => {
                // The conflicting proposal may be waiting for a mesh node.
                let may_end = view.standing(*node) == Standing::Live
                    && view.live().into_iter().any(|node| view.is_mesh_node(node));
                let error = ProposalError::Contended { node: *node, what: what.clone() };
                (error, may_end.then(|| now.max(*until) + RETRY_TIMEOUT))
            }
        };
        let asked = own.asked;
        if let Some(own) = self.own.get_mut(&ticket)
            && let Some(deadline) = postponed.filter(|at| *at <= own.limit)
        {
            own.deadline = deadline;
            return;
        }
        self.withdraw(ticket);
        self.own.remove(&ticket);
        self.decide(ticket, Outcome::Refused(error), asked);
    }

    /// Ends an attempt as if the `silent` nodes had failed.
    fn finish_without(
        &mut self,
        ticket: u64,
        (number, body): (u64, ProposalBody),
        silent: &[NodeId],
        view: &dyn View,
        now: Instant,
    ) {
        let in_use = || {
            let ProposalBody::Delete(network) = &body else { return None };
            self.objection_to_delete(*network, silent, view)
        };
        match in_use().or_else(|| self.record_against(&body, view)) {
            Some(refusal) => self.refused(ticket, refusal, view, now),
            None => self.complete(ticket, self.proposal(number), body),
        }
    }
}
