//! Addresses that engines ask for ahead of their endpoints. An engine repeats what it asks, names
//! an address again whose first call broke off, and may forget one: then its time runs out.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, Mac, NetworkId, Subnet};
use weft_ipam::{Granted, Purpose, Request, Space, Want};

use crate::endpoints::{
    AllocatedBy, Asker, Booking, Call, Choice, Endpoint, Make, Refusal, Reply, Standing,
};
use crate::holders;
use crate::node::Node;

/// An address that is wanted ahead of its endpoint.
#[derive(Debug, Clone)]
pub struct Book {
    /// Its network.
    pub network: NetworkId,
    /// The pool of that network.
    pub pool: IpNetwork,
    /// This one, or any.
    pub address: Option<IpAddr>,
    /// Sub-pool that any address is taken from.
    pub within: Option<IpNetwork>,
    /// The interface's MAC, by which a repeated request is told.
    pub mac: Option<Mac>,
    /// Who allocates it; what a Swarm's leader did is named.
    pub by: AllocatedBy,
    /// The id of the endpoint to come, unless it has one by an earlier request.
    pub endpoint: EndpointId,
    /// The time, in seconds since 1970.
    pub now_s: u64,
}

/// A booking that ipam is asked for.
#[derive(Debug)]
pub(crate) struct Pending {
    book: Book,
    call: Call,
}

/// What became of bookings that no endpoint took.
#[derive(Debug, Default)]
pub struct Expired {
    /// Those that were given back.
    pub given_back: Vec<Booking>,
    /// In how many seconds the next one is.
    pub next_s: Option<u64>,
}

impl Node {
    /// Takes an address for an endpoint to come. A request repeated before that endpoint is made
    /// gets the same address.
    pub fn book_address(&mut self, book: Book, call: Call, now: Instant) {
        self.find_booking(book, call, now);
        self.settle(now);
    }

    fn find_booking(&mut self, mut book: Book, call: Call, now: Instant) {
        if self.endpoints.is_closed {
            return self.answer(Some(call), Err(Refusal::Leaving));
        }
        let earlier = self.earlier_bookings(&book);
        let is_it = |one: &&Booking| {
            book.pool.contains(one.address.ip())
                && book.address.is_none_or(|address| address == one.address.ip())
        };
        if let Some(again) = earlier.iter().find(is_it) {
            let again = Booking { since_s: book.now_s, ..again.clone() };
            return self.keep_booking(again, Some(call));
        }
        if let Some(endpoint) = earlier.first().map(|one| one.endpoint).or(self.awaited(&book)) {
            book.endpoint = endpoint;
        }
        if let Some(taken) = self.take_over(&book) {
            return self.keep_booking(taken, Some(call));
        }
        let Some(subnet) = self.subnet(book.network, book.pool) else {
            return self.answer(Some(call), Err(Refusal::NoSubnet(book.network, book.pool)));
        };
        match (book.by, book.address) {
            (AllocatedBy::SwarmLeader, Some(address)) => self.borrow(&book, address, call),
            (AllocatedBy::SwarmLeader, None) | (AllocatedBy::ThisNode, _) => {
                let request = Request {
                    space: Space::Subnet { network: book.network, pool: book.pool },
                    want: book.address.map_or(Want::First, Want::Exact),
                    within: book.within.or(subnet.range),
                    purpose: Purpose::Endpoint(book.endpoint),
                };
                let pending = Box::new(Pending { book, call });
                let ticket = self.endpoints.next_ticket(Asker::Engine(pending));
                self.ipam.request(ticket, request, now);
            }
        }
    }

    fn subnet(&self, network: NetworkId, pool: IpNetwork) -> Option<Subnet> {
        let subnets = &self.db.definition(network)?.subnets;
        subnets.iter().find(|subnet| subnet.pool == pool).cloned()
    }

    /// What an engine booked before for the same interface.
    fn earlier_bookings(&self, book: &Book) -> Vec<Booking> {
        let of = |one: &&Booking| {
            book.mac.is_some() && one.network == book.network && one.mac == book.mac
        };
        self.endpoints.bookings().filter(of).cloned().collect()
    }

    /// The endpoint that ipam is being asked for on behalf of the same interface.
    fn awaited(&self, book: &Book) -> Option<EndpointId> {
        let mac = book.mac?;
        self.endpoints.asked.values().find_map(|asker| match asker {
            Asker::Engine(pending) => {
                let other = &pending.book;
                let is_it = other.network == book.network && other.mac == Some(mac);
                is_it.then_some(other.endpoint)
            }
            Asker::Endpoint(_) | Asker::Block(_) => None,
        })
    }

    /// Takes over an address that was named before and that no endpoint has: the call it was named
    /// for broke off. One that was given as any is that endpoint's, which would not know why it
    /// lost it.
    fn take_over(&mut self, book: &Book) -> Option<Booking> {
        let named = self.endpoints.booking(book.network, book.address?)?.clone();
        let is_free = named.choice == Choice::Named
            && named.by == book.by
            && !self.is_being_used(&named)
            && self.rebind(&named, book.endpoint);
        is_free.then_some(Booking {
            endpoint: book.endpoint,
            mac: book.mac,
            standing: Standing::Waiting,
            since_s: book.now_s,
            ..named
        })
    }

    /// Whether the endpoint that an address was booked for is being made.
    fn is_being_used(&self, booking: &Booking) -> bool {
        self.endpoints.life(booking.endpoint).is_some_and(|life| !life.is_kept)
    }

    /// Makes an address that of another endpoint to come; false when that has one of the subnet
    /// already, and nothing has changed then.
    fn rebind(&mut self, booking: &Booking, endpoint: EndpointId) -> bool {
        let address = booking.address.ip();
        match booking.by {
            // Bound to no endpoint's id.
            AllocatedBy::SwarmLeader => true,
            AllocatedBy::ThisNode => {
                let space = self.space_of(booking.network, address);
                space.is_some_and(|space| {
                    self.ipam.rebind(space, address, booking.endpoint, endpoint)
                })
            }
        }
    }

    /// Takes an address that a Swarm's leader allocated: it is this node's unless another holds it.
    fn borrow(&mut self, book: &Book, address: IpAddr, call: Call) {
        let network = book.network;
        let is_here = self.endpoints.of(network).any(|endpoint| endpoint.has(address))
            || self.endpoints.booking(network, address).is_some();
        let holder = holders::live_holder(self, network, address);
        if let Some(holder) = holder.or_else(|| is_here.then(|| "this node".to_owned())) {
            return self.answer(Some(call), Err(Refusal::Borrowed { network, address, holder }));
        }
        match IpNetwork::new(address, book.pool.prefix()) {
            Ok(address) => self.keep_booking(booking_of(book, address), Some(call)),
            Err(_) => self.answer(Some(call), Err(Refusal::NoSubnet(network, book.pool))),
        }
    }

    /// Hears how ipam answered for an engine.
    pub(crate) fn booking_granted(
        &mut self,
        pending: &Pending,
        result: Result<Granted, weft_ipam::Error>,
    ) {
        let Pending { book, call } = pending;
        let error = match result {
            Ok(Granted::Address(address)) => {
                return self.keep_booking(booking_of(book, address), Some(*call));
            }
            Ok(Granted::Block(_)) => weft_ipam::Error::NoIpReturned,
            Err(error) => error,
        };
        let (network, asked) = (book.network, book.address);
        self.answer(Some(*call), Err(Refusal::Address { network, asked, error }));
    }

    fn keep_booking(&mut self, booking: Booking, call: Option<Call>) {
        let address = booking.address;
        self.persist(booking.to_write());
        self.endpoints.put_booking(booking);
        self.answer(call, Ok(Reply::Address(address)));
    }

    /// Finds the addresses that were booked for an endpoint that its engine makes now. They share
    /// its id; those that were booked for different endpoints become its own.
    pub(crate) fn take_up_bookings(&mut self, make: &mut Make) {
        let find = |address| self.endpoints.booking(make.network, address).cloned();
        let found: Vec<Booking> = make.addresses.named().filter_map(find).collect();
        let ids: BTreeSet<EndpointId> = found.iter().map(|booking| booking.endpoint).collect();
        if let (Some(id), 1) = (ids.first(), ids.len())
            && self.endpoints.life(*id).is_none()
        {
            make.id = *id;
            return;
        }
        for booking in found {
            if !self.is_being_used(&booking) && self.rebind(&booking, make.id) {
                self.keep_booking(Booking { endpoint: make.id, ..booking }, None);
            }
        }
    }

    /// An endpoint takes the place of its bookings.
    pub(crate) fn use_up_bookings(&mut self, endpoint: &Endpoint) {
        for address in endpoint.addresses() {
            let removed = self.endpoints.remove_booking(endpoint.network, address.ip());
            if let Some(booking) = removed {
                self.persist(booking.removal());
            }
        }
    }

    /// Lets an address go that no endpoint took. Who still comes for it names it, and has it if it
    /// is this node's. One of a Swarm's leader lingers: whoever let it go may be another than the
    /// one who named it last and still comes.
    pub fn let_go(&mut self, network: NetworkId, address: IpAddr, now_s: u64, now: Instant) {
        let Some(booking) = self.endpoints.booking(network, address).cloned() else { return };
        if self.is_being_used(&booking) {
            return;
        }
        match (booking.standing, booking.choice, booking.by) {
            (Standing::Lingering, _, AllocatedBy::SwarmLeader) => {}
            (Standing::Waiting, Choice::Named, AllocatedBy::SwarmLeader) => {
                let standing = Standing::Lingering;
                let lingering = Booking { mac: None, standing, since_s: now_s, ..booking };
                self.keep_booking(lingering, None);
            }
            (_, _, AllocatedBy::ThisNode) | (Standing::Waiting, Choice::Any, _) => {
                self.drop_booking(&booking, now);
            }
        }
        self.settle(now);
    }

    /// Gives back all that no endpoint took.
    pub(crate) fn drop_bookings(&mut self, now: Instant) {
        let bookings: Vec<Booking> = self.endpoints.bookings().cloned().collect();
        for booking in bookings {
            self.drop_booking(&booking, now);
        }
    }

    /// Gives an address back that no endpoint took; one of a Swarm's leader is only unbound.
    fn drop_booking(&mut self, booking: &Booking, now: Instant) {
        let (network, address) = (booking.network, booking.address.ip());
        self.persist(booking.removal());
        self.endpoints.remove_booking(network, address);
        if booking.by == AllocatedBy::ThisNode
            && let Some(space) = self.space_of(network, address)
        {
            self.ipam.release(space, address, &Purpose::Endpoint(booking.endpoint), now);
        }
    }

    /// Gives back what no endpoint took, when it has waited for `waiting_s_max` or lingered for
    /// `lingering_s_max` seconds, or when its network is gone.
    pub fn expire_bookings(
        &mut self,
        (waiting_s_max, lingering_s_max): (u64, u64),
        now_s: u64,
        now: Instant,
    ) -> Expired {
        let mut expired = Expired::default();
        let bookings: Vec<Booking> = self.endpoints.bookings().cloned().collect();
        for mut booking in bookings {
            if self.is_being_used(&booking) {
                // Its endpoint may not come to be.
                expired.next_s = Some(1);
                continue;
            }
            if booking.since_s > now_s {
                // The clock was set back since: it waits from now on.
                booking.since_s = now_s;
                self.endpoints.put_booking(booking.clone());
            }
            let age_s_max = match (booking.standing, booking.by) {
                (Standing::Waiting, _) => waiting_s_max,
                (Standing::Lingering, AllocatedBy::SwarmLeader) => lingering_s_max,
                // An earlier release kept it; whoever names it has it without.
                (Standing::Lingering, AllocatedBy::ThisNode) => 0,
            };
            let left = (booking.since_s + age_s_max).saturating_sub(now_s);
            if left == 0 || self.db.definition(booking.network).is_none() {
                self.drop_booking(&booking, now);
                expired.given_back.push(booking);
            } else {
                expired.next_s = Some(expired.next_s.map_or(left, |next| next.min(left)));
            }
        }
        self.settle(now);
        expired
    }
}

fn booking_of(book: &Book, address: IpNetwork) -> Booking {
    Booking {
        endpoint: book.endpoint,
        network: book.network,
        address,
        mac: book.mac,
        by: book.by,
        since_s: book.now_s,
        choice: book.address.map_or(Choice::Any, |_| Choice::Named),
        standing: Standing::Waiting,
    }
}
