//! Makes up for the calls of a Swarm leader that were lost or refused, because the Swarm does not
//! repeat them by itself (ADR 49).

use std::time::{Duration, Instant};

use weft_agent_client::backoff::Backoff;
use weft_agent_client::docker_networks::SWARM_OPTION;
use weft_api::{Definition, NodeId};
use weft_collections::SortedSet;
use weft_node::State;
use weft_node::records::Declaration;
use weft_node::swarm::swarm_network_id;

use crate::engine::{Part, Snapshot};
use crate::plan::{Inputs, Plan, Step};

/// The interval between searches for networks whose removal this agent missed.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
/// The delay between a refusal and its retry, which combines the refusals of one deployment.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The intervals between retries while the cluster does not change.
const RETRY: Backoff = Backoff::new(RETRY_DELAY, Duration::from_secs(300));
/// After this time without a retry, a refusal counts as a new problem.
const RETRY_MEMORY: Duration = Duration::from_secs(600);
/// How often a retry is repeated if it causes neither an allocation nor a refusal. A busy leader
/// can ignore the trigger, whereas an invalid request stays unallocated for good.
const REPETITIONS_MAX: u8 = 5;

/// On a manager, finds the networks that the Swarm no longer has.
#[derive(Debug, Default)]
pub(crate) struct NetworkRemovals {
    /// The cluster's networks when the search began, so that none is newer than the Swarm's list.
    searched: Option<Vec<Definition>>,
    /// When the last search began, in which session, and the number of duplicates at that time.
    last: Option<(Instant, u64, usize)>,
}

impl NetworkRemovals {
    pub(crate) fn decide(
        &mut self,
        state: &State,
        engine: &Snapshot,
        plan: &mut Plan,
        now: Instant,
    ) {
        let all = || state.definitions();
        if !engine.is_manager() || !all().any(|one| one.options.contains_key(SWARM_OPTION)) {
            (self.searched, self.last) = (None, None);
            return;
        }
        let mut seen = SortedSet::new();
        let duplicates = all().filter_map(swarm_network_id).filter(|id| !seen.insert(*id)).count();
        if let Some((began, ..)) = self.last
            && let Some(result) = engine.swarm_listing.since(began)
            && let (Some(all), Ok(listing)) = (self.searched.take(), result)
        {
            for one in &all {
                if listing.owns(one) && listing.lacks(one) {
                    plan.steps.push(Step::Retire(Box::new(one.clone())));
                } else if listing.has_replaced(one, &all) {
                    plan.steps.push(Step::DeleteDuplicate(Box::new(one.clone())));
                }
            }
        }
        let is_due = self.last.is_none_or(|(at, session, known)| {
            session != engine.session
                || known < duplicates
                || plan.is_due(at + SEARCH_INTERVAL, now)
        });
        if is_due && self.searched.is_none() {
            self.searched = Some(all().cloned().collect());
            self.last = Some((now, engine.session, duplicates));
        }
        if let Some((began, ..)) = self.last.filter(|_| self.searched.is_some()) {
            plan.steps.push(Step::Refresh(Part::SwarmListing, began));
        }
    }
}

/// The state whose change can end a refusal.
#[derive(Debug, PartialEq, Eq)]
struct Conditions {
    is_ready: bool,
    /// Each member, whether it is live, and its place in a Swarm.
    members: Vec<(NodeId, bool, Declaration)>,
    networks: SortedSet<String>,
}

impl Conditions {
    fn of(state: &State) -> Self {
        let members = state.members().filter(|member| !member.state.is_gone());
        Self {
            is_ready: state.is_ready(),
            members: members
                .map(|it| (it.id, it.state.is_live(), state.declaration_of(it.id)))
                .collect(),
            networks: state.definitions().map(|network| network.name.clone()).collect(),
        }
    }
}

/// Makes the Swarm repeat its refused calls whenever their cause may have passed.
#[derive(Debug, Default)]
pub(crate) struct AllocationRetry {
    has_started: bool,
    /// The earliest time at which to look for unallocated objects, if a call may have failed.
    due: Option<Instant>,
    /// When the current look began.
    asked_at: Option<Instant>,
    /// The conditions at the last retry, the earliest next retry under them, and the later delays.
    last: Option<(Conditions, Instant, Backoff)>,
    /// The repetitions that remain since the last refusal.
    repetitions: u8,
}

impl AllocationRetry {
    pub(crate) fn decide(
        &mut self,
        state: &State,
        inputs: &Inputs<'_>,
        plan: &mut Plan,
        now: Instant,
    ) {
        // Calls may have failed while the agent was down.
        if !std::mem::replace(&mut self.has_started, true) || inputs.has_refusal {
            self.due.get_or_insert(now + RETRY_DELAY);
            self.repetitions = REPETITIONS_MAX;
        }
        if !inputs.serves_swarm || !inputs.engine.is_manager() {
            return;
        }
        if let Some(at) = self.asked_at {
            let Some(result) = inputs.engine.has_unallocated.since(at) else {
                return plan.steps.push(Step::Refresh(Part::HasUnallocated, at));
            };
            self.asked_at = None;
            match result.map(|has| **has) {
                Ok(true) => {
                    let mut backoff = self.last.take().map_or(RETRY, |(.., backoff)| backoff);
                    self.last = Some((Conditions::of(state), now + backoff.next_delay(), backoff));
                    plan.steps.push(Step::RetryAllocations);
                    if let Some(left) = self.repetitions.checked_sub(1) {
                        (self.due, self.repetitions) = (Some(now + RETRY_DELAY), left);
                    }
                }
                Ok(false) => self.last = None,
                Err(_) => self.due = Some(now + RETRY_DELAY),
            }
        }
        let Some(due) = self.due else { return };
        self.last
            .take_if(|(then, at, _)| *then != Conditions::of(state) || *at + RETRY_MEMORY < now);
        if plan.is_due(self.last.as_ref().map_or(due, |(_, at, _)| due.max(*at)), now) {
            (self.due, self.asked_at) = (None, Some(now));
            plan.steps.push(Step::Refresh(Part::HasUnallocated, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_sim::nodes::Nodes;

    use super::*;

    /// Counts the retries in an hour after one refusal, if the Swarm ignores the first `lost` ones.
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an origin")]
    fn retries(lost: usize) -> usize {
        let (nodes, start) = (Nodes::formed(1, 1), Instant::now());
        let (mut retry, mut engine, mut count) =
            (AllocationRetry::default(), Snapshot::default(), 0);
        let manager = serde_json::from_str(r#"{"ControlAvailable": true}"#).unwrap();
        engine.membership.0 = Some((start, Ok(Arc::new(manager))));
        for second in 0..3600 {
            let (mut plan, now) = (Plan::default(), start + Duration::from_secs(second));
            engine.has_unallocated.0 = Some((now, Ok(Arc::new(count <= lost))));
            let inputs = Inputs {
                engine: &engine,
                is_node_changed: false,
                selected_names: &|_| Default::default(),
                serves_swarm: true,
                has_refusal: second == 0,
            };
            retry.decide(nodes.node(0), &inputs, &mut plan, now);
            count += usize::from(plan.steps.contains(&Step::RetryAllocations));
        }
        count
    }

    #[test]
    fn a_retry_that_the_swarm_ignores_is_repeated_a_few_times() {
        assert_eq!([0, 2, usize::MAX].map(retries), [1, 3, 6]);
    }
}
