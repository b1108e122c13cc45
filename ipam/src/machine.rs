//! The allocator's state machine, `Ipam`, and its configuration.

mod bindings;
mod blocks;
mod donor;
mod holds;
mod inherit;
mod leaving;
mod networks;
mod range_requests;
mod records;
mod releases;
mod requests;
mod restore;
mod reuse;
mod shares;
mod transfers;

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SortedMap;

use crate::allocation::Allocation;
use crate::codec;
use crate::interval::width;
use crate::message::{Message, TransferId};
use crate::output::{Output, Reason};
use crate::pool::{Cause, Pool, ReuseDelay};
use crate::ranges::decode_marks;
use crate::record::Donation;
use crate::space::Space;

use holds::Hold;
use leaving::DepartingPeer;
use range_requests::{Ask, Target};
use releases::Release;
use requests::Waiting;
use transfers::Transfer;

/// A node stops granting ranges to peers from an address space whose ownership is fragmented into
/// more intervals than this.
const SPANS_MAX: usize = 1 << 17;

/// This node's identity and timeouts.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's id.
    pub node: NodeId,
    /// A seed for choosing between equally suitable peers, when this node requests ranges from a
    /// peer or transfers ranges to one.
    pub seed: [u8; 32],
    /// The reuse delay: the time before a released address is assigned automatically again.
    /// Explicit requests ignore it. Default 60 s.
    pub rest: Duration,
    /// How long a request may wait for other nodes. Default 10 s.
    pub request_timeout: Duration,
    /// How long to wait for a peer's response to a range request before resending the request.
    /// After three attempts, the next peer that owns ranges is tried. Default 500 ms.
    pub ask_timeout: Duration,
    /// How long this node may take to hand over its ranges when it leaves the cluster. Default 10
    /// s.
    pub leave_timeout: Duration,
}

impl Config {
    /// The defaults for a node.
    pub fn new(node: NodeId, seed: [u8; 32]) -> Self {
        Self {
            node,
            seed,
            rest: Duration::from_secs(60),
            request_timeout: Duration::from_secs(10),
            ask_timeout: Duration::from_millis(500),
            leave_timeout: Duration::from_secs(10),
        }
    }
}

/// One line of `weft ipam ls`: the part of one address space that one node owns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holding {
    /// The address space.
    pub space: Space,
    /// The owning node.
    pub owner: NodeId,
    /// The number of addresses, VNIs or default pools that the node owns.
    pub owned: u128,
    /// The number of separate intervals that the node's part of the space consists of.
    pub intervals: usize,
    /// How the addresses that this node owns are used. `None` for peers, whose usage is not
    /// replicated.
    pub local: Option<Local>,
}

/// How the part of an address space that this node owns is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Local {
    /// The number of allocated values.
    pub used: u128,
    /// The number of free values.
    pub free: u128,
    /// The number of values that were released too recently to be assigned automatically again.
    pub resting: u128,
}

/// Error counters, by cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Messages and replicated records that could not be decoded.
    pub malformed: u64,
    /// Requests refused because too many were waiting.
    pub busy: u64,
    /// Range requests that a live owner did not answer in three attempts.
    pub unanswered: u64,
    /// Range requests from peers that were refused because the space's ownership is too fragmented.
    pub fragmented: u64,
    /// Range requests not sent because too many were in progress.
    pub asks_full: u64,
}

/// The lifecycle phase, which determines the operations that are allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The replicated records are not synced yet, so the node neither allocates addresses nor
    /// grants ranges to peers.
    Starting,
    Ready,
    /// The node was asked to leave the cluster before it was ready. It starts the handover of its
    /// ranges as soon as it is ready, and gives up and leaves at `until` at the latest.
    Unready {
        until: Instant,
    },
    /// The node is leaving the cluster and handing over its ranges, until `until` at the latest.
    Leaving {
        until: Instant,
    },
    /// The node has left the cluster: the handover of its ranges has completed or timed out.
    Left,
    /// The node's disk has lost earlier writes, so nothing more may be allocated or transferred
    /// under this node id.
    Stopped,
}

/// The allocator of one node.
#[derive(Debug)]
pub struct Ipam {
    config: Config,
    node: NodeId,
    phase: Phase,
    pools: SortedMap<Space, Pool>,
    definitions: SortedMap<NetworkId, Definition>,
    deleted: BTreeSet<NetworkId>,
    /// Members removed with `weft forget` whose ranges this node takes over. Stored on disk.
    inherited: BTreeSet<NodeId>,
    /// The lowest ownership version that a takeover writes.
    takeover_version: u64,
    /// See [`Ipam::set_paused`].
    is_paused: bool,
    /// Live members other than this node.
    alive: BTreeSet<NodeId>,
    /// See [`Ipam::set_unreliable`].
    unreliable: BTreeSet<NodeId>,
    boot: u64,
    serial: u64,
    stamp: u64,
    /// The waiting requests, keyed by arrival order. All requests have the same timeout, so this is
    /// also the order of their deadlines.
    waiting: SortedMap<u64, Waiting>,
    arrivals: u64,
    asks: SortedMap<Target, Ask>,
    donations: SortedMap<NodeId, SortedMap<TransferId, Donation>>,
    transfers: SortedMap<TransferId, Transfer>,
    /// Members that failed while this node was leaving the cluster, before they acknowledged the
    /// handover of this node's ranges.
    unacknowledged: BTreeSet<NodeId>,
    /// Peers to which this departing node has sent its final `Leave`.
    final_leave_sent: BTreeSet<NodeId>,
    /// Peers that are leaving.
    departing: SortedMap<NodeId, DepartingPeer>,
    releases: SortedMap<(Space, u128), Release>,
    /// The running reuse delays: expiry, space, and first and last value. All delays have the same
    /// length, so appending keeps the queue sorted by expiry.
    reuse_delays: VecDeque<(Instant, Space, u128, u128)>,
    /// The earliest `top_up_after` of all pools, which `poll_timeout` needs after every input.
    next_top_up: Option<Instant>,
    counters: Counters,
    out: VecDeque<Output>,
}

impl Ipam {
    /// Handles a message from a peer's allocator. Malformed messages are counted and ignored.
    pub fn handle_message(&mut self, from: NodeId, bytes: &[u8], now: Instant) {
        if self.on_message(from, bytes, now).is_none() {
            self.counters.malformed += 1;
        }
    }

    /// Returns `None` if the message is malformed.
    fn on_message(&mut self, from: NodeId, bytes: &[u8], now: Instant) -> Option<()> {
        let space = |subject: Vec<u8>| Space::from_subject(&subject);
        match codec::decode::<Message>(bytes)? {
            Message::Ask { id, subject, want } => {
                self.on_ask(from, id, space(subject)?, want, &[], now);
            }
            // Ignore a forwarded range request if the requester is not alive. A node that has
            // failed or is being removed must not receive ranges.
            Message::Pass { asker, .. } if !self.alive.contains(&asker) => {}
            Message::Pass { asker, id, subject, want, tried } => {
                self.on_ask(asker, id, space(subject)?, want, &tried, now);
            }
            Message::Grant { id, subject, delta } => {
                self.on_grant(id, space(subject)?, &decode_marks(&delta)?, now);
            }
            Message::Refuse { id, subject, refusal, delta, passed } => {
                let details = (delta.as_deref(), passed);
                self.on_refuse(from, id, space(subject)?, refusal, details, now);
            }
            Message::Transfer { id, subject, delta, rested } => {
                self.on_transfer(from, id, space(subject)?, &decode_marks(&delta)?, &rested, now);
            }
            Message::Received { id } => self.on_received(from, id, now),
            Message::Release { subject, at, generation } => {
                self.release_owned(space(subject)?, at, generation, now);
            }
            Message::Hold { kind, .. } if !kind.is_valid() => return None,
            Message::Hold { id, subject, at, kind, terms: _, after } => {
                self.on_hold(from, id, space(subject)?, &Hold { at, kind, after });
            }
            Message::Held { id, subject, state } => {
                let state = Allocation::decode(&state).ok().filter(|it| *it != Allocation::Dropped);
                self.on_held(id, space(subject)?, state?, now);
            }
            Message::Leave { id, last } => self.on_leave(from, id, last),
            Message::Farewell { id, yours } => self.on_farewell(from, id, &yours, now),
        }
        Some(())
    }

    /// Sets the members that get ranges without asking only if no other member can take them.
    pub fn set_unreliable(&mut self, nodes: BTreeSet<NodeId>) {
        self.unreliable = nodes;
    }

    /// Sets the live members. The list may or may not include this node.
    pub fn on_members(&mut self, alive: &[NodeId], now: Instant) {
        self.alive = alive.iter().copied().filter(|&node| node != self.node).collect();
        self.final_leave_sent = self.final_leave_sent.intersection(&self.alive).copied().collect();
        self.forget_receivers(now);
        self.advance_asks_of_the_dead(now);
        self.drive_releases(now);
        self.retry_held(now);
        self.top_up(now);
    }

    /// Enables allocation. Call this method after startup, once the replicated records have been
    /// synced with every live member.
    pub fn on_ready(&mut self, now: Instant) {
        match self.phase {
            Phase::Starting => self.phase = Phase::Ready,
            Phase::Unready { until } => {
                self.phase = Phase::Ready;
                return self.leave_until(until, now);
            }
            Phase::Ready | Phase::Leaving { .. } | Phase::Left | Phase::Stopped => return,
        }
        self.init_pending_networks(now);
        self.drive_releases(now);
        self.retry_held(now);
        self.top_up(now);
    }

    /// Stops or resumes new allocations and grants. Meanwhile, requests wait as during startup.
    pub fn set_paused(&mut self, is_paused: bool, now: Instant) {
        if std::mem::replace(&mut self.is_paused, is_paused) != is_paused {
            self.retry(|_| true, now);
        }
    }

    /// The part of each address space that each node owns, for display.
    pub fn holdings(&self) -> Vec<Holding> {
        let mut holdings = Vec::new();
        for pool in self.pools.values() {
            let mut owners: SortedMap<NodeId, (u128, usize)> = SortedMap::new();
            for (low, high, mark) in pool.marks.iter() {
                let entry = owners.entry(mark.owner).or_default();
                *entry = (entry.0.saturating_add(width(low, high)), entry.1 + 1);
            }
            for (owner, (owned, intervals)) in owners {
                let (low, high) = pool.space.bounds();
                let local = (owner == self.node).then(|| Local {
                    used: pool.used_total(),
                    free: pool.free_total(),
                    resting: pool.delayed_total(low, high),
                });
                holdings.push(Holding { space: pool.space, owner, owned, intervals, local });
            }
        }
        holdings
    }

    /// The error counters.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The next output. Drain until `None` after each input.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// When to call [`Self::handle_timeout`], and why.
    pub fn poll_timeout(&self) -> Option<(Instant, Reason)> {
        let leave = match self.phase {
            Phase::Unready { until } | Phase::Leaving { until } => Some(until),
            Phase::Starting | Phase::Ready | Phase::Left | Phase::Stopped => None,
        };
        [
            (self.waiting.values().next().map(|w| w.deadline), Reason::Deadline),
            (self.asks.values().map(|ask| ask.next).min(), Reason::Ask),
            (self.reuse_delays.front().map(|rest| rest.0), Reason::Rest),
            (self.next_top_up, Reason::TopUp),
            (self.transfers.values().map(|t| t.next).min(), Reason::Transfer),
            (self.releases.values().map(|r| r.next).min(), Reason::Release),
            (leave, Reason::Leave),
        ]
        .into_iter()
        .filter_map(|(at, reason)| at.map(|at| (at, reason)))
        .min()
    }

    /// Handles all expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        while let Some((_, reason)) = self.poll_timeout().filter(|(at, _)| *at <= now) {
            match reason {
                Reason::Deadline => self.give_up_waiting(now),
                Reason::Ask => self.repeat_asks(now),
                Reason::Rest => self.end_reuse_delays(now),
                Reason::TopUp => self.top_up_again(now),
                Reason::Transfer => self.repeat_transfers(now),
                Reason::Release => self.repeat_releases(now),
                Reason::Leave => self.end_leave(),
            }
        }
    }

    // ---- helpers for the submodules

    fn send(&mut self, to: NodeId, message: &Message) {
        self.out.push_back(Output::Message { to, bytes: codec::encode(message) });
    }

    fn next_id(&mut self) -> TransferId {
        self.serial += 1;
        TransferId { boot: self.boot, serial: self.serial }
    }

    /// The state of a space, created on first use, and the queue for its outputs. `None` if the
    /// space's network is deleted.
    fn pool_mut(&mut self, space: Space) -> Option<(&mut Pool, &mut VecDeque<Output>)> {
        if self.is_deleted(space) {
            return None;
        }
        if !self.pools.contains_key(&space) {
            let mut pool = Pool::new(space, self.node);
            pool.block(self.blocked_of(space));
            self.pools.insert(space, pool);
        }
        Some((self.pools.get_mut(&space)?, &mut self.out))
    }

    fn start_reuse_delay(
        &mut self,
        space: Space,
        low: u128,
        high: u128,
        cause: Cause,
        now: Instant,
    ) {
        let until = now + self.config.rest;
        if let Some(pool) = self.pools.get_mut(&space) {
            pool.start_reuse_delay(low, high, ReuseDelay { until, cause }, &mut self.out);
            self.reuse_delays.push_back((until, space, low, high));
        }
    }

    fn end_reuse_delays(&mut self, now: Instant) {
        while let Some(&(until, space, low, high)) = self.reuse_delays.front() {
            if until > now {
                return;
            }
            self.reuse_delays.pop_front();
            if let Some(pool) = self.pools.get_mut(&space) {
                pool.end_reuse_delay(low, high, now, &mut self.out);
            }
        }
    }

    /// A pseudo-random rank for choosing between equally suitable peers. A peer's rank is stable
    /// across calls, but each node ranks its peers differently.
    fn weight(&self, space: &Space, node: NodeId) -> u64 {
        let bytes = self.config.seed.iter().chain(node.as_bytes()).copied();
        let hash = bytes.chain(space.subject()).fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        hash ^ (hash >> 29)
    }
}

#[cfg(test)]
mod tests;
