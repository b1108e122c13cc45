//! Allocation of a specific address without an endpoint, such as a gateway. The node that owns the
//! address decides, and writes the replicated record of the allocation.
//!
//! Another node writes the record only when a new Swarm leader repeats an earlier allocation (a
//! replay) while the owner is unreachable. Two writers are safe because all nodes merge the record
//! by the same total order, and because any write that the owner has not replicated is either the
//! same allocation or fewer than [`HOLD_LEAP`] generations ahead, and so loses the merge. Section 8
//! of `docs/design/protocol.md` lists each case.

use std::net::IpAddr;
use std::time::Instant;

use weft_api::NodeId;

use super::inherit::VERSIONS_PER_DECISION;
use super::range_requests::{Span, Target};
use super::requests::{Attempt, Wait};
use super::{Ipam, Phase};
use crate::allocation::{Allocation, Kind};
use crate::error::Error;
use crate::message::{Message, Refusal, Terms, TransferId};
use crate::output::{Output, RecordKind};
use crate::pool::{Cause, Pool};
use crate::record::allocation_subject;
use crate::request::Granted;
use crate::space::Space;

/// The amount that a node adds to an address's allocation counter (its generation) when it records
/// an allocation on behalf of an unreachable owner. The owner may have writes that are not yet
/// replicated, and the higher generation wins a merge. So may later owners that this node does not
/// know, so the amount exceeds the generations of 16 takeovers and of all transfers between them.
const HOLD_LEAP: u64 = 16 << (VERSION_BITS + ALLOCATION_BITS);
/// The low bits of a generation, which count the allocations under one owner.
const ALLOCATION_BITS: u32 = 23;
/// The bits of a generation for each half of the address's ownership version.
const VERSION_BITS: u32 = 20;

/// A peer's request to allocate an address.
#[derive(Debug)]
pub(super) struct Hold {
    pub(super) at: u128,
    pub(super) kind: Kind,
    /// The latest generation (allocation count) of the address that the requester knows to be
    /// released.
    pub(super) after: u64,
}

impl Ipam {
    /// Tries to allocate a specific address without an endpoint. [`Terms::Replay`] is only for a
    /// new Swarm leader that repeats an earlier allocation.
    pub(super) fn attempt_hold(
        &mut self,
        space: Space,
        address: IpAddr,
        kind: Kind,
        terms: Terms,
    ) -> Attempt {
        let refused = |error| Attempt::Done(Err(error));
        let Some(at) = space.offset(address) else { return refused(Error::IpOutOfRange) };
        let Some(pool) = self.pools.get(&space) else { return refused(Error::BadPool) };
        // A new Swarm leader may request an address again while this node's release of that address
        // is still pending. Treat the address as already released, so that it gets a new
        // allocation, which the pending release cannot free.
        let ends = terms == Terms::Replay && self.releases.contains_key(&(space, at));
        let held = pool.held(at).filter(|_| !ends);
        if held != Some(&kind) {
            if held.is_some() || self.is_barred(pool, at, &kind) || pool.endpoint(at).is_some() {
                return refused(Error::IpAlreadyAllocated);
            }
            match pool.owner(at) {
                None => return Attempt::Wait(Wait::Hold(Error::OwnerUnknown(space.show(at)))),
                Some(owner) if owner == self.node && pool.is_open(at) => self.hold(space, at, kind),
                Some(owner) if owner == self.node => return refused(Error::IpAlreadyAllocated),
                // No node can decide, so an earlier allocation that a new Swarm leader repeats is
                // accepted without the owner's confirmation.
                Some(_) if terms == Terms::Replay && self.is_owner_unreachable(space, at) => {
                    let after = used_generation(pool, at).saturating_add(HOLD_LEAP);
                    self.hold_after(space, at, kind, after);
                }
                Some(_) => {
                    let span = Span::Held { at, kind, terms };
                    return Attempt::Wait(Wait::Ask(Target { space, span }));
                }
            }
        }
        let granted = space.address(at).map(Granted::Address);
        Attempt::Done(granted.ok_or(Error::NoIpReturned))
    }

    /// Whether `at` must not be allocated as `kind`, regardless of which node owns it. That is so
    /// if the address is unusable, if this gateway or auxiliary name already has another address,
    /// or if the network's definition reserves the address for something else.
    fn is_barred(&self, pool: &Pool, at: u128, kind: &Kind) -> bool {
        let (low, high) = pool.space.usable();
        !(low..=high).contains(&at)
            || pool.of_kind(kind).is_some_and(|elsewhere| elsewhere != at)
            || self.reserved_for(pool.space, at).is_some_and(|other| other != *kind)
    }

    /// The purpose (gateway or auxiliary) for which the network's definition reserves an address.
    /// This is known even before the replicated record of the allocation arrives.
    fn reserved_for(&self, space: Space, at: u128) -> Option<Kind> {
        let mut aside = self.reserved_addresses(space).into_iter();
        aside.find(|(other, _)| *other == at).map(|(_, kind)| kind)
    }

    /// Allocates an address without an endpoint, and replicates the allocation.
    pub(super) fn hold(&mut self, space: Space, at: u128, kind: Kind) {
        self.hold_after(space, at, kind, 0);
    }

    /// Allocates an address without an endpoint, like `hold`, with a generation (allocation
    /// counter) above `after`.
    fn hold_after(&mut self, space: Space, at: u128, kind: Kind, after: u64) {
        let used = self.pools.get(&space).map_or(0, |pool| used_generation(pool, at));
        let generation = used.max(after).saturating_add(1);
        self.write_allocation(space, at, Allocation::Live { generation, released: false, kind });
    }

    pub(super) fn write_allocation(&mut self, space: Space, at: u128, allocation: Allocation) {
        let Some(pool) = self.pools.get_mut(&space) else { return };
        self.out.push_back(Output::Record {
            kind: RecordKind::Allocation,
            subject: allocation_subject(&space, at),
            delta: allocation.encode(),
        });
        self.stamp += 1;
        pool.set_allocation(at, allocation, self.stamp, &mut self.out);
        self.end_release(space, at);
    }

    /// Applies an allocation record that a peer wrote. If the record releases an address that this
    /// node owns, the address starts its reuse delay.
    pub(super) fn take_allocation(
        &mut self,
        space: Space,
        at: u128,
        allocation: Allocation,
        now: Instant,
    ) {
        let released = allocation.held().is_none();
        self.stamp += 1;
        let (node, stamp) = (self.node, self.stamp);
        let needs_delay = self.pool_mut(space).is_some_and(|(pool, out)| {
            let new = pool.set_allocation(at, allocation, stamp, out);
            new && released && pool.owner(at) == Some(node)
        });
        if needs_delay {
            self.start_reuse_delay(space, at, at, Cause::Released, now);
        }
        self.end_release(space, at);
        self.retry_space(space, now);
    }

    // ---- between nodes

    /// Responds to a peer's request to allocate one of this node's addresses.
    pub(super) fn on_hold(&mut self, from: NodeId, id: TransferId, space: Space, hold: &Hold) {
        let subject = space.subject();
        if let Err(refusal) = self.answer_hold(space, hold) {
            let place = (refusal == Refusal::NotOwner).then_some(hold.at);
            let delta = self.owner_delta(space, place);
            let refuse = Message::Refuse { id, subject, refusal, delta, passed: None };
            return self.send(from, &refuse);
        }
        let state = self.pools.get(&space).and_then(|pool| pool.allocation(hold.at));
        if let Some(state) = state.map(Allocation::encode) {
            self.send(from, &Message::Held { id, subject, state });
        }
    }

    /// Allocates the address for a peer if possible. If the address has been allocated again since
    /// the last release that the peer knows of, this succeeds without allocating, and the caller
    /// responds with the address's current state.
    fn answer_hold(&mut self, space: Space, hold: &Hold) -> Result<(), Refusal> {
        let Hold { at, kind, after } = hold;
        let at = *at;
        if self.phase != Phase::Ready {
            return Err(Refusal::NotReady);
        }
        let pool = self.pools.get(&space).ok_or(Refusal::NotOwner)?;
        if pool.owner(at) != Some(self.node) {
            return Err(Refusal::NotOwner);
        }
        let held = pool.held(at);
        if held.is_some_and(|held| held != kind) || self.is_barred(pool, at, kind) {
            return Err(Refusal::InUse);
        }
        if pool.generation(at) > *after {
            return Ok(());
        }
        if pool.endpoint(at).is_some() {
            return Err(Refusal::InUse);
        }
        // Refuse an address that has no allocation but is not available either. An address that is
        // still recorded as allocated passes this check, because the requester knows that this
        // allocation was released.
        if held.is_none() && !pool.is_open(at) {
            return Err(Refusal::InUse);
        }
        self.hold_after(space, at, kind.clone(), *after);
        Ok(())
    }

    /// Handles the owner's response to a `Hold` request.
    pub(super) fn on_held(
        &mut self,
        id: TransferId,
        space: Space,
        state: Allocation,
        now: Instant,
    ) {
        let Some(target) = self.asked(id, space) else { return };
        let Span::Held { at, .. } = target.span else { return };
        self.asks.remove(&target);
        // Store the allocation exactly as the address's owner sent it, so that both nodes write the
        // same state to the replicated record.
        self.out.push_back(Output::Record {
            kind: RecordKind::Allocation,
            subject: allocation_subject(&space, at),
            delta: state.encode(),
        });
        self.take_allocation(space, at, state, now);
    }
}

/// Returns the highest generation that the address may have had.
///
/// An address can reach its new owner before the previous owner's records do. A late release would
/// then end the new owner's allocation, so each ownership version has its own range of generations.
fn used_generation(pool: &Pool, at: u128) -> u64 {
    let version = pool.marks.get(at).map_or(0, |mark| mark.version);
    let halves = [version / VERSIONS_PER_DECISION, version % VERSIONS_PER_DECISION];
    let [decision, transfers] = halves.map(|half| half.min((1 << VERSION_BITS) - 1));
    // A network's creator has version 1.
    let earlier_owners = ((decision << VERSION_BITS) | transfers).saturating_sub(1);
    pool.generation(at).max(earlier_owners << ALLOCATION_BITS)
}
