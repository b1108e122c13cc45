//! Responses to range requests from peers.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::NodeId;

use super::blocks::{ASK_RANGES_MAX, low_water};
use super::range_requests::ACCEPT_DELAYED;
use super::{Ipam, Phase, SPANS_MAX};
use crate::interval::{IntervalMap, width};
use crate::message::{AskWant, Message, Refusal, TransferId, Urgency};
use crate::pool::Pool;
use crate::ranges::encode_marks;
use crate::record::{Donation, Key};
use crate::space::Space;

/// The number of grants stored per requesting peer, so that a resent range request gets the same
/// response. A peer has at most one request in progress for each set of values that it wants. Once
/// the limit is reached, a request that is older than all stored grants is ignored.
const DONATIONS_MAX: usize = 64;
/// The maximum number of requesters whose grants are stored.
const REQUESTERS_MAX: usize = 1024;
/// The maximum number of times that a range request is forwarded from one peer to the next.
const FORWARDS_MAX: usize = 16;

impl Ipam {
    pub(super) fn on_ask(
        &mut self,
        from: NodeId,
        id: TransferId,
        space: Space,
        want: AskWant,
        tried: &[NodeId],
        now: Instant,
    ) {
        if let Some(known) = self.donations.get(&from) {
            if let Some(Donation { subject, delta }) = known.get(&id).cloned() {
                self.send(from, &Message::Grant { id, subject, delta });
                return;
            }
            let full = known.len() >= DONATIONS_MAX;
            if full && known.first_key_value().is_some_and(|(&oldest, _)| id < oldest) {
                return;
            }
        }
        // Ignore range requests from a peer that has announced that it is leaving, unless the peer
        // has restarted since the announcement.
        if self.leaves_since(from, id) {
            return;
        }
        self.departing.remove(&from);
        match self.choose(space, &want, now) {
            Ok(piece) => self.grant(from, id, space, piece),
            Err((refusal, at)) => {
                let delta = self.owner_delta(space, at);
                let passed = self.forward_ask(from, id, space, want, tried);
                let subject = space.subject();
                self.send(from, &Message::Refuse { id, subject, refusal, delta, passed });
            }
        }
    }

    /// Forwards a range request that this node cannot satisfy to another peer that owns part of the
    /// ranges, and returns that peer. The caller notifies the requester. Forwarding saves half a
    /// round trip, compared with the requester sending a new request.
    fn forward_ask(
        &mut self,
        asker: NodeId,
        id: TransferId,
        space: Space,
        want: AskWant,
        tried: &[NodeId],
    ) -> Option<NodeId> {
        let AskWant::Block { ranges, urgency: Urgency::Waiting, .. } = &want else { return None };
        if tried.len() >= FORWARDS_MAX {
            return None;
        }
        let tried: Vec<NodeId> = tried.iter().copied().chain([self.node]).collect();
        let gone: BTreeSet<NodeId> = tried.iter().copied().chain([asker]).collect();
        let to = self.best_donor(space, ranges, &gone)?;
        let subject = space.subject();
        self.send(to, &Message::Pass { asker, id, subject, want, tried });
        Some(to)
    }

    /// Selects the range to grant, or the reason to refuse.
    fn choose(
        &mut self,
        space: Space,
        want: &AskWant,
        now: Instant,
    ) -> Result<(u128, u128), (Refusal, Option<u128>)> {
        if self.phase != Phase::Ready || self.is_paused {
            return Err((Refusal::NotReady, None));
        }
        let Some(pool) = self.pools.get(&space) else { return Err((Refusal::NotOwner, None)) };
        let is_subnet = matches!(space, Space::Subnet { .. });
        match want {
            &AskWant::Exact(at) if pool.owner(at) != Some(self.node) => {
                Err((Refusal::NotOwner, Some(at)))
            }
            &AskWant::Exact(at) if pool.is_free(at) => Ok((at, at)),
            // The address is unused but still in its reuse delay, which does not apply to an
            // explicit request.
            &AskWant::Exact(at) if is_subnet && pool.is_open(at) => Ok((at, at)),
            &AskWant::Exact(at) => Err(match pool.resting(at) {
                Some(rest) if pool.endpoint(at).is_none() => {
                    let left = rest.until.saturating_duration_since(now).as_millis();
                    (Refusal::Resting(u64::try_from(left).unwrap_or(u64::MAX)), None)
                }
                Some(_) | None => (Refusal::InUse, None),
            }),
            AskWant::Block { ranges, need, last, urgency } => {
                let ranges = ranges.iter().copied().take(ASK_RANGES_MAX);
                let ranges: Vec<_> = ranges.filter(|(low, high)| low <= high).collect();
                let piece = self.piece_for(space, &ranges, u128::from(*need), *last, *urgency);
                let rested = |pool: &Pool| pool.oldest_delayed(&ranges).map(|at| (at, at));
                let accepts_delayed = is_subnet && *last == ACCEPT_DELAYED;
                let pool = self.pools.get(&space).filter(|_| accepts_delayed);
                piece.or_else(|| pool.and_then(rested)).ok_or((Refusal::None, None))
            }
        }
    }

    /// Transfers ownership of `piece` to the peer `to`, stores the grant on disk, and sends it.
    fn grant(&mut self, to: NodeId, id: TransferId, space: Space, piece: (u128, u128)) {
        let Some(pool) = self.pools.get_mut(&space) else { return };
        let delta = encode_marks(&pool.give(&[piece], to, &mut self.out));
        let donation = Donation { subject: space.subject(), delta };
        self.out.push_back(Key::Donation(to, id).put(&donation));
        let Donation { subject, delta } = donation.clone();
        let known = self.donations.entry(to).or_default();
        known.insert(id, donation);
        if known.len() > DONATIONS_MAX
            && let Some((oldest, _)) = known.pop_first()
        {
            self.out.push_back(Key::Donation(to, oldest).remove());
        }
        self.forget_askers(to);
        self.send(to, &Message::Grant { id, subject, delta });
    }

    fn forget_askers(&mut self, but: NodeId) {
        while self.donations.len() > REQUESTERS_MAX {
            let mut gone = self.donations.keys().filter(|n| **n != but && !self.alive.contains(n));
            let mut any = self.donations.keys().filter(|n| **n != but);
            let Some(node) = gone.next().or_else(|| any.next()).copied() else { return };
            let records = self.donations.remove(&node).unwrap_or_default();
            let keys = records.into_keys().map(|id| Key::Donation(node, id).remove());
            self.out.extend(keys);
        }
    }

    /// Selects the range to grant to a requesting peer. If no live peer owns enough of the pool to
    /// keep allocating after this node fails, the grant is enlarged so that the requester does.
    fn piece_for(
        &mut self,
        space: Space,
        ranges: &[(u128, u128)],
        need: u128,
        last: u128,
        urgency: Urgency,
    ) -> Option<(u128, u128)> {
        let shares = self.shares(space, ranges);
        let pool = self.pools.get(&space)?;
        let ordinary = shares.grant(if last == ACCEPT_DELAYED { 0 } else { last }).max(need);
        let mut size = ordinary.max(shares.missing_reserve(pool.has_split));
        if urgency == Urgency::TopUp {
            let spare = pool.free_total().saturating_sub(low_water(space).saturating_mul(2));
            size = size.min(spare).min(shares.top_up_max());
        }
        let (low, high) = self.piece_of_size(space, ranges, size)?;
        if width(low, high) > ordinary && !shares.is_majority() {
            self.pools.get_mut(&space)?.has_split = true;
        }
        Some((low, high))
    }

    /// Selects up to `size` values from the largest free interval. The result is at most half of
    /// the interval. The half is rounded up, so that an interval of one address can be granted too.
    pub(super) fn piece_of_size(
        &mut self,
        space: Space,
        ranges: &[(u128, u128)],
        size: u128,
    ) -> Option<(u128, u128)> {
        let pool = self.pools.get(&space)?;
        if pool.marks.len() > SPANS_MAX {
            self.counters.fragmented += 1;
            return None;
        }
        let (low, high) = largest_hole(pool, ranges)?;
        let size = size.min(width(low, high).div_ceil(2));
        // Grant the upper end of the interval, because this node allocates in ascending order from
        // the lower end.
        (size > 0).then(|| (high - (size - 1), high))
    }

    /// The encoded owner and version of `at`, to redirect a requester that contacted the wrong
    /// node.
    pub(super) fn owner_delta(&self, space: Space, at: Option<u128>) -> Option<Vec<u8>> {
        let at = at?;
        let mark = self.pools.get(&space)?.marks.get(at)?;
        let mut delta = IntervalMap::default();
        delta.set(at, at, *mark);
        Some(encode_marks(&delta))
    }
}

fn largest_hole(pool: &Pool, ranges: &[(u128, u128)]) -> Option<(u128, u128)> {
    let holes = ranges.iter().flat_map(|&(low, high)| pool.free_in(low, high));
    // On a tie, `max_by_key` selects the highest interval, which is farthest from the low addresses
    // that this node allocates first.
    holes.max_by_key(|&(low, high)| width(low, high))
}
