//! The endpoint lifecycle.
//!
//! An [`EndpointCommand`] sets an endpoint's target stage. [`Node::advance`] takes steps until the
//! endpoint reaches that stage, and waits for the address allocator, a driver or a peer where
//! necessary. If a step fails, the earlier steps are undone in reverse. The endpoint's record is
//! written at the target stage, in one commit with the addresses, name and table entries. A crash
//! before that commit leaves the endpoint's previous state, or no endpoint if it was new.
//! `orphans.rs` removes any leftovers.

mod conflict;
mod down;
mod up;

use std::cmp::Ordering;
use std::time::Instant;

use weft_api::{Definition, EndpointId, Stamp};
use weft_collections::SortedMap;

use crate::effect::Effect;
use crate::endpoints::{
    Answer, Call, CreateEndpoint, Done, End, Endpoint, EndpointCommand, JoinTarget, Leave,
    Lifecycle, Operation, OperationId, Outcome, PlacedBy, Refusal, Reply, SetupMode, Stage, Step,
    Transition, Wait,
};
use crate::node::Node;
use crate::node::in_flight::Subject;

impl Node {
    /// Creates an endpoint. If its container engine has already created it, returns the existing
    /// one.
    pub fn make_endpoint(&mut self, make: CreateEndpoint, call: Call, now: Instant) {
        self.handle_create(make, Some(call));
        self.settle(now);
    }

    /// Queues a command for an endpoint. It runs after the earlier commands have finished.
    pub fn order(
        &mut self,
        id: EndpointId,
        order: EndpointCommand,
        call: Option<Call>,
        now: Instant,
    ) {
        self.queue(id, order, call);
        self.settle(now);
    }

    /// Deletes the endpoint that has this container engine's endpoint id, even while it is being
    /// created. Does nothing if there is no such endpoint, or if `ends` returns false for it.
    pub fn end_known_by(
        &mut self,
        engine_endpoint: &str,
        end: End,
        ends: impl Fn(&Endpoint) -> bool,
        call: Call,
        now: Instant,
    ) {
        let life = self
            .state
            .endpoints
            .known_by(engine_endpoint)
            .and_then(|id| self.state.endpoints.life(id));
        match life.filter(|life| ends(&life.endpoint)).map(|life| life.endpoint.id) {
            Some(id) => self.order(id, EndpointCommand::End(end), Some(call), now),
            None => self.answer(Some(call), Ok(Reply::Done)),
        }
    }

    /// Blocks the creation of endpoints until [`Node::open`]. Returns the existing endpoints, which
    /// must be deleted before the node leaves its cluster.
    pub fn close(&mut self) -> Vec<EndpointId> {
        self.state.endpoints.is_closed = true;
        self.state.endpoints.ids()
    }

    /// Allows the creation of endpoints again, after an aborted leave.
    pub const fn open(&mut self) {
        self.state.endpoints.is_closed = false;
    }

    /// Handles the outcome of a driver operation.
    pub fn worked(&mut self, work: OperationId, outcome: Outcome, now: Instant) {
        match self.in_flight.operations.remove(&work) {
            Some(Subject::Endpoint(id)) => self.endpoint_operation_done(id, outcome, now),
            Some(Subject::Network(network)) => self.network_operation_done(network, outcome, now),
            None => {}
        }
        self.settle(now);
    }

    /// Handles the disappearance of an endpoint's sandbox and interface. The endpoint remains, and
    /// keeps its addresses.
    pub fn sandbox_vanished(&mut self, id: EndpointId, key: String, now: Instant) {
        self.queue(id, EndpointCommand::Leave(Leave::Vanished(key)), None);
        self.settle(now);
    }

    /// Records the gateways of the default routes that an endpoint provides, if it is still in the
    /// sandbox of `new`.
    pub(crate) fn set_gateways(
        &mut self,
        id: EndpointId,
        new: &crate::endpoints::Sandbox,
        now: Instant,
    ) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let Some(old) = life.endpoint.sandbox.as_mut().filter(|it| it.id == new.id) else { return };
        (old.gateway, old.gateway_ipv6) = (new.gateway, new.gateway_ipv6);
        let write = life.endpoint.to_write();
        self.persist(write);
        self.settle(now);
    }

    /// Updates the recorded MTU of local endpoints whose network has no configured MTU, and so
    /// follows the host's MTU. `of` returns the current MTU for such a network.
    pub(crate) fn note_mtu(&mut self, of: impl Fn(&Definition) -> u32, now: Instant) {
        let follows = |definition: &&Definition| {
            definition.mtu.is_none() && Definition::is_built_in(&definition.driver)
        };
        let networks = self.db.definitions().filter(follows);
        let networks: SortedMap<_, _> = networks.map(|one| (one.id, of(one))).collect();
        for id in self.state.endpoints.ids() {
            let Some(life) = self.state.endpoints.life_mut(id) else { continue };
            let mtu = networks.get(&life.endpoint.network).copied();
            let Some(sandbox) = life.endpoint.sandbox.as_mut().filter(|_| mtu.is_some()) else {
                continue;
            };
            if sandbox.mtu != mtu {
                sandbox.mtu = mtu;
                let write = life.endpoint.to_write();
                self.persist(write);
            }
        }
        self.settle(now);
    }

    pub(crate) fn persist(&mut self, write: weft_api::Write) {
        self.outputs.push_back(Effect::Persist(write));
    }

    pub(crate) fn answer(&mut self, call: Option<Call>, answer: Answer) {
        if let Some(call) = call {
            self.outputs.push_back(Effect::Answered { call, answer: Box::new(answer) });
        }
    }

    pub(crate) fn start_operation(&mut self, subject: Subject, work: Operation) {
        let id = self.in_flight.next_id();
        self.in_flight.operations.insert(id, subject);
        self.outputs.push_back(Effect::Operation { id, operation: Box::new(work) });
    }

    /// Starts a driver operation whose outcome is ignored.
    pub(crate) fn notify_driver(&mut self, work: Operation) {
        let id = self.in_flight.next_id();
        self.outputs.push_back(Effect::Operation { id, operation: Box::new(work) });
    }

    /// Wakes a waiting endpoint.
    pub(crate) fn wake_endpoint(&mut self, id: EndpointId) {
        self.wait(id, Wait::Nothing);
        self.in_flight.runnable.push_back(id);
    }

    fn handle_create(&mut self, mut make: CreateEndpoint, call: Option<Call>) {
        let engine = make.engine.as_ref();
        let known = engine.and_then(|of| self.state.endpoints.known_by(&of.engine_endpoint));
        match known.map_or_else(|| self.begin(&mut make), Ok) {
            Ok(id) => self.queue(id, EndpointCommand::Make(Box::new(make)), call),
            Err(refusal) => self.answer(call, Err(refusal)),
        }
    }

    pub(crate) fn queue(&mut self, id: EndpointId, order: EndpointCommand, call: Option<Call>) {
        if let Some(life) = self.state.endpoints.life_mut(id) {
            life.next.push_back((order, call));
            self.in_flight.runnable.push_back(id);
            return;
        }
        match order {
            EndpointCommand::Make(make) => self.handle_create(*make, call),
            EndpointCommand::End(_)
            | EndpointCommand::Leave(Leave::Any | Leave::Lost | Leave::Vanished(_))
            | EndpointCommand::Unpublish
            | EndpointCommand::Rename(_)
            | EndpointCommand::Serve(_) => self.answer(call, Ok(Reply::Done)),
            EndpointCommand::Join(_)
            | EndpointCommand::Leave(Leave::Its(_))
            | EndpointCommand::Resume { .. }
            | EndpointCommand::Publish(_) => self.answer(call, Err(Refusal::NoEndpoint(id))),
        }
    }

    /// Starts tracking a new endpoint, which at first has only an id and a name. Later steps add
    /// its addresses and its interface.
    fn begin(&mut self, make: &mut CreateEndpoint) -> Result<EndpointId, Refusal> {
        if self.state.endpoints.is_closed {
            return Err(Refusal::Leaving);
        }
        let network = make.network;
        let definition = self.db.definition(network).ok_or(Refusal::NoNetwork(network))?;
        let network_name = definition.name.clone();
        if !crate::conflicts::accepts_endpoints(&self.state, network) {
            return Err(Refusal::Frozen(network));
        }
        if make.engine.is_some() {
            self.adopt_reservations(make);
        }
        let endpoint = Endpoint {
            id: make.id,
            network,
            network_name,
            name: self.free_name(make)?,
            address: None,
            address_ipv6: None,
            mac: make.mac,
            stamp: Stamp::default(),
            options: make.options.clone(),
            sandbox: None,
            stale: false,
            engine: make.engine.clone(),
            container: make.container.clone(),
            hostnames: Vec::new(),
        };
        self.state.endpoints.insert(Lifecycle::new(endpoint));
        Ok(make.id)
    }

    /// Finds an endpoint name that is unused on this node.
    ///
    /// A CNI container's endpoint name is local and only for display, so if that name is taken, a
    /// name is derived from the endpoint's id. For other endpoints, a taken name is an error.
    fn free_name(&self, make: &CreateEndpoint) -> Result<String, Refusal> {
        let is_free = |name: &String| !self.state.endpoints.has_name(make.network, name);
        let own = || format!("ep-{}", make.id.short());
        if let Some(container) = &make.container {
            return Ok(Some(container.name()).filter(is_free).unwrap_or_else(own));
        }
        let name = make.name.clone().unwrap_or_else(own);
        if is_free(&name) {
            return Ok(name);
        }
        Err(Refusal::NameTaken(make.network, name, None))
    }

    /// Advances an endpoint until it has to wait or has no more commands.
    pub(crate) fn advance(&mut self, id: EndpointId, now: Instant) {
        while let Some(life) = self.state.endpoints.life_mut(id) {
            let Some(transition) = &mut life.transition else {
                let Some((order, call)) = life.next.pop_front() else { return };
                self.start_command(id, order, call, now);
                continue;
            };
            if transition.waits(now) {
                return;
            }
            transition.wait = Wait::Nothing;
            match life.stage.cmp(&transition.goal) {
                Ordering::Less => {
                    if let Err(refusal) = self.step_up(id, now) {
                        self.roll_back(id, refusal);
                    }
                }
                Ordering::Greater => self.step_down(id, now),
                Ordering::Equal => self.finish_transition(id, now),
            }
        }
    }

    /// Starts the next command. It fails immediately if it is invalid, and succeeds immediately if
    /// there is nothing to do.
    fn start_command(
        &mut self,
        id: EndpointId,
        order: EndpointCommand,
        call: Option<Call>,
        now: Instant,
    ) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let begun = match order {
            EndpointCommand::Make(make) if life.is_persisted => {
                check_matches(&life.endpoint, &make).map(|()| None)
            }
            EndpointCommand::Make(mut make) => {
                let place = make.place.take();
                let goal = if place.is_some() { Stage::Joined } else { Stage::Made };
                let mut transition = Transition::to(goal, Stage::Gone, call);
                transition.make = Some(make);
                transition.entry = place.map(JoinTarget::New);
                Ok(Some(transition))
            }
            EndpointCommand::Join(place) => {
                self.leave_unrestored(id, now);
                let Some(life) = self.state.endpoints.life_mut(id) else { return };
                join(life, place, call)
            }
            EndpointCommand::Leave(Leave::Vanished(key)) => {
                self.lose_sandbox(id, &key, now);
                Ok(None)
            }
            EndpointCommand::Leave(leave) => {
                let leaves = leave_of(life, leave, call);
                let is_done = matches!(leaves, Ok(Some(_))) && self.leave_unrestored(id, now);
                if is_done { Ok(None) } else { leaves }
            }
            EndpointCommand::End(end) => match (end, &life.endpoint.sandbox) {
                (End::Apart, Some(sandbox)) => {
                    let name = life.endpoint.name.clone();
                    Err(Refusal::Joined(name, sandbox.key.clone()))
                }
                (End::Forgotten, Some(_)) => Ok(None),
                (End::Apart | End::Always | End::Forgotten, _) => {
                    self.leave_unrestored(id, now);
                    Ok(Some(Transition::to(Stage::Gone, Stage::Gone, call)))
                }
            },
            EndpointCommand::Resume { lost } => Ok(self.restore_endpoint(id, lost, call)),
            EndpointCommand::Publish(ports) => {
                let work = Operation::Publish { endpoint: Box::new(life.endpoint.clone()), ports };
                Ok(Some(self.run_in_place(id, Step::Publish, work, call)))
            }
            EndpointCommand::Unpublish => {
                let published = life.endpoint.engine.as_mut().and_then(|of| of.published.take());
                let work = Operation::Unpublish { network: life.endpoint.network, endpoint: id };
                Ok(published.map(|_| self.run_in_place(id, Step::Unpublish, work, call)))
            }
            EndpointCommand::Rename(names) => {
                self.rename(id, names, now);
                Ok(None)
            }
            EndpointCommand::Serve(addresses) => {
                self.serve(id, addresses, now);
                Ok(None)
            }
        };
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        match begun {
            Ok(Some(transition)) => life.transition = Some(transition),
            Ok(None) => {
                let endpoint = Box::new(life.endpoint.clone());
                self.answer(call, Ok(Reply::Endpoint(endpoint)));
            }
            Err(refusal) => self.answer(call, Err(refusal)),
        }
    }

    /// Starts a driver operation that does not change the endpoint's stage.
    pub(crate) fn run_in_place(
        &mut self,
        id: EndpointId,
        step: Step,
        work: Operation,
        call: Option<Call>,
    ) -> Transition {
        let stage = self.state.endpoints.life(id).map_or(Stage::Gone, |life| life.stage);
        self.start_operation(Subject::Endpoint(id), work);
        let mut transition = Transition::to(stage, stage, call);
        transition.wait = Wait::Driver(step);
        transition
    }

    /// Handles a failed step by lowering the endpoint's target stage to `rollback_to`. The state
    /// machine then undoes the completed steps to reach that stage.
    pub(crate) fn roll_back(&mut self, id: EndpointId, refusal: Refusal) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let Some(transition) = &mut life.transition else { return };
        if transition.taken == SetupMode::Again && life.stage < transition.goal {
            match transition.entry.take() {
                // The restore failed before the driver was asked to rejoin the sandbox. The
                // interface is still in that sandbox, so keep the sandbox in the record.
                Some(JoinTarget::Again(sandbox)) if life.stage < Stage::Made => {
                    life.endpoint.sandbox = Some(*sandbox);
                }
                // If the restore failed to rejoin the sandbox that the endpoint had before the
                // restart, mark the endpoint as stale.
                _ => life.endpoint.stale |= transition.goal == Stage::Joined,
            }
        }
        transition.goal = transition.rollback_to.min(life.stage);
        transition.wait = Wait::Nothing;
        transition.refusal.get_or_insert(refusal);
        self.in_flight.runnable.push_back(id);
    }

    /// Finishes a command once the endpoint has reached its target stage: stores the endpoint on
    /// disk and responds to the caller.
    fn finish_transition(&mut self, id: EndpointId, now: Instant) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let Some(transition) = life.transition.take() else { return };
        if life.stage == Stage::Gone {
            return self.end(id, transition, now);
        }
        let is_new = !std::mem::replace(&mut life.is_persisted, true);
        let endpoint = life.endpoint.clone();
        self.persist(endpoint.to_write());
        if is_new && endpoint.engine.is_some() {
            self.consume_reservations(&endpoint);
        }
        if transition.taken == SetupMode::Again {
            return self.endpoint_restored(endpoint, transition, now);
        }
        let answer = match transition.refusal {
            Some(refusal) => Err(refusal),
            None => Ok(Reply::Endpoint(Box::new(endpoint))),
        };
        self.answer(transition.call, answer);
    }

    /// Removes the record of an endpoint whose resources are all released.
    fn end(&mut self, id: EndpointId, transition: Transition, now: Instant) {
        let Some(life) = self.state.endpoints.remove(id) else { return };
        if life.is_persisted {
            self.persist(Endpoint::removal(id));
        }
        let answer = transition.refusal.map_or(Ok(Reply::Done), Err);
        let network = life.endpoint.network;
        // An endpoint normally deletes its replicated table entries when it leaves its sandbox. If
        // the sandbox was already gone when the agent started, that step never ran, so delete the
        // entries here too.
        self.withdraw(network, id, now);
        if life.endpoint.container.is_some() && self.linger(network, now) {
            self.answer(transition.call, answer);
        } else {
            self.detach_if_unused(network, transition.call, answer, now);
        }
        for (order, call) in life.next.clone() {
            self.queue(id, order, call);
        }
    }

    fn endpoint_operation_done(&mut self, id: EndpointId, outcome: Outcome, now: Instant) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let Some(transition) = &mut life.transition else { return };
        let Wait::Driver(step) = transition.wait else { return };
        transition.wait = Wait::Nothing;
        self.in_flight.runnable.push_back(id);
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let endpoint = &mut life.endpoint;
        match (step, outcome) {
            (Step::Leave, _) => life.stage = Stage::Made,
            (Step::End, _) => {
                life.is_at_plugin = false;
                life.stage = life.stage.min(Stage::Addressed);
            }
            (Step::Allocate, Err(error)) => {
                life.is_at_plugin = false;
                self.roll_back(id, Refusal::Driver(error));
            }
            (_, Err(error)) => self.roll_back(id, Refusal::Driver(error)),
            (Step::Allocate, Ok(Done::Allocated(addresses, mac))) => {
                endpoint.mac = mac;
                self.set_addresses(id, &addresses);
            }
            (Step::Make, Ok(Done::Made(mac))) => {
                endpoint.mac = mac;
                life.stage = Stage::Made;
            }
            (Step::Join, Ok(Done::Joined(sandbox, entries))) => {
                self.joined(id, *sandbox, entries, now);
            }
            (Step::Publish, Ok(Done::Published(ports))) => {
                if let Some(engine) = &mut endpoint.engine {
                    engine.published = Some(ports);
                }
            }
            (Step::Unpublish, Ok(_)) => {}
            (Step::Allocate | Step::Make | Step::Join | Step::Publish, Ok(_)) => {
                let odd = weft_api::control::AgentError::internal("unexpected driver response");
                self.roll_back(id, Refusal::Driver(odd));
            }
        }
    }
}

/// Checks that a container engine's repeated request matches the existing endpoint.
fn check_matches(endpoint: &Endpoint, make: &CreateEndpoint) -> Result<(), Refusal> {
    let same = make.addresses.named().all(|address| endpoint.has(address))
        && (make.mac.is_none() || make.mac == endpoint.mac);
    let id = make.engine.as_ref().map(|of| of.engine_endpoint.clone());
    if same { Ok(()) } else { Err(Refusal::Differs(id.unwrap_or_default())) }
}

fn join(
    life: &mut Lifecycle,
    place: Box<crate::endpoints::Place>,
    call: Option<Call>,
) -> Result<Option<Transition>, Refusal> {
    match &life.endpoint.sandbox {
        None => {
            let mut transition = Transition::to(Stage::Joined, Stage::Made, call);
            transition.entry = Some(JoinTarget::New(place));
            Ok(Some(transition))
        }
        Some(sandbox) if place.placed_by != PlacedBy::Engine => {
            Err(Refusal::Joined(life.endpoint.name.clone(), sandbox.key.clone()))
        }
        Some(sandbox) if sandbox.key == place.key => Ok(None),
        // The container engine specified a different sandbox. Leave the current sandbox first, then
        // run the join again.
        Some(_) => {
            life.next.push_front((EndpointCommand::Join(place), call));
            Ok(Some(Transition::to(Stage::Made, Stage::Made, None)))
        }
    }
}

fn leave_of(
    life: &mut Lifecycle,
    leave: Leave,
    call: Option<Call>,
) -> Result<Option<Transition>, Refusal> {
    let name = || life.endpoint.name.clone();
    match (leave, &life.endpoint.sandbox) {
        (Leave::Any | Leave::Lost | Leave::Vanished(_), None) => return Ok(None),
        (Leave::Its(_), None) => return Err(Refusal::NotJoined(name())),
        (Leave::Its(Some(asked)), Some(sandbox)) if asked.as_str() != sandbox.id => {
            return Err(Refusal::Elsewhere(name(), asked));
        }
        (Leave::Lost, Some(_)) => life.endpoint.stale = true,
        (Leave::Any | Leave::Its(_) | Leave::Vanished(_), Some(_)) => {}
    }
    Ok(Some(Transition::to(Stage::Made, Stage::Made, call)))
}
