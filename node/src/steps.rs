//! The life of an endpoint, step by step.
//!
//! An [`Order`] says how far an endpoint is to go. [`Node::advance`] takes one step after the other
//! until it is there, and waits where ipam, a driver or another node has the word. A step that
//! fails turns the endpoint round, and it goes back by the undo of each step that it took. Its
//! record is written when it has arrived, in one commit with its addresses, its name and what other
//! nodes are told; after a crash on the way nothing of it is left (`orphans.rs`), or all as it was.

mod conflict;
mod down;
mod up;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Instant;

use weft_api::{Definition, EndpointId, Stamp};
use weft_overlay::PEER_TABLE;

use crate::HOSTNAMES_TABLE;
use crate::effect::Effect;
use crate::endpoints::{
    Answer, Call, Doing, Done, End, Endpoint, Endpoints, Entry, Leave, Life, Make, Order, Outcome,
    PlacedBy, Refusal, Reply, Stage, Step, Subject, Taken, Wait, Work, WorkId,
};
use crate::node::Node;

impl Node {
    /// Reads what there is of endpoints.
    pub const fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    /// Makes an endpoint. Of one that its engine has made before it is said how that is.
    pub fn make_endpoint(&mut self, make: Make, call: Call, now: Instant) {
        self.take_make(make, Some(call));
        self.settle(now);
    }

    /// Gives an order to an endpoint, which carries it out when those before it are.
    pub fn order(&mut self, id: EndpointId, order: Order, call: Option<Call>, now: Instant) {
        self.queue(id, order, call);
        self.settle(now);
    }

    /// Ends the endpoint that an engine knows by this id, also while it is being made, if it is one
    /// that `ends`. Of one that is not there: nothing.
    pub fn end_known_by(
        &mut self,
        engine_endpoint: &str,
        end: End,
        ends: impl Fn(&Endpoint) -> bool,
        call: Call,
        now: Instant,
    ) {
        let life = self.endpoints.known_by(engine_endpoint).and_then(|id| self.endpoints.life(id));
        match life.filter(|life| ends(&life.endpoint)).map(|life| life.endpoint.id) {
            Some(id) => self.order(id, Order::End(end), Some(call), now),
            None => self.answer(Some(call), Ok(Reply::Done)),
        }
    }

    /// Lets no endpoint begin until [`Node::open`]. Returns which there are; they are to end before
    /// the node leaves its cluster.
    pub fn close(&mut self) -> Vec<EndpointId> {
        self.endpoints.is_closed = true;
        self.endpoints.ids()
    }

    /// Lets endpoints begin again: the cluster was not left.
    pub const fn open(&mut self) {
        self.endpoints.is_closed = false;
    }

    /// Hears what came of a piece of work.
    pub fn worked(&mut self, work: WorkId, outcome: Outcome, now: Instant) {
        match self.endpoints.works.remove(&work) {
            Some(Subject::Endpoint(id)) => self.endpoint_worked(id, outcome, now),
            Some(Subject::Network(network)) => self.network_worked(network, outcome, now),
            None => {}
        }
        self.settle(now);
    }

    /// Hears that an endpoint's sandbox is gone, and its interface with it: it stays, and keeps its
    /// addresses.
    pub fn sandbox_vanished(&mut self, id: EndpointId, key: String, now: Instant) {
        self.queue(id, Order::Leave(Leave::Vanished(key)), None);
        self.settle(now);
    }

    /// Notes which MTU the interfaces of endpoints here have, of networks that take each host's.
    pub fn note_mtu(&mut self, of: impl Fn(&Definition) -> u32, now: Instant) {
        let follows = |definition: &&Definition| {
            definition.mtu.is_none() && Definition::is_built_in(&definition.driver)
        };
        let networks = self.db.definitions().filter(follows);
        let networks: BTreeMap<_, _> = networks.map(|one| (one.id, of(one))).collect();
        for id in self.endpoints.ids() {
            let Some(life) = self.endpoints.life_mut(id) else { continue };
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

    pub(crate) fn work(&mut self, subject: Subject, work: Work) {
        let id = self.endpoints.next_work(subject);
        self.outputs.push_back(Effect::Operation { id, operation: Box::new(work) });
    }

    /// Asks a driver for something that nobody waits for.
    pub(crate) fn tell_driver(&mut self, work: Work) {
        let id = self.endpoints.next_id();
        self.outputs.push_back(Effect::Operation { id, operation: Box::new(work) });
    }

    /// Lets an endpoint that waits go on.
    pub(crate) fn tell_endpoint(&mut self, id: EndpointId) {
        self.wait(id, Wait::Nothing);
        self.endpoints.stirred.push_back(id);
    }

    fn take_make(&mut self, mut make: Make, call: Option<Call>) {
        let engine = make.engine.as_ref();
        let known = engine.and_then(|of| self.endpoints.known_by(&of.engine_endpoint));
        match known.map_or_else(|| self.begin(&mut make), Ok) {
            Ok(id) => self.queue(id, Order::Make(Box::new(make)), call),
            Err(refusal) => self.answer(call, Err(refusal)),
        }
    }

    pub(crate) fn queue(&mut self, id: EndpointId, order: Order, call: Option<Call>) {
        if let Some(life) = self.endpoints.life_mut(id) {
            life.next.push_back((order, call));
            self.endpoints.stirred.push_back(id);
            return;
        }
        match order {
            Order::Make(make) => self.take_make(*make, call),
            Order::End(_)
            | Order::Leave(Leave::Any | Leave::Lost | Leave::Vanished(_))
            | Order::Unpublish
            | Order::Rename(_)
            | Order::Serve(_) => self.answer(call, Ok(Reply::Done)),
            Order::Join(_)
            | Order::Leave(Leave::Its(_))
            | Order::Resume { .. }
            | Order::Publish(_) => self.answer(call, Err(Refusal::NoEndpoint(id))),
        }
    }

    /// Gives an endpoint an id and a name, and nothing else yet.
    fn begin(&mut self, make: &mut Make) -> Result<EndpointId, Refusal> {
        if self.endpoints.is_closed {
            return Err(Refusal::Leaving);
        }
        let network = make.network;
        let definition = self.db.definition(network).ok_or(Refusal::NoNetwork(network))?;
        let network_name = definition.name.clone();
        if self.db.is_frozen(network) {
            return Err(Refusal::Frozen(network));
        }
        if make.engine.is_some() {
            self.take_up_bookings(make);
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
        self.endpoints.insert(Life::new(endpoint));
        Ok(make.id)
    }

    /// Finds a name on this node. A container's id is known here alone, so its endpoint's name is
    /// for people, and gives way.
    fn free_name(&self, make: &Make) -> Result<String, Refusal> {
        let is_free = |name: &String| !self.endpoints.has_name(make.network, name);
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

    /// Goes on with an endpoint until it waits for something or rests.
    pub(crate) fn advance(&mut self, id: EndpointId, now: Instant) {
        while let Some(life) = self.endpoints.life_mut(id) {
            let Some(doing) = &mut life.doing else {
                let Some((order, call)) = life.next.pop_front() else { return };
                self.take_order(id, order, call, now);
                continue;
            };
            if doing.waits(now) {
                return;
            }
            doing.wait = Wait::Nothing;
            let step = match life.stage.cmp(&doing.goal) {
                Ordering::Less => self.step_up(id, now),
                Ordering::Greater => {
                    self.step_down(id, now);
                    Ok(())
                }
                Ordering::Equal => {
                    self.arrive(id, now);
                    Ok(())
                }
            };
            if let Err(refusal) = step {
                self.turn_back(id, refusal);
            }
        }
    }

    /// Looks at an order whose turn it is: what cannot be is refused, what is so already is
    /// answered, and all else begins.
    fn take_order(&mut self, id: EndpointId, order: Order, call: Option<Call>, now: Instant) {
        let Some(life) = self.endpoints.life_mut(id) else { return };
        let begun = match order {
            Order::Make(make) if life.is_kept => is_alike(&life.endpoint, &make).map(|()| None),
            Order::Make(mut make) => {
                let place = make.place.take();
                let goal = if place.is_some() { Stage::Joined } else { Stage::Made };
                let mut doing = Doing::to(goal, Stage::Gone, call);
                doing.make = Some(make);
                doing.entry = place.map(Entry::New);
                Ok(Some(doing))
            }
            Order::Join(place) => {
                self.leave_untaken(id, now);
                let Some(life) = self.endpoints.life_mut(id) else { return };
                join(life, place, call)
            }
            Order::Leave(Leave::Vanished(key)) => {
                self.lose_sandbox(id, &key, now);
                Ok(None)
            }
            Order::Leave(leave) => {
                let leaves = leave_of(life, leave, call);
                let is_done = matches!(leaves, Ok(Some(_))) && self.leave_untaken(id, now);
                if is_done { Ok(None) } else { leaves }
            }
            Order::End(end) => match (end, &life.endpoint.sandbox) {
                (End::Apart, Some(sandbox)) => {
                    let name = life.endpoint.name.clone();
                    Err(Refusal::Joined(name, sandbox.key.clone()))
                }
                (End::Forgotten, Some(_)) => Ok(None),
                (End::Apart | End::Always | End::Forgotten, _) => {
                    self.leave_untaken(id, now);
                    Ok(Some(Doing::to(Stage::Gone, Stage::Gone, call)))
                }
            },
            Order::Resume { lost } => Ok(self.take_up(id, lost, call)),
            Order::Publish(ports) => {
                let endpoint = Box::new(life.endpoint.clone());
                Ok(Some(self.errand(id, Step::Publish, Work::Publish { endpoint, ports }, call)))
            }
            Order::Unpublish => {
                let published = life.endpoint.engine.as_mut().and_then(|of| of.published.take());
                let network = life.endpoint.network;
                published.map_or(Ok(None), |_| {
                    let work = Work::Unpublish { network, endpoint: id };
                    Ok(Some(self.errand(id, Step::Unpublish, work, call)))
                })
            }
            Order::Rename(names) => {
                self.rename(id, names, now);
                Ok(None)
            }
            Order::Serve(addresses) => {
                self.serve(id, addresses, now);
                Ok(None)
            }
        };
        let Some(life) = self.endpoints.life_mut(id) else { return };
        match begun {
            Ok(Some(doing)) => life.doing = Some(doing),
            Ok(None) => {
                let endpoint = Box::new(life.endpoint.clone());
                self.answer(call, Ok(Reply::Endpoint(endpoint)));
            }
            Err(refusal) => self.answer(call, Err(refusal)),
        }
    }

    /// What a driver does for an endpoint that stays where it is.
    pub(crate) fn errand(
        &mut self,
        id: EndpointId,
        step: Step,
        work: Work,
        call: Option<Call>,
    ) -> Doing {
        let stage = self.endpoints.life(id).map_or(Stage::Gone, |life| life.stage);
        self.work(Subject::Endpoint(id), work);
        let mut doing = Doing::to(stage, stage, call);
        doing.wait = Wait::Driver(step);
        doing
    }

    /// Turns an endpoint round: it goes back to where it came from.
    pub(crate) fn turn_back(&mut self, id: EndpointId, refusal: Refusal) {
        let Some(life) = self.endpoints.life_mut(id) else { return };
        let Some(doing) = &mut life.doing else { return };
        if doing.taken == Taken::Again && life.stage < doing.goal {
            match doing.entry.take() {
                // Its driver was not asked to join it yet: it is in there all the same.
                Some(Entry::Again(sandbox)) if life.stage < Stage::Made => {
                    life.endpoint.sandbox = Some(*sandbox);
                }
                // It was in a sandbox before the agent started, and is not any more.
                _ => life.endpoint.stale |= doing.goal == Stage::Joined,
            }
        }
        doing.goal = doing.retreat.min(life.stage);
        doing.wait = Wait::Nothing;
        doing.refusal.get_or_insert(refusal);
        self.endpoints.stirred.push_back(id);
    }

    /// An endpoint is where it was to go: what is new of it is kept, and whoever asked is told.
    fn arrive(&mut self, id: EndpointId, now: Instant) {
        let Some(life) = self.endpoints.life_mut(id) else { return };
        let Some(doing) = life.doing.take() else { return };
        if life.stage == Stage::Gone {
            return self.end(id, doing, now);
        }
        let is_new = !std::mem::replace(&mut life.is_kept, true);
        let endpoint = life.endpoint.clone();
        self.persist(endpoint.to_write());
        if is_new && endpoint.engine.is_some() {
            self.use_up_bookings(&endpoint);
        }
        if doing.taken == Taken::Again {
            return self.taken_up(endpoint, doing, now);
        }
        let answer = match doing.refusal {
            Some(refusal) => Err(refusal),
            None => Ok(Reply::Endpoint(Box::new(endpoint))),
        };
        self.answer(doing.call, answer);
    }

    /// Nothing of an endpoint is left but its record, which goes now.
    fn end(&mut self, id: EndpointId, doing: Doing, now: Instant) {
        let Some(life) = self.endpoints.remove(id) else { return };
        if life.is_kept {
            self.persist(Endpoint::removal(id));
        }
        let answer = doing.refusal.map_or(Ok(Reply::Done), Err);
        let network = life.endpoint.network;
        // What an earlier start told of it stands yet where its sandbox was gone at this one.
        let told = [PEER_TABLE, HOSTNAMES_TABLE].map(|table| (table.to_owned(), id.to_string()));
        self.unpublish(network, told.into(), now);
        if life.endpoint.container.is_some() && self.linger(network, now) {
            self.answer(doing.call, answer);
        } else {
            self.part_with(network, doing.call, answer, now);
        }
        for (order, call) in life.next {
            self.queue(id, order, call);
        }
    }

    fn endpoint_worked(&mut self, id: EndpointId, outcome: Outcome, now: Instant) {
        let Some(life) = self.endpoints.life_mut(id) else { return };
        let Some(doing) = &mut life.doing else { return };
        let Wait::Driver(step) = doing.wait else { return };
        doing.wait = Wait::Nothing;
        self.endpoints.stirred.push_back(id);
        let Some(life) = self.endpoints.life_mut(id) else { return };
        let endpoint = &mut life.endpoint;
        match (step, outcome) {
            (Step::Leave, _) => life.stage = Stage::Made,
            (Step::End, _) => {
                life.is_at_plugin = false;
                life.stage = life.stage.min(Stage::Addressed);
            }
            (Step::Allocate, Err(error)) => {
                life.is_at_plugin = false;
                self.turn_back(id, Refusal::Driver(error));
            }
            (_, Err(error)) => self.turn_back(id, Refusal::Driver(error)),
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
            (
                Step::Allocate | Step::Make | Step::Join | Step::Publish,
                Ok(
                    Done::Whole
                    | Done::Allocated(..)
                    | Done::Made(_)
                    | Done::Joined(..)
                    | Done::Published(_),
                ),
            ) => {
                let odd = weft_api::control::ControlError::internal("a driver answered otherwise");
                self.turn_back(id, Refusal::Driver(odd));
            }
        }
    }
}

/// An engine repeats itself: what it says must be so.
fn is_alike(endpoint: &Endpoint, make: &Make) -> Result<(), Refusal> {
    let same = make.addresses.named().all(|address| endpoint.has(address))
        && (make.mac.is_none() || make.mac == endpoint.mac);
    let id = make.engine.as_ref().map(|of| of.engine_endpoint.clone());
    if same { Ok(()) } else { Err(Refusal::Differs(id.unwrap_or_default())) }
}

fn join(
    life: &mut Life,
    place: Box<crate::endpoints::Place>,
    call: Option<Call>,
) -> Result<Option<Doing>, Refusal> {
    match &life.endpoint.sandbox {
        None => {
            let mut doing = Doing::to(Stage::Joined, Stage::Made, call);
            doing.entry = Some(Entry::New(place));
            Ok(Some(doing))
        }
        Some(sandbox) if place.placed_by != PlacedBy::Engine => {
            Err(Refusal::Joined(life.endpoint.name.clone(), sandbox.key.clone()))
        }
        Some(sandbox) if sandbox.key == place.key => Ok(None),
        // Another sandbox takes the place of the one joined.
        Some(_) => {
            life.next.push_front((Order::Join(place), call));
            Ok(Some(Doing::to(Stage::Made, Stage::Made, None)))
        }
    }
}

fn leave_of(life: &mut Life, leave: Leave, call: Option<Call>) -> Result<Option<Doing>, Refusal> {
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
    Ok(Some(Doing::to(Stage::Made, Stage::Made, call)))
}
