//! What operators, runtimes and engines ask of an agent, and what they do with its answers. They
//! know nothing else of it. What they wait for is lost with the agent, and an engine may forget
//! what it asked, or ask twice.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnetwork::IpNetwork;
use weft_api::control::AttachmentKey;
use weft_api::{Definition, EndpointId, Mac, NetworkId, Stamp};
use weft_ipam::Error as Short;
use weft_networkdb::Outcome;
use weft_node::ReservationRequest;
use weft_node::endpoints::{
    AddressPlan, AllocatedBy, Answer, Call, Container, End, EndpointCommand, EngineEndpoint,
    FamilyPolicy, Make, Place, PlacedBy, Refusal, Reply,
};

use super::Nodes;
use super::invariant::Invariant;
use super::ledger::Given;
use super::mutation::Mutation;

/// What an answer is for.
#[derive(Debug, Clone)]
pub(super) enum Asked {
    /// `weft network create`, under this id.
    Create(NetworkId, String),
    /// `weft network rm`: this node's part in it ends first.
    Delete(NetworkId),
    /// An endpoint that is whole then.
    Attach(Wish),
    /// An engine's address.
    ReservationRequest(Wish),
    /// An engine's endpoint, which it joins then.
    Make(Wish),
    /// The end of an endpoint.
    End,
    /// What an earlier life left.
    Resume,
}

/// An endpoint that somebody wants.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wish {
    pub(super) id: EndpointId,
    pub(super) network: NetworkId,
    /// The address it names.
    pub(super) named: Option<IpAddr>,
    /// When.
    pub(super) asked: Duration,
}

/// Who asks for an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// `weft attach`.
    Operator,
    /// A CNI runtime.
    Runtime,
    /// `docker run`: an address, an endpoint, a sandbox.
    Engine,
}

impl Wish {
    fn way(&self) -> Way {
        [Way::Operator, Way::Runtime, Way::Engine][usize::from(self.id.as_bytes()[1] % 3)]
    }

    fn mac(&self) -> Mac {
        let id = self.id.as_bytes();
        Mac::from_bytes([2, id[2], id[3], id[4], id[5], id[6]])
    }

    /// The virtual addresses whose connections it takes, one set after the other: two services
    /// have one each, and some stop to serve.
    fn serves(&self) -> Vec<Vec<IpAddr>> {
        let id = self.id.as_bytes();
        let first = vec![IpAddr::from([10, 255, 255, id[7] % 2])];
        if id[8].is_multiple_of(4) { vec![first, Vec::new()] } else { vec![first] }
    }

    fn place(&self, placed_by: PlacedBy) -> Box<Place> {
        Box::new(Place {
            key: format!("/netns/{}", self.id),
            ifname: "eth0".to_owned(),
            is_named: true,
            default_route: true,
            there: Vec::new(),
            id: self.id.to_string(),
            boot: None,
            placed_by,
        })
    }

    fn make(&self, definition: &Definition, addresses: &[IpAddr]) -> Make {
        let unasked =
            if addresses.is_empty() { FamilyPolicy::Given } else { FamilyPolicy::LeftOut };
        let wanted = AddressPlan::of(definition, addresses, &[], unasked);
        let short = self.id.short();
        let key = AttachmentKey { container_id: short.clone(), ifname: "eth0".to_owned() };
        let container =
            Container { key, configuration: String::new(), named: Vec::new(), names: Vec::new() };
        let engine = EngineEndpoint {
            engine_network: self.network.to_string(),
            engine_endpoint: self.id.to_string(),
            borrowed: Vec::new(),
            named: Vec::new(),
            published: None,
        };
        let way = self.way();
        Make {
            id: self.id,
            network: self.network,
            name: Some(short),
            addresses: wanted.expect("the address is one of the network's"),
            mac: (way == Way::Engine).then(|| self.mac()),
            options: std::collections::BTreeMap::new(),
            engine: (way == Way::Engine).then_some(engine),
            container: (way == Way::Runtime).then_some(container),
            place: (way != Way::Engine).then(|| self.place(PlacedBy::Driver)),
        }
    }
}

impl Nodes {
    fn call(&mut self, host: usize, asked: Asked) -> Call {
        let process = self.process_mut(host);
        process.next_call += 1;
        let call = Call(process.next_call);
        process.calls.insert(call, asked);
        call
    }

    /// Somebody wants an endpoint.
    pub(super) fn wish(&mut self, host: usize, wish: Wish) {
        let Some(definition) = self.node(host).db().definition(wish.network).cloned() else {
            return;
        };
        if wish.named.is_some() && self.planted.is(Mutation::RefusesNamed) {
            return self.is_refused(wish);
        }
        let now = self.local(host);
        if wish.named.is_some() {
            self.ledger.given.insert(wish.id, Given::ByName);
        }
        if wish.way() != Way::Engine {
            let make = wish.make(&definition, wish.named.as_slice());
            let call = self.call(host, Asked::Attach(wish));
            return self.process_mut(host).node.make_endpoint(make, call, now);
        }
        for _ in 0..self.times() {
            let call = self.call(host, Asked::ReservationRequest(wish));
            let book = ReservationRequest {
                network: wish.network,
                pool: definition.subnets[0].pool,
                address: wish.named,
                within: None,
                mac: Some(wish.mac()),
                by: AllocatedBy::ThisNode,
                endpoint: wish.id,
                now_s: self.elapsed().as_secs(),
            };
            self.process_mut(host).node.book_address(book, call, now);
        }
    }

    /// How often an engine asks for one thing.
    fn times(&mut self) -> u32 {
        let again = self.odd_engines && rand::RngExt::random_bool(&mut self.rng, 0.3);
        self.ledger.tally.calls_repeated += u64::from(again);
        if again { 2 } else { 1 }
    }

    /// Tells whether an engine forgets what it was about to do.
    fn forgets(&mut self) -> bool {
        let forgets = self.odd_engines && rand::RngExt::random_bool(&mut self.rng, 0.2);
        self.ledger.tally.forgotten_calls += u64::from(forgets);
        forgets
    }

    /// Ends an endpoint, in a sandbox or not.
    pub(super) fn end(&mut self, host: usize, id: EndpointId, end: End) {
        let (now, call) = (self.local(host), self.call(host, Asked::End));
        self.process_mut(host).node.order(id, EndpointCommand::End(end), Some(call), now);
    }

    /// `weft network create`, without a subnet or with one.
    pub(super) fn define(&mut self, host: usize, name: &str, pool: Option<IpNetwork>) {
        let mut id = [0; 16];
        rand::Rng::fill_bytes(&mut self.rng, &mut id);
        let id = NetworkId::from_bytes(id);
        let mut request = weft_api::control::NetworkCreate::named(name);
        request.subnets.extend(pool.map(weft_api::control::SubnetRequest::of));
        // Whoever else makes one of this name means the same.
        if name.bytes().map(u32::from).sum::<u32>() % 2 == 0 {
            Definition::ENCRYPTED_OVERLAY.clone_into(&mut request.driver);
        }
        let call = self.call(host, Asked::Create(id, name.to_owned()));
        let now = self.local(host);
        self.process_mut(host).node.define_network(id, request, Vec::new(), call, now);
    }

    /// `weft network rm`: this node's part ends, then the cluster is asked.
    pub(super) fn undefine(&mut self, host: usize, network: NetworkId) {
        let (now, call) = (self.local(host), self.call(host, Asked::Delete(network)));
        self.process_mut(host).node.abandon_network(network, call, now);
    }

    /// The agent takes up what an earlier life left.
    pub(super) fn resume(&mut self, host: usize) {
        let (now, call) = (self.local(host), self.call(host, Asked::Resume));
        let lost = self.lose_sandboxes(host);
        // One whose end a crash cut short is told of again, maybe before others hear of that end.
        let there =
            self.hosts[host].endpoints().into_iter().map(|endpoint| endpoint.id.to_string());
        self.ledger.taken_up.extend(there);
        for process in self.hosts.iter_mut().filter_map(|host| host.process.as_mut()) {
            process.buried.retain(|(_, key)| !self.ledger.taken_up.contains(key));
        }
        self.process_mut(host).node.resume(&lost, call, now);
    }

    /// Containers that ended while no agent ran.
    fn lose_sandboxes(&mut self, host: usize) -> BTreeSet<EndpointId> {
        let there = self.hosts[host].endpoints();
        let there = there.into_iter().filter(|endpoint| endpoint.sandbox.is_some());
        let ids: Vec<EndpointId> = there.map(|endpoint| endpoint.id).collect();
        let is_lost =
            |_: &EndpointId| self.vanishing && rand::RngExt::random_bool(&mut self.rng, 0.2);
        let lost: BTreeSet<EndpointId> = ids.into_iter().filter(is_lost).collect();
        self.ledger.tally.vanished += lost.len() as u64;
        lost
    }

    /// What engines and runtimes forgot ends: addresses nobody came for, endpoints in no sandbox.
    pub(super) fn tidy(&mut self, host: usize) {
        let (now, now_s) = (self.local(host), self.elapsed().as_secs());
        let node = &mut self.process_mut(host).node;
        let apart = node.endpoints().all().filter(|endpoint| endpoint.sandbox.is_none());
        let apart: Vec<EndpointId> = apart.map(|endpoint| endpoint.id).collect();
        if !self.planted.is(Mutation::ForgetsBookings) {
            self.process_mut(host).node.expire_bookings((0, 0), now_s, now);
        }
        for id in apart {
            self.end(host, id, End::Forgotten);
        }
    }

    pub(super) fn answered(&mut self, host: usize, call: Call, answer: Answer) {
        let Some(asked) = self.process_mut(host).calls.remove(&call) else {
            let what = format!("host {host} answers {call:?} twice, or nobody asked");
            self.break_off(Invariant::EndpointsSettle, what);
        };
        if let Err(refusal) = &answer {
            self.note_on(host, format!("{asked:?}: {refusal:?}"));
        }
        match (asked, answer) {
            (Asked::Create(id, _), Ok(Reply::Network(definition))) if definition.id == id => {
                self.ledger.tally.networks += 1;
                self.claim_is_known(host, &Outcome::Defined((*definition).clone()));
                self.note_on(host, format!("{} is {}", definition.name, id.short()));
                // What one does that is forgotten, and has not heard of it, counts for nobody.
                if !self.ledger.forgotten.contains(&self.node(host).id()) {
                    self.ledger.acknowledged.insert(id, *definition);
                }
            }
            (Asked::Create(id, name), Err(Refusal::Claim(_)))
                if self.planted.is(Mutation::AcknowledgesRefused) =>
            {
                self.ledger.acknowledged.insert(id, refused(id, name));
            }
            (Asked::Delete(network), Ok(_)) => {
                let now = self.local(host);
                let process = self.process_mut(host);
                let claim = process.node.with_db(now, |db| db.undefine(network, now));
                process.claims.insert(claim, super::host::Claimed::Delete);
            }
            (
                Asked::Attach(wish) | Asked::ReservationRequest(wish),
                Err(Refusal::Address {
                    error: Short::IpAlreadyAllocated | Short::Resting(_), ..
                }),
            ) => {
                let named = wish.named;
                let is_taken = |node: &weft_node::Node| {
                    named.is_some_and(|one| node.endpoints().has_address(wish.network, one))
                };
                // Its endpoint may not be on a disk yet, or be there no more.
                let mut running = self.hosts.iter().filter_map(|host| host.process.as_ref());
                if !running.any(|process| is_taken(&process.node)) {
                    self.is_refused(wish);
                }
            }
            (Asked::ReservationRequest(wish), Ok(Reply::Address(address))) => {
                self.make(host, wish, address)
            }
            (Asked::Make(wish), Ok(_)) => {
                if !self.forgets() {
                    let (now, place) = (self.local(host), wish.place(PlacedBy::Engine));
                    let call = self.call(host, Asked::Attach(Wish { named: None, ..wish }));
                    let node = &mut self.process_mut(host).node;
                    node.order(wish.id, EndpointCommand::Join(place), Some(call), now);
                    // The engine tells what it calls the container, and what it calls it now.
                    for name in ["run", "renamed"] {
                        let names = vec![format!("{name}-{}", wish.id.short())];
                        node.order(wish.id, EndpointCommand::Rename(names), None, now);
                    }
                    for serves in wish.serves() {
                        node.order(wish.id, EndpointCommand::Serve(serves), None, now);
                    }
                }
            }
            (Asked::End, _) => self.leave_when_empty(host),
            (Asked::Resume, _) => self.process_mut(host).is_resumed = true,
            (
                Asked::Create(..)
                | Asked::Delete(_)
                | Asked::Attach(_)
                | Asked::ReservationRequest(_)
                | Asked::Make(_),
                _,
            ) => {}
        }
    }

    /// An engine has an address, and makes its endpoint.
    fn make(&mut self, host: usize, wish: Wish, address: IpNetwork) {
        let definition = self.node(host).db().definition(wish.network).cloned();
        let Some(definition) = definition.filter(|_| !self.forgets()) else { return };
        let now = self.local(host);
        for _ in 0..self.times() {
            let make = wish.make(&definition, &[address.ip()]);
            let call = self.call(host, Asked::Make(wish));
            self.process_mut(host).node.make_endpoint(make, call, now);
        }
    }

    /// Somebody who named an address is told that it is in use.
    fn is_refused(&mut self, wish: Wish) {
        if let Some(address) = wish.named {
            self.hold(self.ledger.named_is_refused(wish.network, address, wish.asked));
        }
    }
}

/// A network that does not come to be, as its maker would know it.
fn refused(id: NetworkId, name: String) -> Definition {
    Definition {
        id,
        name,
        driver: "overlay".to_owned(),
        ipam: "weft".to_owned(),
        subnets: Vec::new(),
        options: std::collections::BTreeMap::new(),
        mtu: None,
        internal: false,
        stamp: Stamp::default(),
    }
}
