//! The endpoints of this node and what engines have of its networks: data and its rules.
//!
//! Each endpoint goes from [`Stage`] to [`Stage`], up as long as it is wanted and down when it ends
//! or a step fails. The steps are in `steps.rs`, those of networks in `usage.rs`.

mod addresses;
mod container;
mod engine;
mod lifecycle;
mod network;
mod operation;
mod record;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use weft_api::{EndpointId, Mac, NetworkId};
use weft_ipam::Ticket;

pub use addresses::{Ask, Unasked, Wanted};
pub use container::Container;
pub use engine::{
    AllocatedBy, AttachedFor, Booking, Choice, EngineEndpoint, Hold, Standing, WayOutBy,
};
pub use lifecycle::{Answer, Call, End, Leave, Make, Order, Place, Refusal, Reply, Stage};
pub use operation::{Done, Outcome, Taken, Work, WorkId};
pub use record::{Endpoint, PlacedBy, Sandbox};

pub(crate) use lifecycle::{Doing, Entry, Life, Step, Wait};
pub(crate) use network::{Known, Usage, User};

use crate::definitions::Wish;
use crate::reservations::Pending;
use crate::restart::Resuming;

/// Tickets of this machine begin here; those of others are below.
const TICKETS: u64 = 1 << 63;

/// What a piece of work is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Endpoint(EndpointId),
    Network(NetworkId),
}

/// For whom ipam is asked for an address or a block.
#[derive(Debug)]
pub(crate) enum Asker {
    Endpoint(EndpointId),
    Engine(Box<Pending>),
    Block(Box<Wish>),
}

/// What has its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Due {
    /// An endpoint looks again.
    Endpoint(EndpointId),
    /// A network was kept long enough.
    Network(NetworkId),
    /// An endpoint that could not be taken up is tried again.
    Untaken(EndpointId),
}

/// The endpoints of this node, what engines have booked and hold, and what is under way.
#[derive(Debug, Default)]
pub struct Endpoints {
    lives: BTreeMap<EndpointId, Life>,
    /// Every life's network and name.
    names: BTreeSet<(NetworkId, String, EndpointId)>,
    /// Networks an engine has, by the engine's id.
    holds: BTreeMap<String, Hold>,
    bookings: BTreeMap<(NetworkId, IpAddr), Booking>,
    pub(crate) usages: BTreeMap<NetworkId, Usage>,
    /// Endpoints to go on with.
    pub(crate) stirred: VecDeque<EndpointId>,
    pub(crate) due: BTreeSet<(Instant, Due)>,
    pub(crate) works: BTreeMap<WorkId, Subject>,
    pub(crate) asked: BTreeMap<Ticket, Asker>,
    serial: u64,
    /// This node leaves its cluster: no endpoint begins.
    pub(crate) is_closed: bool,
    /// There is something of an earlier start that was not taken up yet.
    pub(crate) is_from_before: bool,
    /// What of that is under way.
    pub(crate) resuming: Option<Resuming>,
}

impl Endpoints {
    /// Takes up what an earlier start kept. Drivers are yet to hear of it.
    ///
    /// # Errors
    /// A record does not decode; its error says which.
    pub fn restore<'r>(
        records: impl IntoIterator<Item = (&'r [u8], &'r [u8])>,
    ) -> Result<Self, serde_json::Error> {
        let mut endpoints = Self::default();
        for (key, value) in records {
            if Endpoint::is_key(key) {
                let mut life = Life::new(serde_json::from_slice(value)?);
                life.stage = Stage::Addressed;
                life.is_kept = true;
                // Until it is known to have nothing there.
                life.is_at_plugin = true;
                endpoints.insert(life);
            } else if key.starts_with(engine::HOLD) {
                endpoints.put_hold(serde_json::from_slice(value)?);
            } else if Booking::is_key(key) {
                endpoints.put_booking(serde_json::from_slice(value)?);
            }
        }
        endpoints.is_from_before = !endpoints.lives.is_empty() || !endpoints.holds.is_empty();
        Ok(endpoints)
    }

    /// Tells whether something of an earlier start is yet to be taken up.
    pub const fn is_from_before(&self) -> bool {
        self.is_from_before
    }

    /// Tells whether no endpoint is there or being made.
    pub fn is_empty(&self) -> bool {
        self.lives.is_empty()
    }

    /// Returns an endpoint.
    pub fn get(&self, id: EndpointId) -> Option<&Endpoint> {
        self.lives.get(&id).filter(|life| life.is_kept).map(|life| &life.endpoint)
    }

    /// Returns all endpoints.
    pub fn all(&self) -> impl Iterator<Item = &Endpoint> {
        self.lives.values().filter(|life| life.is_kept).map(|life| &life.endpoint)
    }

    /// Returns the endpoints of a network.
    pub fn of(&self, network: NetworkId) -> impl Iterator<Item = &Endpoint> {
        self.of_network(network).filter_map(|id| self.get(id))
    }

    /// Returns the endpoints made for CNI containers, each with what it has besides.
    pub fn of_containers(&self) -> impl Iterator<Item = (&Endpoint, &Container)> {
        self.all().filter_map(|endpoint| Some((endpoint, endpoint.container.as_ref()?)))
    }

    /// Returns the endpoint an engine knows by this id.
    pub fn of_engine(&self, engine_endpoint: &str) -> Option<&Endpoint> {
        self.all().find(|endpoint| is_engines(endpoint, engine_endpoint))
    }

    /// Returns the endpoints joined to a sandbox.
    pub fn in_sandbox(&self, key: &str) -> impl Iterator<Item = (&Endpoint, &Sandbox)> {
        self.all()
            .filter_map(|endpoint| Some((endpoint, endpoint.sandbox.as_ref()?)))
            .filter(move |(_, sandbox)| sandbox.key == key)
    }

    /// Tells whether something of an endpoint is wanted: it is there or being made, and does not
    /// end.
    pub fn is_wanted(&self, id: EndpointId) -> bool {
        let ends = |doing: &Doing| doing.goal == Stage::Gone;
        self.lives.get(&id).is_some_and(|life| !life.doing.as_ref().is_some_and(ends))
    }

    /// Tells whether an endpoint of the network is there or being made, or an engine has it.
    pub fn in_use(&self, network: NetworkId) -> bool {
        self.of_network(network).next().is_some() || self.is_held(network)
    }

    /// Tells whether an engine keeps this node attached to the network.
    pub fn is_held(&self, network: NetworkId) -> bool {
        let keeps = |hold: &Hold| match hold.attached_for {
            AttachedFor::TheNetwork => hold.network == network,
            AttachedFor::Endpoints => false,
        };
        self.holds.values().any(keeps)
    }

    /// Tells whether an endpoint, also one that is being made, or an engine has an address.
    pub fn has_address(&self, network: NetworkId, address: IpAddr) -> bool {
        let has = |life: &Life| {
            let make = life.doing.as_ref().and_then(|doing| doing.make.as_ref());
            let had = make.into_iter().flat_map(|make| make.addresses.had());
            life.endpoint.has(address) || had.into_iter().any(|one| one.ip() == address)
        };
        self.booking(network, address).is_some()
            || self.of_network(network).any(|id| self.lives.get(&id).is_some_and(has))
    }

    /// Tells whether this node leaves its cluster, and no endpoint begins.
    pub const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Tells whether nothing is under way: all endpoints and networks are where they were to go.
    pub fn is_at_rest(&self) -> bool {
        let rests = |life: &Life| life.doing.is_none() && life.next.is_empty();
        self.lives.values().all(rests)
            && self.usages.values().all(|usage| usage.known == Known::Yes)
            && self.asked.is_empty()
    }

    /// Returns a network as the engine has it.
    pub fn hold(&self, engine_network: &str) -> Option<&Hold> {
        self.holds.get(engine_network)
    }

    /// Returns all networks engines have.
    pub fn holds(&self) -> impl Iterator<Item = &Hold> {
        self.holds.values()
    }

    /// Returns the booking of an address.
    pub fn booking(&self, network: NetworkId, address: IpAddr) -> Option<&Booking> {
        self.bookings.get(&(network, address))
    }

    /// Returns all bookings.
    pub fn bookings(&self) -> impl Iterator<Item = &Booking> {
        self.bookings.values()
    }

    // ---- for the machine

    pub(crate) fn life(&self, id: EndpointId) -> Option<&Life> {
        self.lives.get(&id)
    }

    pub(crate) fn life_mut(&mut self, id: EndpointId) -> Option<&mut Life> {
        self.lives.get_mut(&id)
    }

    pub(crate) fn ids(&self) -> Vec<EndpointId> {
        self.lives.keys().copied().collect()
    }

    pub(crate) fn insert(&mut self, life: Life) {
        let Endpoint { network, name, id, .. } = &life.endpoint;
        self.names.insert((*network, name.clone(), *id));
        self.lives.insert(*id, life);
    }

    pub(crate) fn remove(&mut self, id: EndpointId) -> Option<Life> {
        let life = self.lives.remove(&id)?;
        self.names.remove(&(life.endpoint.network, life.endpoint.name.clone(), id));
        Some(life)
    }

    /// The endpoints of a network, those that are being made included.
    pub(crate) fn of_network(&self, network: NetworkId) -> impl Iterator<Item = EndpointId> {
        let from = (network, String::new(), EndpointId::default());
        let all = self.names.range(from..).take_while(move |(of, ..)| *of == network);
        all.map(|(.., id)| *id)
    }

    /// Tells whether an endpoint here has a name, or will.
    pub(crate) fn has_name(&self, network: NetworkId, name: &str) -> bool {
        let from = (network, name.to_owned(), EndpointId::default());
        self.names.range(from..).next().is_some_and(|(of, its, _)| *of == network && its == name)
    }

    /// The endpoint that an engine knows by this id, also while it is being made.
    pub(crate) fn known_by(&self, engine_endpoint: &str) -> Option<EndpointId> {
        let mut all = self.lives.values().map(|life| &life.endpoint);
        all.find(|endpoint| is_engines(endpoint, engine_endpoint)).map(|endpoint| endpoint.id)
    }

    pub(crate) fn put_hold(&mut self, hold: Hold) {
        self.holds.insert(hold.engine_network.clone(), hold);
    }

    pub(crate) fn remove_hold(&mut self, engine_network: &str) -> Option<Hold> {
        self.holds.remove(engine_network)
    }

    pub(crate) fn put_booking(&mut self, booking: Booking) {
        self.bookings.insert((booking.network, booking.address.ip()), booking);
    }

    pub(crate) fn remove_booking(
        &mut self,
        network: NetworkId,
        address: IpAddr,
    ) -> Option<Booking> {
        self.bookings.remove(&(network, address))
    }

    /// Names something that is asked of others.
    pub(crate) fn next_ticket(&mut self, asker: Asker) -> Ticket {
        self.serial += 1;
        let ticket = Ticket(TICKETS | self.serial);
        self.asked.insert(ticket, asker);
        ticket
    }

    pub(crate) const fn next_id(&mut self) -> WorkId {
        self.serial += 1;
        WorkId(self.serial)
    }

    pub(crate) fn next_work(&mut self, subject: Subject) -> WorkId {
        let work = self.next_id();
        self.works.insert(work, subject);
        work
    }

    /// Returns the sandbox's id where others are in it, and whether its default routes are still to
    /// be had. Of endpoints that the driver places only those count whose interface is there: one
    /// that is not may have gone with a namespace that was at this path before.
    pub(crate) fn place(
        &self,
        place: &Place,
        is_plugins: impl Fn(NetworkId) -> bool,
    ) -> (Option<String>, bool) {
        let mut id = None;
        let mut default_route = true;
        for (endpoint, sandbox) in self.in_sandbox(&place.key) {
            let is_there = |(name, mac): &(String, Option<Mac>)| {
                *name == sandbox.ifname || *mac == endpoint.mac
            };
            if sandbox.placed_by == PlacedBy::Engine
                || is_plugins(endpoint.network)
                || place.there.iter().any(is_there)
            {
                id = Some(sandbox.id.clone());
                let has_gateway = sandbox.gateway.or(sandbox.gateway_ipv6).is_some();
                default_route &= !sandbox.default_route && !has_gateway;
            }
        }
        (id, default_route)
    }
}

fn is_engines(endpoint: &Endpoint, engine_endpoint: &str) -> bool {
    endpoint.engine.as_ref().is_some_and(|of| of.engine_endpoint == engine_endpoint)
}

/// Tells whether a ticket is this machine's own.
pub(crate) const fn is_own(ticket: Ticket) -> bool {
    ticket.0 & TICKETS != 0
}
