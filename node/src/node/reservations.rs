//! Addresses that container engines reserve before creating endpoints.
//!
//! An engine may repeat a request, or request an address again after an aborted call. An engine may
//! also never release a reservation, so unused reservations expire.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, Mac, NetworkId, Subnet};
use weft_ipam::{Granted, Purpose, Request, Space, Want};

use crate::endpoints::{
    AllocatedBy, Call, Choice, CreateEndpoint, Endpoint, Refusal, Reply, Reservation,
    ReservationState,
};
use crate::node::Node;
use crate::node::address_reuse::{self, Reuse};
use crate::node::in_flight::Requester;
use crate::swarm;

/// A request to reserve an address for a future endpoint.
#[derive(Debug, Clone)]
pub struct ReservationRequest {
    /// The endpoint's network.
    pub network: NetworkId,
    /// The pool to allocate from.
    pub pool: IpNetwork,
    /// A specific address, or `None` for any.
    pub address: Option<IpAddr>,
    /// The sub-pool for automatic assignment.
    pub within: Option<IpNetwork>,
    /// The MAC of the container's interface. A second request with the same MAC is treated as a
    /// request for the same endpoint.
    pub mac: Option<Mac>,
    /// Who allocates the address. If a Swarm's leader does, `address` is set.
    pub by: AllocatedBy,
    /// The future endpoint's id, unless an earlier request has already assigned one.
    pub endpoint: EndpointId,
    /// The current time, in seconds since 1970.
    pub now_s: u64,
}

/// A reservation request that waits for the address allocator's response.
#[derive(Debug)]
pub(crate) struct Pending {
    params: ReservationRequest,
    pub(crate) reuse: Option<Reuse>,
    call: Call,
}

/// The result of expiring unused reservations.
#[derive(Debug, Default)]
pub struct Expired {
    /// The reservations that were released.
    pub given_back: Vec<Reservation>,
    /// The seconds until the next expiry.
    pub next_s: Option<u64>,
}

impl Node {
    /// Reserves an address for a future endpoint. A request that is repeated before the endpoint is
    /// created gets the same address.
    pub fn book_address(&mut self, params: ReservationRequest, call: Call, now: Instant) {
        self.reserve(params, None, call, now);
        self.settle(now);
    }

    pub(crate) fn reserve(
        &mut self,
        mut params: ReservationRequest,
        mut reuse: Option<Reuse>,
        call: Call,
        now: Instant,
    ) {
        if self.state.endpoints.is_closed {
            return self.answer(Some(call), Err(Refusal::Leaving));
        }
        if let Some(Err(error)) = self.db.definition(params.network).map(swarm::check_allocator) {
            return self.answer(Some(call), Err(Refusal::Driver(error)));
        }
        let earlier = self.earlier_reservations(&params);
        let is_it = |one: &&Reservation| {
            params.pool.contains(one.address.ip())
                && params.address.is_none_or(|address| address == one.address.ip())
        };
        if let Some(again) = earlier.iter().find(is_it) {
            let again = Reservation { since_s: params.now_s, ..again.clone() };
            return self.store_reservation(again, Some(call));
        }
        if let Some(endpoint) = earlier.first().map(|one| one.endpoint).or(self.awaited(&params)) {
            params.endpoint = endpoint;
        }
        if let Some(taken) = self.take_over(&params) {
            return self.store_reservation(taken, Some(call));
        }
        let Some(subnet) = self.subnet(params.network, params.pool) else {
            return self.answer(Some(call), Err(Refusal::NoSubnet(params.network, params.pool)));
        };
        match (params.by, params.address) {
            (AllocatedBy::SwarmLeader, Some(address)) => self.borrow(&params, address, call),
            (AllocatedBy::SwarmLeader, None) | (AllocatedBy::ThisNode, _) => {
                params.within = params.within.or(subnet.range);
                if let Some(reuse) = reuse.as_mut().filter(|_| params.address.is_none()) {
                    reuse.address = address_reuse::select(self, &params, reuse.name.as_deref());
                }
                self.allocate_reserved(Pending { params, reuse, call }, now);
            }
        }
    }

    fn allocate_reserved(&mut self, pending: Pending, now: Instant) {
        let (params, reused) = (&pending.params, pending.reuse.as_ref().and_then(|it| it.address));
        let request = Request {
            space: Space::Subnet { network: params.network, pool: params.pool },
            want: params.address.or(reused).map_or(Want::First, Want::Exact),
            within: params.within,
            purpose: Purpose::Endpoint(params.endpoint),
        };
        let ticket = self.in_flight.next_ticket(Requester::Engine(Box::new(pending)));
        self.ipam.request(ticket, request, now);
    }

    fn subnet(&self, network: NetworkId, pool: IpNetwork) -> Option<Subnet> {
        let subnets = &self.db.definition(network)?.subnets;
        subnets.iter().find(|subnet| subnet.pool == pool).cloned()
    }

    /// The existing reservations in the request's network that have the same MAC as the request.
    fn earlier_reservations(&self, params: &ReservationRequest) -> Vec<Reservation> {
        let of = |one: &&Reservation| {
            params.mac.is_some() && one.network == params.network && one.mac == params.mac
        };
        self.state.endpoints.bookings().filter(of).cloned().collect()
    }

    /// Finds an earlier request with the same network and MAC that still waits for the address
    /// allocator, and returns that request's endpoint id.
    fn awaited(&self, params: &ReservationRequest) -> Option<EndpointId> {
        let mac = params.mac?;
        self.in_flight.asked.values().find_map(|requester| match requester {
            Requester::Engine(pending) => {
                let other = &pending.params;
                let is_it = other.network == params.network && other.mac == Some(mac);
                is_it.then_some(other.endpoint)
            }
            Requester::Endpoint(_) | Requester::Block(_) => None,
        })
    }

    /// If the request asks for a specific address, and an aborted call left that address reserved
    /// but unused, transfers the reservation to the request.
    ///
    /// An automatically assigned address is never transferred, because the container engine that
    /// received the address does not expect to lose it.
    fn take_over(&mut self, params: &ReservationRequest) -> Option<Reservation> {
        let named = self.state.endpoints.booking(params.network, params.address?)?.clone();
        let is_free = named.choice == Choice::Named
            && named.by == params.by
            && !self.is_being_used(&named)
            && self.rebind(&named, params.endpoint);
        is_free.then_some(Reservation {
            endpoint: params.endpoint,
            mac: params.mac,
            standing: ReservationState::Waiting,
            since_s: params.now_s,
            ..named
        })
    }

    /// Whether the reservation's endpoint is being created.
    fn is_being_used(&self, booking: &Reservation) -> bool {
        self.state.endpoints.life(booking.endpoint).is_some_and(|life| !life.is_persisted)
    }

    /// Moves a reserved address to another future endpoint. Returns `false` and changes nothing if
    /// that endpoint already has an address in the subnet.
    fn rebind(&mut self, booking: &Reservation, endpoint: EndpointId) -> bool {
        let address = booking.address.ip();
        match booking.by {
            // The local address allocator has no record of an address that a Swarm's leader
            // allocated, so there is nothing to update.
            AllocatedBy::SwarmLeader => true,
            AllocatedBy::ThisNode => {
                let space = self.space_of(booking.network, address);
                space.is_some_and(|space| {
                    self.ipam.rebind(space, address, booking.endpoint, endpoint)
                })
            }
        }
    }

    /// Reserves an address that a Swarm's leader allocated, unless it is already in use.
    fn borrow(&mut self, params: &ReservationRequest, address: IpAddr, call: Call) {
        let network = params.network;
        let is_here = self.state.endpoints.of(network).any(|endpoint| endpoint.has(address))
            || self.state.endpoints.booking(network, address).is_some();
        let holder = self.live_holder(network, address);
        if let Some(holder) = holder.or_else(|| is_here.then(|| "this node".to_owned())) {
            return self.answer(Some(call), Err(Refusal::Borrowed { network, address, holder }));
        }
        match IpNetwork::new(address, params.pool.prefix()) {
            Ok(address) => self.store_reservation(new_reservation(params, address), Some(call)),
            Err(_) => self.answer(Some(call), Err(Refusal::NoSubnet(network, params.pool))),
        }
    }

    /// Handles the address allocator's response to a reservation request.
    pub(crate) fn on_reserved(
        &mut self,
        mut pending: Pending,
        result: Result<Granted, weft_ipam::Error>,
        now: Instant,
    ) {
        // A waiting request can lose the address that it was to reuse.
        if matches!(result, Err(weft_ipam::Error::IpAlreadyAllocated))
            && pending.reuse.as_mut().and_then(|reuse| reuse.address.take()).is_some()
        {
            return self.allocate_reserved(pending, now);
        }
        let Pending { params, reuse, call } = pending;
        let error = match result {
            Ok(Granted::Address(address)) => {
                match reuse.filter(|_| params.address.is_none()) {
                    Some(it) => address_reuse::record(self, params.network, address.ip(), it.name),
                    None => address_reuse::forget(self, params.network, address.ip()),
                }
                return self.store_reservation(new_reservation(&params, address), Some(call));
            }
            Ok(Granted::Block(_)) => weft_ipam::Error::NoIpReturned,
            Err(error) => error,
        };
        let (network, asked) = (params.network, params.address);
        self.answer(Some(call), Err(Refusal::Address { network, asked, error }));
    }

    fn store_reservation(&mut self, booking: Reservation, call: Option<Call>) {
        let address = booking.address;
        self.persist(booking.to_write());
        self.state.endpoints.put_reservation(booking);
        self.answer(call, Ok(Reply::Address(address)));
    }

    /// Links the reservations for a new endpoint's addresses to that endpoint.
    ///
    /// If all reservations have the same unused endpoint id, the endpoint takes that id. Otherwise,
    /// the reservations are moved to the endpoint's own id.
    pub(crate) fn adopt_reservations(&mut self, make: &mut CreateEndpoint) {
        let find = |address| self.state.endpoints.booking(make.network, address).cloned();
        let found: Vec<Reservation> = make.addresses.named().filter_map(find).collect();
        let ids: BTreeSet<EndpointId> = found.iter().map(|booking| booking.endpoint).collect();
        if let (Some(id), 1) = (ids.first(), ids.len())
            && self.state.endpoints.life(*id).is_none()
        {
            make.id = *id;
            return;
        }
        for booking in found {
            if !self.is_being_used(&booking) && self.rebind(&booking, make.id) {
                self.store_reservation(Reservation { endpoint: make.id, ..booking }, None);
            }
        }
    }

    /// Removes the reservations that a new endpoint has consumed.
    pub(crate) fn consume_reservations(&mut self, endpoint: &Endpoint) {
        for address in endpoint.addresses() {
            let removed = self.state.endpoints.remove_reservation(endpoint.network, address.ip());
            if let Some(booking) = removed {
                self.persist(booking.removal());
            }
        }
    }

    /// Releases an unused reservation.
    ///
    /// An address that this node allocated is freed, and a later explicit request can still get it.
    /// An address that a Swarm's leader allocated stays reserved briefly, because another caller
    /// may have requested that address since, and may still create an endpoint with it.
    pub fn let_go(&mut self, network: NetworkId, address: IpAddr, now_s: u64, now: Instant) {
        let Some(booking) = self.state.endpoints.booking(network, address).cloned() else { return };
        if self.is_being_used(&booking) {
            return;
        }
        match (booking.standing, booking.choice, booking.by) {
            (ReservationState::Lingering, _, AllocatedBy::SwarmLeader) => {}
            (ReservationState::Waiting, Choice::Named, AllocatedBy::SwarmLeader) => {
                let standing = ReservationState::Lingering;
                let lingering = Reservation { mac: None, standing, since_s: now_s, ..booking };
                self.store_reservation(lingering, None);
            }
            (_, _, AllocatedBy::ThisNode) | (ReservationState::Waiting, Choice::Any, _) => {
                self.drop_reservation(&booking, now);
            }
        }
        self.settle(now);
    }

    /// Releases all unused reservations.
    pub(crate) fn drop_reservations(&mut self, now: Instant) {
        let bookings: Vec<Reservation> = self.state.endpoints.bookings().cloned().collect();
        for booking in bookings {
            self.drop_reservation(&booking, now);
        }
    }

    /// Removes an unused reservation, and releases its address unless a Swarm's leader allocated
    /// it.
    pub(crate) fn drop_reservation(&mut self, booking: &Reservation, now: Instant) {
        let (network, address) = (booking.network, booking.address.ip());
        self.persist(booking.removal());
        self.state.endpoints.remove_reservation(network, address);
        if booking.by == AllocatedBy::ThisNode
            && let Some(space) = self.space_of(network, address)
        {
            self.ipam.release(space, address, &Purpose::Endpoint(booking.endpoint), now);
        }
    }

    /// Releases the unused reservations that have expired, or whose network is deleted.
    ///
    /// A reservation expires after waiting `waiting_s_max` seconds for its endpoint, or
    /// `lingering_s_max` seconds after the container engine released it.
    pub fn expire_bookings(
        &mut self,
        (waiting_s_max, lingering_s_max): (u64, u64),
        now_s: u64,
        now: Instant,
    ) -> Expired {
        self.prune_used_addresses();
        let mut expired = Expired::default();
        let bookings: Vec<Reservation> = self.state.endpoints.bookings().cloned().collect();
        for mut booking in bookings {
            if self.is_being_used(&booking) {
                // Check again in a second: if the endpoint's creation fails, the reservation
                // becomes unused again.
                expired.next_s = Some(1);
                continue;
            }
            if booking.since_s > now_s {
                // The clock was set back, so restart the wait.
                booking.since_s = now_s;
                self.state.endpoints.put_reservation(booking.clone());
            }
            let age_s_max = match booking.standing {
                ReservationState::Waiting => waiting_s_max,
                ReservationState::Lingering => lingering_s_max,
            };
            let left = (booking.since_s + age_s_max).saturating_sub(now_s);
            if left == 0 || self.db.definition(booking.network).is_none() {
                self.drop_reservation(&booking, now);
                expired.given_back.push(booking);
            } else {
                expired.next_s = Some(expired.next_s.map_or(left, |next| next.min(left)));
            }
        }
        self.settle(now);
        expired
    }
}

fn new_reservation(params: &ReservationRequest, address: IpNetwork) -> Reservation {
    Reservation {
        endpoint: params.endpoint,
        network: params.network,
        address,
        mac: params.mac,
        by: params.by,
        since_s: params.now_s,
        choice: params.address.map_or(Choice::Any, |_| Choice::Named),
        standing: ReservationState::Waiting,
    }
}
