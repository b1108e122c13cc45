//! Simulates operators, runtimes and engines, which see only the responses to their requests.
//! Pending calls are lost when the agent stops. An engine may omit or repeat a call.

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
    AddressPlan, AllocatedBy, Answer, Call, Container, CreateEndpoint, End, EndpointCommand,
    EngineEndpoint, FamilyPolicy, Place, PlacedBy, Refusal, Reply,
};

use super::Nodes;
use super::invariant::Invariant;
use super::ledger::AllocationReason;
use super::mutation::Mutation;

/// A call that awaits its response.
#[derive(Debug, Clone)]
pub(super) enum PendingCall {
    /// `weft network create`, with the network's id and name.
    Create(NetworkId, String),
    /// `weft network rm`, which first detaches this node from the network.
    Delete(NetworkId),
    /// The call that connects an endpoint to its container. A Docker engine sends it (`Join`) after
    /// a separate call has created the endpoint. For other clients, it also creates the endpoint.
    Attach(EndpointRequest),
    /// An engine's address request.
    ReservationRequest(EndpointRequest),
    /// A Docker engine's call that creates an endpoint. A second call connects it to the container.
    Make(EndpointRequest),
    /// The deletion of an endpoint.
    End,
    /// The restore of state after a restart.
    Resume,
    /// A call of a simulator that embeds this one.
    Embedded,
}

/// A client's request for an endpoint.
#[derive(Debug, Clone, Copy)]
pub(super) struct EndpointRequest {
    pub(super) id: EndpointId,
    pub(super) network: NetworkId,
    /// The requested address, if any.
    pub(super) named: Option<IpAddr>,
    /// The time of the request.
    pub(super) asked: Duration,
}

/// The kind of client that requests an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    /// `weft attach`.
    Operator,
    /// A CNI runtime.
    Runtime,
    /// `docker run`: separate calls for the address, the endpoint and the sandbox.
    Engine,
}

impl EndpointRequest {
    fn client(&self) -> Client {
        [Client::Operator, Client::Runtime, Client::Engine][usize::from(self.id.as_bytes()[1] % 3)]
    }

    fn mac(&self) -> Mac {
        let id = self.id.as_bytes();
        Mac::from_bytes([2, id[2], id[3], id[4], id[5], id[6]])
    }

    /// Returns the service virtual IPs for which the endpoint is a backend, as one list per update.
    /// The first list has one of two virtual IPs. For one endpoint in four, an empty list follows.
    fn serves(&self) -> Vec<Vec<IpAddr>> {
        let id = self.id.as_bytes();
        let first = vec![IpAddr::from([10, 255, 255, id[7] % 2])];
        if id[8].is_multiple_of(4) { vec![first, Vec::new()] } else { vec![first] }
    }

    fn place(&self, placed_by: PlacedBy, boot_id: &str) -> Box<Place> {
        Box::new(Place {
            key: format!("/netns/{}", self.id),
            ifname: "eth0".to_owned(),
            is_named: true,
            default_route: true,
            there: Vec::new(),
            id: self.id.to_string(),
            boot: Some(boot_id.to_owned()),
            placed_by,
        })
    }

    fn make(&self, definition: &Definition, addresses: &[IpAddr], boot_id: &str) -> CreateEndpoint {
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
        let client = self.client();
        CreateEndpoint {
            id: self.id,
            network: self.network,
            name: Some(short),
            addresses: wanted.expect("the address is one of the network's"),
            mac: (client == Client::Engine).then(|| self.mac()),
            options: std::collections::BTreeMap::new(),
            engine: (client == Client::Engine).then_some(engine),
            container: (client == Client::Runtime).then_some(container),
            place: (client != Client::Engine).then(|| self.place(PlacedBy::Driver, boot_id)),
        }
    }
}

impl Nodes {
    pub(super) fn call(&mut self, host: usize, asked: PendingCall) -> Call {
        let process = self.process_mut(host);
        process.next_call += 1;
        let call = Call(process.next_call);
        process.calls.insert(call, asked);
        call
    }

    /// Starts a client's request for an endpoint.
    pub(super) fn request_endpoint(&mut self, host: usize, request: EndpointRequest) {
        let Some(definition) = self.node(host).db().definition(request.network).cloned() else {
            return;
        };
        if request.named.is_some() && self.planted.is(Mutation::RefusesNamed) {
            return self.is_refused(request);
        }
        let now = self.local(host);
        if request.named.is_some() {
            self.ledger.given.insert(request.id, AllocationReason::Requested);
        }
        if request.client() != Client::Engine {
            let make =
                request.make(&definition, request.named.as_slice(), &self.hosts[host].boot_id);
            let call = self.call(host, PendingCall::Attach(request));
            return self.process_mut(host).node.make_endpoint(make, call, now);
        }
        for _ in 0..self.times() {
            let call = self.call(host, PendingCall::ReservationRequest(request));
            let book = ReservationRequest {
                network: request.network,
                pool: definition.subnets[0].pool,
                address: request.named,
                within: None,
                mac: Some(request.mac()),
                by: AllocatedBy::ThisNode,
                endpoint: request.id,
                now_s: self.elapsed().as_secs(),
            };
            self.process_mut(host).node.book_address(book, call, now);
        }
    }

    /// Returns how many times an engine sends a call.
    fn times(&mut self) -> u32 {
        let again = self.odd_engines && rand::RngExt::random_bool(&mut self.rng, 0.3);
        self.ledger.tally.calls_repeated += u64::from(again);
        if again { 2 } else { 1 }
    }

    /// Returns whether an engine omits its next call.
    fn forgets(&mut self) -> bool {
        let forgets = self.odd_engines && rand::RngExt::random_bool(&mut self.rng, 0.2);
        self.ledger.tally.forgotten_calls += u64::from(forgets);
        forgets
    }

    /// Deletes an endpoint, whether or not it is in a sandbox.
    pub(super) fn end(&mut self, host: usize, id: EndpointId, end: End) {
        let (now, call) = (self.local(host), self.call(host, PendingCall::End));
        self.process_mut(host).node.order(id, EndpointCommand::End(end), Some(call), now);
    }

    /// `weft network create`, with an optional subnet.
    pub(super) fn define(&mut self, host: usize, name: &str, pool: Option<IpNetwork>) {
        let mut id = [0; 16];
        rand::Rng::fill_bytes(&mut self.rng, &mut id);
        let id = NetworkId::from_bytes(id);
        let mut request = weft_api::control::NetworkCreate::named(name);
        request.subnets.extend(pool.map(weft_api::control::SubnetRequest::of));
        // Derive from the network's name whether it is encrypted, so that hosts that create the
        // same name concurrently request the same driver.
        if name.bytes().map(u32::from).sum::<u32>() % 2 == 0 {
            Definition::ENCRYPTED_OVERLAY.clone_into(&mut request.driver);
        }
        let call = self.call(host, PendingCall::Create(id, name.to_owned()));
        let now = self.local(host);
        self.process_mut(host).node.define_network(id, request, Vec::new(), call, now);
    }

    /// Simulates `weft network rm`: detaches this node from the network, then asks the other
    /// members to accept the deletion.
    pub(super) fn undefine(&mut self, host: usize, network: NetworkId) {
        let (now, call) = (self.local(host), self.call(host, PendingCall::Delete(network)));
        self.process_mut(host).node.abandon_network(network, call, now);
    }

    /// Restores the agent's state after a restart.
    pub(super) fn resume(&mut self, host: usize, lost: &BTreeSet<EndpointId>) {
        let (now, call) = (self.local(host), self.call(host, PendingCall::Resume));
        // If the crash interrupted an endpoint's deletion, the restarted agent announces the
        // endpoint again, possibly before peers receive the deletion. Exempt the restored endpoints
        // from the check that deleted entries never reappear.
        let there =
            self.hosts[host].endpoints().into_iter().map(|endpoint| endpoint.id.to_string());
        self.ledger.restored.extend(there);
        for process in self.hosts.iter_mut().filter_map(|host| host.process.as_mut()) {
            process.deleted_keys.retain(|(_, key)| !self.ledger.restored.contains(key));
        }
        self.process_mut(host).node.resume(lost, call, now);
    }

    /// Picks the containers that exited while the agent was down.
    pub(super) fn lose_sandboxes(&mut self, host: usize) -> BTreeSet<EndpointId> {
        let there = self.hosts[host].endpoints();
        let there = there.into_iter().filter(|endpoint| endpoint.sandbox.is_some());
        let ids: Vec<EndpointId> = there.map(|endpoint| endpoint.id).collect();
        let is_lost =
            |_: &EndpointId| self.vanishing && rand::RngExt::random_bool(&mut self.rng, 0.2);
        let lost: BTreeSet<EndpointId> = ids.into_iter().filter(is_lost).collect();
        self.ledger.tally.vanished += lost.len() as u64;
        lost
    }

    /// Deletes address reservations that engines abandoned, and endpoints that have no sandbox.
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
            let what = format!("host {host} answers {call:?} twice, or without a request");
            self.fail(Invariant::EndpointsSettle, what);
        };
        if let Err(refusal) = &answer {
            self.note_on(host, format!("{asked:?}: {refusal:?}"));
        }
        match (asked, answer) {
            (PendingCall::Create(id, _), Ok(Reply::Network(definition))) if definition.id == id => {
                self.ledger.tally.networks += 1;
                self.proposal_is_known(host, &Outcome::Defined((*definition).clone()));
                self.note_on(host, format!("{} is {}", definition.name, id.short()));
                // Do not expect the network to last if its creator was removed with `weft forget`,
                // and has not learned of its removal yet.
                if !self.ledger.forgotten.contains(&self.node(host).id()) {
                    self.ledger.acknowledged.insert(id, *definition);
                }
            }
            (PendingCall::Create(id, name), Err(Refusal::Proposal(_)))
                if self.planted.is(Mutation::AcknowledgesRefused) =>
            {
                self.ledger.acknowledged.insert(id, refused(id, name));
            }
            (PendingCall::Delete(network), Ok(_)) => {
                let now = self.local(host);
                let process = self.process_mut(host);
                let proposal = process.node.with_db(now, |db| db.undefine(network, now));
                process.proposals.insert(proposal, super::host::Proposed::Delete);
            }
            (
                PendingCall::Attach(request) | PendingCall::ReservationRequest(request),
                Err(Refusal::Address {
                    error: Short::IpAlreadyAllocated | Short::Resting(_), ..
                }),
            ) => {
                let named = request.named;
                let is_taken = |node: &weft_node::Node| {
                    named.is_some_and(|one| node.endpoints().has_address(request.network, one))
                };
                // Check that the "in use" refusal matches the disks, unless a running agent has the
                // address in memory. An endpoint can use an address before its record is written or
                // after its record is deleted.
                let mut running = self.hosts.iter().filter_map(|host| host.process.as_ref());
                if !running.any(|process| is_taken(&process.node)) {
                    self.is_refused(request);
                }
            }
            (PendingCall::ReservationRequest(request), Ok(Reply::Address(address))) => {
                self.make(host, request, address)
            }
            (PendingCall::Make(request), Ok(_)) => {
                if !self.forgets() {
                    let (now, place) = (
                        self.local(host),
                        request.place(PlacedBy::Engine, &self.hosts[host].boot_id),
                    );
                    let call = self.call(
                        host,
                        PendingCall::Attach(EndpointRequest { named: None, ..request }),
                    );
                    let node = &mut self.process_mut(host).node;
                    node.order(request.id, EndpointCommand::Join(place), Some(call), now);
                    // The engine reports the container's name, and then a rename.
                    for name in ["run", "renamed"] {
                        let names = vec![format!("{name}-{}", request.id.short())];
                        node.order(request.id, EndpointCommand::Rename(names), None, now);
                    }
                    for serves in request.serves() {
                        node.order(request.id, EndpointCommand::Serve(serves), None, now);
                    }
                }
            }
            (PendingCall::End, _) => self.leave_when_empty(host),
            (PendingCall::Resume, _) => self.process_mut(host).is_resumed = true,
            (
                PendingCall::Create(..)
                | PendingCall::Delete(_)
                | PendingCall::Attach(_)
                | PendingCall::ReservationRequest(_)
                | PendingCall::Make(_)
                | PendingCall::Embedded,
                _,
            ) => {}
        }
    }

    /// Creates an engine's endpoint once it has an address.
    pub(super) fn make(&mut self, host: usize, request: EndpointRequest, address: IpNetwork) {
        let definition = self.node(host).db().definition(request.network).cloned();
        let Some(definition) = definition.filter(|_| !self.forgets()) else { return };
        let now = self.local(host);
        for _ in 0..self.times() {
            let make = request.make(&definition, &[address.ip()], &self.hosts[host].boot_id);
            let call = self.call(host, PendingCall::Make(request));
            self.process_mut(host).node.make_endpoint(make, call, now);
        }
    }

    /// Checks that a requested address that was refused as "in use" really was in use.
    fn is_refused(&mut self, request: EndpointRequest) {
        if let Some(address) = request.named {
            self.hold(self.ledger.named_is_refused(request.network, address, request.asked));
        }
    }
}

/// Builds a placeholder definition for a network whose creation was refused. The deliberate bug
/// `AcknowledgesRefused` reports that network as created.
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
