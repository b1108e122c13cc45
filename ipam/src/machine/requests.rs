//! Address requests, which are served from this node's ranges or wait for a range from a peer.

use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::EndpointId;

use super::range_requests::{Span, Target};
use super::{Ipam, Phase};
use crate::allocation::{Kind, NAME_BYTES_MAX};
use crate::error::Error;
use crate::message::{Terms, Urgency};
use crate::output::Output;
use crate::pool::{Cause, Pool, ReuseDelay};
use crate::record::Bound;
use crate::request::{BlockWant, Granted, Purpose, Request, Ticket, Want};
use crate::space::Space;

/// The maximum number of waiting requests.
const WAITING_MAX: usize = 4096;

/// A waiting request.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) ticket: Ticket,
    pub(super) job: Job,
    pub(super) wait: Wait,
    pub(super) deadline: Instant,
}

/// The content of a request.
#[derive(Debug, Clone)]
pub(super) enum Job {
    Address(Request),
    Block { want: BlockWant, avoid: Vec<IpNetwork> },
}

/// The event that a request waits for.
#[derive(Debug)]
pub(super) enum Wait {
    /// A response from a peer that owns the requested values.
    Ask(Target),
    /// A change in this node's state, such as becoming ready. If the request times out first, it
    /// fails with this error.
    Hold(Error),
}

/// The outcome of one attempt to serve a request.
pub(super) enum Attempt {
    Done(Result<Granted, Error>),
    Wait(Wait),
}

impl Ipam {
    /// Requests an address. The result arrives in [`Output::Done`], either immediately or after
    /// this node has contacted the peers that own suitable addresses.
    pub fn request(&mut self, ticket: Ticket, request: Request, now: Instant) {
        self.submit(ticket, Job::Address(request), now);
    }

    /// Releases an address. Does nothing if it is free or allocated for another purpose.
    pub fn release(&mut self, space: Space, address: IpAddr, purpose: &Purpose, now: Instant) {
        let Some(at) = space.offset(address) else { return };
        let Some(pool) = self.pools.get_mut(&space) else { return };
        match purpose {
            Purpose::Endpoint(endpoint) => {
                if pool.endpoint(at) == Some(*endpoint) {
                    pool.unbind(at, &mut self.out);
                    self.start_reuse_delay(space, at, at, Cause::Released, now);
                }
            }
            Purpose::Gateway | Purpose::Auxiliary(_) | Purpose::Swarm => {
                let held = pool.allocation(at).filter(|a| a.held() == Kind::of(purpose).as_ref());
                if let Some(generation) = held.map(|a| a.generation()) {
                    self.release_held(space, at, generation, now);
                }
            }
        }
    }

    /// Moves an address from one local endpoint to another that has no address in the space.
    ///
    /// The address stays in use, so no reuse delay applies. Returns `false` and changes nothing if
    /// `from` does not have the address, or if `to` already has an address in the space.
    pub fn rebind(
        &mut self,
        space: Space,
        address: IpAddr,
        from: EndpointId,
        to: EndpointId,
    ) -> bool {
        let Some(at) = space.offset(address) else { return false };
        let Some(pool) = self.pools.get_mut(&space) else { return false };
        if pool.endpoint(at) != Some(from) || pool.of_endpoint(to).is_some() {
            return false;
        }
        self.stamp += 1;
        pool.rebind(at, Bound { endpoint: to, stamp: self.stamp }, &mut self.out);
        true
    }

    pub(super) fn submit(&mut self, ticket: Ticket, job: Job, now: Instant) {
        match self.attempt(&job, now) {
            Attempt::Done(result) => self.done(ticket, result),
            Attempt::Wait(_) if self.waiting.len() >= WAITING_MAX => {
                self.counters.busy += 1;
                self.done(ticket, Err(Error::Busy));
            }
            Attempt::Wait(wait) => {
                let deadline = now + self.config.request_timeout;
                self.arrivals += 1;
                self.enqueue(self.arrivals, Waiting { ticket, job, wait, deadline }, now);
            }
        }
    }

    /// Retries the waiting requests that `pick` selects, oldest first.
    pub(super) fn retry(&mut self, pick: impl Fn(&Waiting) -> bool, now: Instant) {
        let picked: Vec<u64> =
            self.waiting.iter().filter(|(_, w)| pick(w)).map(|(&arrival, _)| arrival).collect();
        for arrival in picked {
            let Some(mut waiting) = self.waiting.remove(&arrival) else { continue };
            match self.attempt(&waiting.job, now) {
                Attempt::Done(result) => self.done(waiting.ticket, result),
                Attempt::Wait(wait) => {
                    waiting.wait = wait;
                    self.enqueue(arrival, waiting, now);
                }
            }
        }
    }

    pub(super) fn retry_held(&mut self, now: Instant) {
        self.retry(|waiting| matches!(waiting.wait, Wait::Hold(_)), now);
    }

    pub(super) fn retry_space(&mut self, space: Space, now: Instant) {
        self.retry(|waiting| waiting.job.is_of(space), now);
    }

    /// Fails the waiting requests that `pick` selects.
    pub(super) fn fail_waiting(&mut self, pick: impl Fn(&Waiting) -> bool, error: &Error) {
        for (_, Waiting { ticket, .. }) in self.waiting.extract_if(.., |_, waiting| pick(waiting)) {
            self.out.push_back(Output::Done { ticket, result: Err(error.clone()) });
        }
    }

    pub(super) fn give_up_waiting(&mut self, now: Instant) {
        while let Some(entry) = self.waiting.first_entry() {
            if entry.get().deadline > now {
                break;
            }
            let waiting = entry.remove();
            let error = match &waiting.wait {
                Wait::Hold(error) => error.clone(),
                Wait::Ask(target) => self.unanswered(target),
            };
            self.done(waiting.ticket, Err(error));
        }
        self.drop_idle_asks();
    }

    fn enqueue(&mut self, arrival: u64, waiting: Waiting, now: Instant) {
        let target = match &waiting.wait {
            Wait::Ask(target) => Some(target.clone()),
            Wait::Hold(_) => None,
        };
        self.waiting.insert(arrival, waiting);
        if let Some(target) = target {
            self.ask(target, Urgency::Waiting, now);
        }
    }

    pub(super) fn done(&mut self, ticket: Ticket, result: Result<Granted, Error>) {
        self.out.push_back(Output::Done { ticket, result });
    }

    pub(super) fn attempt(&mut self, job: &Job, now: Instant) -> Attempt {
        match self.phase {
            Phase::Starting => return Attempt::Wait(Wait::Hold(Error::NotReady)),
            Phase::Unready { .. } | Phase::Leaving { .. } | Phase::Left => {
                return Attempt::Done(Err(Error::Leaving));
            }
            Phase::Stopped => return Attempt::Done(Err(Error::RolledBack)),
            Phase::Ready => {}
        }
        // A Swarm's new leader must be able to repeat its predecessor's allocations.
        if self.is_paused && !matches!(job, Job::Address(Request { want: Want::Replay(_), .. })) {
            return Attempt::Wait(Wait::Hold(Error::NotReady));
        }
        match job {
            Job::Address(request) => self.attempt_address(request, now),
            Job::Block { want, avoid } => self.attempt_block(*want, avoid, now),
        }
    }

    fn attempt_address(&mut self, request: &Request, now: Instant) -> Attempt {
        if self.is_deleted(request.space) || !matches!(request.space, Space::Subnet { .. }) {
            return Attempt::Done(Err(Error::BadPool));
        }
        let dynamic = match request.within.map(|within| request.space.sub_pool(within)) {
            None => request.space.usable(),
            Some(Some(range)) => range,
            Some(None) => return Attempt::Done(Err(Error::InvalidSubPool)),
        };
        if let Purpose::Auxiliary(name) = &request.purpose
            && name.len() > NAME_BYTES_MAX
        {
            return Attempt::Done(Err(Error::LongName(name.len())));
        }
        let Some(pool) = self.pools.get(&request.space).filter(|p| !p.marks.is_empty()) else {
            return Attempt::Wait(Wait::Hold(Error::BadPool));
        };
        let kind = Kind::of(&request.purpose);
        let existing = match (&request.purpose, &kind) {
            (Purpose::Endpoint(endpoint), _) => pool.of_endpoint(*endpoint),
            (_, Some(kind)) => pool.of_kind(kind),
            (_, None) => None,
        };
        let found = match (request.want, kind) {
            (Want::Exact(address), Some(kind)) => {
                return self.attempt_hold(request.space, address, kind, Terms::Exact);
            }
            (Want::Replay(address), Some(kind)) => {
                let terms = match kind {
                    Kind::Swarm | Kind::Auxiliary(_) => Terms::Replay,
                    Kind::Gateway => Terms::Exact,
                };
                return self.attempt_hold(request.space, address, kind, terms);
            }
            (Want::Exact(address) | Want::Replay(address), None) => {
                match self.exact(pool, address, request.space, existing) {
                    Ok(at) => at,
                    Err(attempt) => return attempt,
                }
            }
            (Want::First | Want::Serial, _) if existing.is_some() => existing,
            // A gateway without an explicit address gets the first usable address. Every node thus
            // requests the same address, and its owner resolves concurrent requests.
            (Want::First | Want::Serial, Some(Kind::Gateway)) => {
                let first = request.space.address(request.space.usable().0);
                let Some(first) = first else { return Attempt::Done(Err(Error::NoIpReturned)) };
                let (space, kind) = (request.space, Kind::Gateway);
                return self.attempt_hold(space, first.ip(), kind, Terms::Exact);
            }
            (Want::First, _) => pool.first_free(dynamic.0, dynamic.1),
            (Want::Serial, Some(_)) => {
                pool.next_released(dynamic).or_else(|| pool.next_free(dynamic.0, dynamic.1))
            }
            (Want::Serial, None) => pool.next_free(dynamic.0, dynamic.1),
        };
        match found {
            Some(at) => {
                let bound = self.bind(request, at, existing);
                if existing.is_none() && matches!(request.want, Want::First | Want::Serial) {
                    self.top_up_addresses(request.space, dynamic, now);
                }
                Attempt::Done(bound)
            }
            None => {
                let span = Span::Ranges(vec![dynamic]);
                Attempt::Wait(Wait::Ask(Target { space: request.space, span }))
            }
        }
    }

    /// Assigns the address `at`, which this node owns, to the request. The address may be free or
    /// in its reuse delay. Changes nothing if `existing` shows that the request already has this
    /// address.
    pub(super) fn bind(
        &mut self,
        request: &Request,
        at: u128,
        existing: Option<u128>,
    ) -> Result<Granted, Error> {
        let space = request.space;
        if existing != Some(at) && self.cancel_reuse_delay(space, at) {
            match (Kind::of(&request.purpose), &request.purpose) {
                (None, Purpose::Endpoint(endpoint)) => {
                    self.stamp += 1;
                    let bound = Bound { endpoint: *endpoint, stamp: self.stamp };
                    if let Some(pool) = self.pools.get_mut(&space) {
                        pool.bind(at, bound, &mut self.out);
                    }
                }
                (kind, _) => self.hold(space, at, kind.ok_or(Error::NoIpReturned)?),
            }
        }
        space.address(at).map(Granted::Address).ok_or(Error::NoIpReturned)
    }

    /// Checks an endpoint's request for a specific address. `Ok` contains the offset of the
    /// address, which is available or already assigned to this endpoint. `Err` contains the failure
    /// or the event to wait for.
    fn exact(
        &self,
        pool: &Pool,
        address: IpAddr,
        space: Space,
        existing: Option<u128>,
    ) -> Result<Option<u128>, Attempt> {
        let refused = |error| Err(Attempt::Done(Err(error)));
        let Some(at) = space.offset(address) else { return refused(Error::IpOutOfRange) };
        if existing == Some(at) {
            return Ok(Some(at));
        }
        let (low, high) = space.usable();
        let taken = pool.held(at).is_some() || pool.endpoint(at).is_some();
        if taken || existing.is_some() || !(low..=high).contains(&at) {
            return refused(Error::IpAlreadyAllocated);
        }
        match pool.owner(at) {
            None => Err(Attempt::Wait(Wait::Hold(Error::OwnerUnknown(address.to_string())))),
            Some(owner) if owner != self.node => {
                Err(Attempt::Wait(Wait::Ask(Target { space, span: Span::Exact(at) })))
            }
            Some(_) if pool.is_open(at) => Ok(Some(at)),
            Some(_) => refused(Error::IpAlreadyAllocated),
        }
    }

    /// Whether a request for a VNI should wait instead of failing because of the VNI's reuse delay.
    /// That is so if this node asked a peer for the VNI, and learned that it owns the VNI through
    /// replication, before the peer's response arrived. The response will end the delay.
    pub(super) fn expects(&self, target: &Target, rest: ReuseDelay) -> bool {
        rest.cause == Cause::Gained && self.asks.contains_key(target)
    }
}

impl Job {
    /// Whether a change in `space` may let the request proceed.
    pub(super) fn is_of(&self, space: Space) -> bool {
        match self {
            Self::Address(request) => request.space == space,
            Self::Block { want, .. } => want.is_of(space),
        }
    }
}
