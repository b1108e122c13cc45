//! Restores the networks, endpoints and sandboxes of the agent's previous run. Existing kernel
//! objects are adopted unchanged.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::{EndpointId, NetworkId};

use crate::endpoints::{
    AttachedFor, Call, Endpoint, EndpointCommand, Hold, JoinTarget, Lifecycle, Operation, Refusal,
    Reply, SetupMode, Stage, Step, Transition, User,
};
use crate::node::Node;
use crate::node::in_flight::Due;

/// The delay before retrying an endpoint whose network or driver failed during the restore.
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The objects that remain to be restored, and those that failed.
#[derive(Debug)]
pub(crate) struct Resuming {
    call: Call,
    endpoints: BTreeSet<EndpointId>,
    /// The container engines' networks that remain to be restored, by the engine's network id.
    engines: BTreeSet<String>,
    failed: Vec<(NetworkId, Option<EndpointId>, Refusal)>,
}

impl Node {
    /// Restores the endpoints of a previous run. `lost` lists those whose sandbox is gone. Releases
    /// orphaned allocations, and responds with [`Reply::Resumed`] when all drivers have finished.
    pub fn resume(&mut self, lost: &BTreeSet<EndpointId>, call: Call, now: Instant) {
        self.release_orphans(now);
        let endpoints: BTreeSet<EndpointId> = self.state.endpoints.ids().into_iter().collect();
        let holds: Vec<Hold> = self.state.endpoints.holds().cloned().collect();
        let attached = |hold: &&Hold| hold.attached_for == AttachedFor::TheNetwork;
        let engines = holds.iter().filter(attached).map(|hold| hold.engine_network.clone());
        let (engines, failed) = (engines.collect(), Vec::new());
        let ids = endpoints.clone();
        self.in_flight.resuming = Some(Resuming { call, endpoints, engines, failed });
        for hold in holds {
            self.restore_hold(&hold, now);
        }
        for id in ids {
            self.queue(id, EndpointCommand::Resume { lost: lost.contains(&id) }, None);
        }
        if self.is_readmitted {
            crate::node::readmission::release_unconfirmed(self, now);
        } else {
            self.release_lost_addresses(now);
        }
        self.end_resuming();
        self.settle(now);
    }

    fn restore_hold(&mut self, hold: &Hold, now: Instant) {
        if self.db.definition(hold.network).is_none() {
            self.state.endpoints.remove_hold(&hold.engine_network);
            self.persist(Hold::removal(&hold.engine_network));
            return self.hold_restored(hold, None);
        }
        if hold.attached_for == AttachedFor::TheNetwork {
            self.ensure_known(hold.network, User::Engine(hold.engine_network.clone(), None), now);
        }
    }

    /// Records the result of restoring a container engine's network.
    pub(crate) fn hold_restored(&mut self, hold: &Hold, refusal: Option<Refusal>) {
        if let Some(resuming) = &mut self.in_flight.resuming {
            resuming.engines.remove(&hold.engine_network);
            resuming.failed.extend(refusal.map(|refusal| (hold.network, None, refusal)));
        }
        self.end_resuming();
    }

    /// Starts restoring an endpoint to its previous stage, provided that its sandbox still exists.
    pub(crate) fn restore_endpoint(
        &mut self,
        id: EndpointId,
        lost: bool,
        call: Option<Call>,
    ) -> Option<Transition> {
        let life = self.state.endpoints.life_mut(id)?;
        let is_known = self.db.definition(life.endpoint.network).is_some();
        let sandbox = life.endpoint.sandbox.take();
        life.endpoint.stale |= sandbox.is_some() && (lost || !is_known);
        let there = sandbox.filter(|_| !lost && is_known);
        let goal = match (&there, is_known) {
            (Some(_), _) => Stage::Joined,
            (None, true) => Stage::Made,
            // The network was deleted, so there is nothing to restore. The endpoint's record stays
            // until the endpoint is deleted too.
            (None, false) => life.stage,
        };
        if there.is_none() {
            let network = life.endpoint.network;
            self.note_lost(network, id);
        }
        let mut transition = Transition::to(goal, Stage::Made, call);
        transition.taken = SetupMode::Again;
        transition.entry = there.map(|sandbox| JoinTarget::Again(Box::new(sandbox)));
        Some(transition)
    }

    /// Completes an endpoint's restore, whether it succeeded or failed. If the endpoint has
    /// rejoined its sandbox, its ports are published first.
    pub(crate) fn endpoint_restored(
        &mut self,
        endpoint: Endpoint,
        transition: Transition,
        now: Instant,
    ) {
        let (id, network) = (endpoint.id, endpoint.network);
        let stage = self.state.endpoints.life(id).map_or(Stage::Gone, |life| life.stage);
        let has_entered = stage == Stage::Joined && transition.rollback_to < Stage::Joined;
        let ports = endpoint.engine.as_ref().and_then(|engine| engine.published.clone());
        if let Some(ports) = ports.filter(|_| has_entered) {
            let work = Operation::Publish { endpoint: Box::new(endpoint), ports };
            let mut publishing = self.run_in_place(id, Step::Publish, work, None);
            publishing.taken = SetupMode::Again;
            if let Some(life) = self.state.endpoints.life_mut(id) {
                life.transition = Some(publishing);
            }
            return;
        }
        if endpoint.sandbox.is_none() {
            self.note_lost(network, id);
        }
        if stage < Stage::Made && endpoint.sandbox.is_some() {
            self.in_flight.due.insert((now + RESTORE_RETRY_DELAY, Due::RetryRestore(id)));
        }
        if let Some(resuming) = &mut self.in_flight.resuming {
            resuming.endpoints.remove(&id);
            resuming.failed.extend(transition.refusal.map(|refusal| (network, Some(id), refusal)));
        }
        self.end_resuming();
    }

    /// Retries an endpoint's restore, unless the endpoint has since been restored, deleted or
    /// removed from its sandbox.
    pub(crate) fn retry_restore(&mut self, id: EndpointId) {
        let is_unrestored =
            |life: &&Lifecycle| life.stage < Stage::Made && life.endpoint.sandbox.is_some();
        if self.state.endpoints.life(id).filter(is_unrestored).is_some() {
            self.queue(id, EndpointCommand::Resume { lost: false }, None);
        }
    }

    /// If an endpoint could not be restored after an agent restart, removes the sandbox from the
    /// endpoint's record. The driver is not called, because it does not know the endpoint. Returns
    /// `false` if the endpoint was restored or has no sandbox.
    pub(crate) fn leave_unrestored(&mut self, id: EndpointId, now: Instant) -> bool {
        let life = self.state.endpoints.life_mut(id).filter(|life| life.stage < Stage::Made);
        let Some(life) = life else { return false };
        let Some(sandbox) = life.endpoint.sandbox.take() else { return false };
        let (network, write) = (life.endpoint.network, life.endpoint.to_write());
        self.unpublish(network, sandbox.entries, now);
        self.persist(write);
        true
    }

    fn end_resuming(&mut self) {
        let is_done = |one: &mut Resuming| one.endpoints.is_empty() && one.engines.is_empty();
        if let Some(resuming) = self.in_flight.resuming.take_if(is_done) {
            self.state.endpoints.is_from_before = false;
            self.answer(Some(resuming.call), Ok(Reply::Resumed(resuming.failed)));
        }
    }
}
