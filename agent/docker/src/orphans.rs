//! Finds the endpoints that the engine has forgotten.
//!
//! Normally an endpoint lacks a sandbox only for milliseconds, and a restarted engine deletes the
//! leftover endpoints that it knows. But the engine forgets an endpoint whose deletion call failed,
//! for example because the agent was down.

use std::time::{Duration, Instant};

use weft_agent_client::docker_names::is_swarm_network;
use weft_api::EndpointId;
use weft_collections::SortedMap;
use weft_node::State;
use weft_node::endpoints::Endpoint;

use crate::plan::{Plan, Step};

/// How long a restarted engine gets to delete the endpoints of its previous run.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an endpoint may take to join a sandbox; an engine needs a few milliseconds. After this
/// time, an endpoint without a sandbox is deleted if the engine requests its address again.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between attempts to delete an endpoint, and between checks for a late call.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The engine's endpoints without a sandbox, and the times of the engine's calls.
#[derive(Debug, Default)]
pub struct Orphans {
    /// Time of the engine's last observed start.
    started: Option<Instant>,
    last_call: Option<Instant>,
    unjoined: SortedMap<EndpointId, Unjoined>,
}

/// When and how an endpoint was found without a sandbox.
#[derive(Debug, Clone, Copy)]
struct Unjoined {
    since: Instant,
    found_at: FoundAt,
    retry_at: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FoundAt {
    Startup,
    Runtime,
    /// The engine has just made a call for the endpoint, so a further call is expected.
    EngineCall,
}

fn unjoined(state: &State) -> impl Iterator<Item = &Endpoint> {
    state.endpoints().all().filter(|one| one.engine.is_some() && one.sandbox.is_none())
}

impl Orphans {
    /// Records the endpoints that the agent restored without a sandbox.
    pub fn restore(&mut self, unjoined: &[Endpoint], now: Instant) {
        unjoined.iter().for_each(|one| self.insert(one.id, FoundAt::Startup, now));
    }

    /// Records that the engine has started.
    pub const fn handle_start(&mut self, now: Instant) {
        self.started = Some(now);
    }

    /// Records any call from the engine.
    pub const fn handle_call(&mut self, now: Instant) {
        self.last_call = Some(now);
    }

    /// Records that an endpoint is about to be created, to join or to leave a sandbox.
    pub fn handle_endpoint_call(&mut self, id: EndpointId, now: Instant) {
        self.insert(id, FoundAt::EngineCall, now);
    }

    /// Records that an endpoint has joined a sandbox.
    pub fn handle_join(&mut self, id: EndpointId) {
        self.unjoined.remove(&id);
    }

    /// Returns whether an endpoint without a sandbox must be deleted.
    pub fn is_orphaned(&self, endpoint: &Endpoint, now: Instant) -> bool {
        self.orphaned_at(endpoint).is_some_and(|due| due <= now)
    }

    /// Returns whether an endpoint without a sandbox is no longer expected to join one.
    pub fn is_past_joining(&self, endpoint: &Endpoint, now: Instant) -> bool {
        let Some(unjoined) = self.unjoined.get(&endpoint.id) else { return endpoint.stale };
        let is_late = now >= unjoined.since + JOIN_TIMEOUT;
        match unjoined.found_at {
            FoundAt::Startup => true,
            FoundAt::Runtime => endpoint.stale || is_late,
            FoundAt::EngineCall => is_late,
        }
    }

    pub(crate) fn decide(&mut self, state: &State, plan: &mut Plan, now: Instant) {
        // A call that makes an endpoint leave is recorded while the endpoint still has its sandbox.
        self.unjoined.retain(|id, known| {
            let is_leaving = now < known.since + JOIN_TIMEOUT;
            state.endpoints().get(*id).is_some_and(|it| it.sandbox.is_none() || is_leaving)
        });
        for endpoint in unjoined(state) {
            if !self.unjoined.contains_key(&endpoint.id) {
                self.insert(endpoint.id, FoundAt::Runtime, now);
            }
            let due = self.orphaned_at(endpoint).unwrap_or(now + RETRY_INTERVAL);
            if let Some(known) = self.unjoined.get_mut(&endpoint.id)
                && plan.is_due(due.max(known.retry_at), now)
            {
                known.retry_at = now + RETRY_INTERVAL;
                plan.wake_at(known.retry_at);
                plan.steps.push(Step::DeleteOrphan(Box::new(endpoint.clone())));
            }
        }
    }

    fn insert(&mut self, id: EndpointId, found_at: FoundAt, now: Instant) {
        self.unjoined.insert(id, Unjoined { since: now, found_at, retry_at: now });
    }

    /// Returns the time from which an endpoint without a sandbox counts as orphaned. Returns `None`
    /// if Docker has neither restarted nor made a late enough call, and so may not have had a
    /// chance to delete the endpoint itself.
    fn orphaned_at(&self, endpoint: &Endpoint) -> Option<Instant> {
        let Unjoined { since, found_at, .. } = *self.unjoined.get(&endpoint.id)?;
        // An engine does not store a Swarm's networks, so it never deletes their endpoints after a
        // restart.
        let engine = endpoint.engine.as_ref();
        if endpoint.stale && engine.is_some_and(|one| is_swarm_network(&one.engine_network)) {
            let is_called = found_at == FoundAt::EngineCall;
            return Some(if is_called { since + JOIN_TIMEOUT } else { since });
        }
        let deadline = since + ORPHAN_TIMEOUT;
        let started = self.started.filter(|started| *started >= since);
        let last_call = self.last_call.filter(|last_call| *last_call >= deadline);
        started.map(|started| started + ORPHAN_TIMEOUT).or(last_call.map(|_| deadline))
    }
}
