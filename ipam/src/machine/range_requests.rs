//! Requests to peers for address ranges that they own, called asks. At most one ask is in progress
//! for each `Target`, and all local requests that wait for that target share the same ask.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;

use super::Ipam;
use super::requests::Wait;
use crate::allocation::Kind;
use crate::error::{Error, Shortage};
use crate::interval::{IntervalMap, width};
use crate::message::{AskWant, Message, Refusal, Terms, TransferId, Urgency};
use crate::ranges::{Mark, decode_marks};
use crate::space::Space;

/// The maximum number of range requests to peers (asks) in progress.
pub(super) const ASKS_MAX: usize = 256;
/// A special value for the `last` field of a range request. It means that the requester also
/// accepts a recently released address, and is sent when no node has a free address.
pub(super) const ACCEPT_DELAYED: u128 = u128::MAX;
/// The number of times that a range request is sent to one peer before the next peer is tried.
const TRIES_MAX: u32 = 3;

/// The addresses, VNIs or default pools that this node requests from a peer, and their space.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) space: Space,
    pub(super) span: Span,
}

/// One specific integer, or any integer from a set of intervals.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Span {
    Exact(u128),
    Ranges(Vec<(u128, u128)>),
    /// One address that the owning peer should allocate on this node's behalf. The peer remains the
    /// address's owner.
    Held {
        at: u128,
        kind: Kind,
        terms: Terms,
    },
}

/// A range request to peers that is in progress. `donor` is the peer that is currently being asked.
#[derive(Debug)]
pub(super) struct Ask {
    id: TransferId,
    donor: NodeId,
    urgency: Urgency,
    /// The request also accepts recently released addresses, because no node has a free one.
    accepts_delayed: bool,
    /// The number of times that the request was sent to the current `donor`.
    tries: u32,
    /// Peers that refused the request or did not respond.
    tried: BTreeSet<NodeId>,
    /// Peers that may have free addresses, because they did not respond or were not ready.
    silent: BTreeSet<NodeId>,
    /// The peers in `silent` that were not ready, in the order in which they are asked again.
    unready: VecDeque<NodeId>,
    /// The time of the next attempt.
    pub(super) next: Instant,
}

impl Ask {
    /// Restarts the range request so that it also accepts recently released addresses. Returns
    /// `false` if the request already accepted them. Peers that did not respond are not tried
    /// again.
    pub(super) fn widen(&mut self, id: TransferId) -> bool {
        if self.accepts_delayed {
            return false;
        }
        (self.id, self.accepts_delayed) = (id, true);
        self.tried.clone_from(&self.silent);
        true
    }
}

impl Ipam {
    /// Requests `target` from the peers that own it, unless such a request is already in progress.
    pub(super) fn ask(&mut self, target: Target, urgency: Urgency, now: Instant) {
        // A peer may refuse a top-up (a range request made before the addresses are needed) but
        // grant the same ranges once a local request is waiting for them. A top-up in progress is
        // therefore replaced by an urgent request with a new id, so that a late refusal of the
        // top-up is ignored.
        match self.asks.get(&target) {
            Some(ask) if urgency == Urgency::Waiting && ask.urgency == Urgency::TopUp => {}
            Some(_) => return,
            None => {}
        }
        if self.asks.len() >= ASKS_MAX {
            self.counters.asks_full += 1;
            self.conclude(&target, &Error::Busy);
            return;
        }
        let id = self.next_id();
        let ask = Ask {
            id,
            donor: self.node,
            urgency,
            accepts_delayed: false,
            tries: 0,
            tried: BTreeSet::new(),
            silent: BTreeSet::new(),
            unready: VecDeque::new(),
            next: now,
        };
        self.asks.insert(target.clone(), ask);
        self.advance(&target, now);
    }

    /// Sends the range request to the next peer that owns part of `target`, or fails the request if
    /// no such peer is left.
    pub(super) fn advance(&mut self, target: &Target, now: Instant) {
        let Some(ask) = self.asks.get(target) else { return };
        let is_top_up = ask.urgency == Urgency::TopUp;
        match self.next_donor(target, &ask.tried) {
            Next::Donor(donor) => {
                let Some(ask) = self.asks.get_mut(target) else { return };
                (ask.donor, ask.tries) = (donor, 0);
                self.send_ask(target, now);
            }
            // There is no peer to ask, for example because this node has meanwhile become the
            // owner, or because no owner is known. Retry the waiting requests locally.
            Next::Nobody => {
                self.asks.remove(target);
                self.retry(|waiting| waiting.waits_for(target), now);
            }
            Next::Fail(_) if !is_top_up && self.fall_back(target, now) => {}
            Next::Fail(_) if !is_top_up && self.wait_for_unready_peer(target, now) => {}
            Next::Fail(error) => {
                self.asks.remove(target);
                if is_top_up {
                    self.pause_top_up(target.space, now);
                }
                self.conclude(target, &error);
            }
        }
    }

    /// Schedules the range request for a live peer that was not ready. The timeout of the local
    /// requests limits the repetitions. Returns `false` if there is no such peer.
    fn wait_for_unready_peer(&mut self, target: &Target, now: Instant) -> bool {
        let Some(ask) = self.asks.get_mut(target) else { return false };
        ask.unready.retain(|peer| self.alive.contains(peer));
        let Some(peer) = ask.unready.pop_front() else { return false };
        (ask.donor, ask.tries) = (peer, 0);
        ask.next = now + self.config.ask_timeout;
        true
    }

    fn next_donor(&self, target: &Target, tried: &BTreeSet<NodeId>) -> Next {
        match &target.span {
            Span::Exact(at) => self.holder(target.space, *at, tried),
            // A new Swarm leader is repeating an earlier allocation, and the address's owner is
            // unreachable. Ask no peer: when the waiting request is retried, this node records the
            // allocation itself.
            Span::Held { at, .. }
                if target.is_replay() && self.is_owner_unreachable(target.space, *at) =>
            {
                Next::Nobody
            }
            Span::Held { at, .. } => self.holder(target.space, *at, tried),
            Span::Ranges(ranges) => match self.best_donor(target.space, ranges, tried) {
                Some(donor) => Next::Donor(donor),
                None => Next::Fail(self.shortage(target, ranges)),
            },
        }
    }

    /// The live peer that owns the largest part of `ranges`, excluding the peers in `tried`.
    pub(super) fn best_donor(
        &self,
        space: Space,
        ranges: &[(u128, u128)],
        tried: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let owned = self.owned_by_others(space, ranges).into_iter();
        owned
            .filter(|(node, _)| self.alive.contains(node) && !tried.contains(node))
            .max_by_key(|&(node, owned)| (owned, self.weight(&space, node), node))
            .map(|(node, _)| node)
    }

    /// The peer to ask for one specific address or VNI, which can only be the value's owner.
    fn holder(&self, space: Space, at: u128, tried: &BTreeSet<NodeId>) -> Next {
        let owner = self.pools.get(&space).and_then(|pool| pool.owner(at));
        match owner.filter(|&owner| owner != self.node) {
            None => Next::Nobody,
            Some(owner) if self.alive.contains(&owner) && !tried.contains(&owner) => {
                Next::Donor(owner)
            }
            Some(owner) => Next::Fail(Error::OwnerAway { address: space.show(at), owner }),
        }
    }

    /// Whether the value `at` is owned by a peer that is not alive.
    pub(super) fn is_owner_unreachable(&self, space: Space, at: u128) -> bool {
        let owner = self.pools.get(&space).and_then(|pool| pool.owner(at));
        owner.is_some_and(|owner| owner != self.node && !self.alive.contains(&owner))
    }

    /// Whether any live peer can be asked for `target`.
    pub(super) fn has_donor(&self, target: &Target) -> bool {
        matches!(self.next_donor(target, &BTreeSet::new()), Next::Donor(_))
    }

    pub(super) fn owned_by_others(
        &self,
        space: Space,
        ranges: &[(u128, u128)],
    ) -> SortedMap<NodeId, u128> {
        let mut owned: SortedMap<NodeId, u128> = SortedMap::new();
        let Some(pool) = self.pools.get(&space) else { return owned };
        let (first, last) = space.usable();
        for &(low, high) in ranges {
            for (l, h, mark) in pool.marks.within(low.max(first), high.min(last)) {
                if mark.owner != self.node {
                    let sum = owned.entry(mark.owner).or_default();
                    *sum = sum.saturating_add(width(l, h));
                }
            }
        }
        owned
    }

    fn shortage(&self, target: &Target, ranges: &[(u128, u128)]) -> Error {
        let owned = self.owned_by_others(target.space, ranges);
        let away = owned.keys().filter(|node| !self.alive.contains(node)).copied().collect();
        let silent = self.asks.get(target).map(|ask| ask.silent.iter().copied().collect());
        let resting = self.pools.get(&target.space).map_or(0, |pool| {
            ranges.iter().map(|&(l, h)| pool.delayed_total(l, h)).fold(0, u128::saturating_add)
        });
        let shortage = Shortage { away, silent: silent.unwrap_or_default(), resting };
        match target.space {
            Space::Subnet { .. } => Error::NoAvailableIps(shortage),
            Space::Vni | Space::Blocks(_) => Error::NoMoreBlocks(shortage),
        }
    }

    fn send_ask(&mut self, target: &Target, now: Instant) {
        let need = self.waiting.values().filter(|w| w.waits_for(target)).count() as u64;
        let last = match &target.span {
            Span::Ranges(ranges) => self.shares(target.space, ranges).half_of_next_grant(),
            Span::Exact(_) | Span::Held { .. } => 0,
        };
        let Some(ask) = self.asks.get_mut(target) else { return };
        let last = if ask.accepts_delayed { ACCEPT_DELAYED } else { last };
        ask.tries += 1;
        ask.next = now + self.config.ask_timeout;
        let (to, id, subject) = (ask.donor, ask.id, target.space.subject());
        let want = match &target.span {
            Span::Exact(at) => AskWant::Exact(*at),
            Span::Ranges(ranges) => {
                AskWant::Block { ranges: ranges.clone(), need, last, urgency: ask.urgency }
            }
            Span::Held { at, kind, terms } => {
                let (at, kind, terms) = (*at, kind.clone(), *terms);
                let after = self.pools.get(&target.space).map_or(0, |pool| pool.generation(at));
                return self.send(to, &Message::Hold { id, subject, at, kind, terms, after });
            }
        };
        self.send(to, &Message::Ask { id, subject, want });
    }

    pub(super) fn on_grant(
        &mut self,
        id: TransferId,
        space: Space,
        marks: &IntervalMap<Mark>,
        now: Instant,
    ) {
        self.merge_received_marks(space, marks, now);
        let target = self.asked(id, space);
        let ask = target.as_ref().and_then(|target| self.asks.remove(target));
        let accepts_delayed = ask.is_some_and(|ask| ask.accepts_delayed);
        // A single granted address may have been released recently, if it was requested explicitly
        // or because no node had a free address. Such an address keeps its reuse delay, so only the
        // requests that wait for it can take it. A single address that no request waits for any
        // more also keeps the delay, because the reason for requesting it is unknown.
        let wants_any = matches!(target, Some(Target { span: Span::Ranges(_), .. }));
        let is_one_address = matches!(space, Space::Subnet { .. }) && marks.total() == 1;
        let skips_delay = !is_one_address || (wants_any && !accepts_delayed);
        if skips_delay && let Some(pool) = self.pools.get_mut(&space) {
            let (low, high) = space.bounds();
            pool.trust(low, high, marks, &mut self.out);
        }
        if accepts_delayed && let Some(target) = target {
            self.assign_delayed(&target, now);
        }
        self.retry_space(space, now);
        self.top_up(now);
    }

    pub(super) fn on_refuse(
        &mut self,
        from: NodeId,
        id: TransferId,
        space: Space,
        refusal: Refusal,
        (delta, passed): (Option<&[u8]>, Option<NodeId>),
        now: Instant,
    ) {
        if let Some(marks) = delta.and_then(decode_marks) {
            self.merge_received_marks(space, &marks, now);
        }
        let Some(target) = self.asked(id, space) else { return };
        let Some(ask) = self.asks.get_mut(&target).filter(|ask| ask.donor == from) else { return };
        // A Swarm leader's repeated allocation must not fail just because the address's owner is
        // not ready. The owner will soon be ready or declared failed, so keep resending until then.
        if refusal == Refusal::NotReady && target.is_replay() {
            return;
        }
        ask.tried.insert(from);
        // A peer that is starting, or has yet to learn of the pool, has not examined its ranges.
        if refusal == Refusal::NotReady || (refusal == Refusal::NotOwner && delta.is_none()) {
            ask.silent.insert(from);
            ask.unready.push_back(from);
        } else {
            ask.silent.remove(&from);
        }
        // The refusing peer forwarded the request to `next`, so wait for `next` to respond. If the
        // forwarded message is lost, this node resends the request directly to `next`.
        if let Some(next) = passed
            && self.alive.contains(&next)
            && !ask.tried.contains(&next)
        {
            (ask.donor, ask.tries) = (next, 0);
            ask.next = now + self.config.ask_timeout;
            return;
        }
        let error = match (refusal, &target.span) {
            (Refusal::InUse, Span::Exact(_) | Span::Held { .. }) => Error::IpAlreadyAllocated,
            (Refusal::Resting(ms), Span::Exact(_) | Span::Held { .. }) => {
                Error::Resting(Duration::from_millis(ms))
            }
            (Refusal::None | Refusal::NotOwner | Refusal::NotReady, _) | (_, Span::Ranges(_)) => {
                return self.advance(&target, now);
            }
        };
        self.asks.remove(&target);
        self.conclude(&target, &error);
    }

    pub(super) fn repeat_asks(&mut self, now: Instant) {
        let due: Vec<Target> =
            self.asks.iter().filter(|(_, ask)| ask.next <= now).map(|(t, _)| t.clone()).collect();
        for target in due {
            let Some(ask) = self.asks.get_mut(&target) else { continue };
            if ask.tries < TRIES_MAX || target.is_replay() {
                self.send_ask(&target, now);
                continue;
            }
            self.counters.unanswered += 1;
            ask.silent.insert(ask.donor);
            ask.tried.insert(ask.donor);
            self.advance(&target, now);
        }
    }

    pub(super) fn advance_asks_of_the_dead(&mut self, now: Instant) {
        let dead = self.asks.iter().filter(|(_, ask)| !self.alive.contains(&ask.donor));
        let dead: Vec<Target> = dead.map(|(target, _)| target.clone()).collect();
        for target in dead {
            self.advance(&target, now);
        }
    }

    /// Drops the range requests to peers that no local request waits for, except those made in
    /// advance (top-ups). A grant that arrives for a dropped request is still accepted.
    pub(super) fn drop_idle_asks(&mut self) {
        let waiting = &self.waiting;
        self.asks.retain(|target, ask| {
            ask.urgency == Urgency::TopUp || waiting.values().any(|w| w.waits_for(target))
        });
    }

    /// The error for a local request that timed out while waiting for a peer's response.
    pub(super) fn unanswered(&self, target: &Target) -> Error {
        match &target.span {
            Span::Ranges(ranges) => self.shortage(target, ranges),
            Span::Exact(at) | Span::Held { at, .. } => {
                let owner = self.asks.get(target).map_or(self.node, |ask| ask.donor);
                Error::OwnerAway { address: target.space.show(*at), owner }
            }
        }
    }

    /// Fails all local requests that wait for a peer to grant the addresses in `target`.
    fn conclude(&mut self, target: &Target, error: &Error) {
        self.fail_waiting(|waiting| waiting.waits_for(target), error);
    }

    pub(super) fn asked(&self, id: TransferId, space: Space) -> Option<Target> {
        let mut asks = self.asks.iter();
        asks.find(|(target, ask)| ask.id == id && target.space == space).map(|(t, _)| t.clone())
    }
}

impl Target {
    fn is_replay(&self) -> bool {
        matches!(&self.span, Span::Held { terms: Terms::Replay, .. })
    }
}

enum Next {
    Donor(NodeId),
    Nobody,
    Fail(Error),
}

impl super::Waiting {
    pub(super) fn waits_for(&self, target: &Target) -> bool {
        matches!(&self.wait, Wait::Ask(t) if t == target)
    }
}
