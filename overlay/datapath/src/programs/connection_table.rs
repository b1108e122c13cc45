//! Keeps room in a program's table of established TCP connections (`connection_table.h`, ADR 48).

pub(super) mod sweep;

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use weft_api::NetworkId;
use weft_collections::SortedSet;
use weft_planner::{Network, Planner};

pub(crate) use self::sweep::{Connection, Entries, User};
use self::sweep::{Outcome, Sweeper, Usage};
use crate::bpf::Maps;
use crate::kernel::error::NetlinkError;

/// The interval between sweeps of a table that has room. It exceeds the lifetime of an idle UDP
/// flow, which needs its service's entry but does not show in a sweep.
const SWEEP_INTERVAL: Duration = Duration::from_secs(300);
/// `BOTH_FINS` of `enum connection_state`.
pub(crate) const BOTH_FINS: u8 = 6;

/// The programs that have a connection table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableKind {
    /// The load balancer.
    Services,
    /// The policy filter.
    Policies,
    /// The return path of exposed networks and published services.
    ReturnPath,
}

/// The last eviction from a connection table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Eviction {
    /// When the eviction ended.
    pub at: Instant,
    /// The network of the table's heaviest user, if the network still exists on this host.
    pub network: Option<NetworkId>,
    /// The address of the heaviest user.
    pub address: IpAddr,
    /// The number of connections that this user had.
    pub held: usize,
    /// How many of them were deleted.
    pub evicted: usize,
}

/// Why a sweep ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    Interval,
    NearlyFull,
}

/// Schedules the sweeps of one table, and runs each on a thread of its own.
#[derive(Debug)]
pub(crate) struct ConnectionTable<T> {
    sweeper: Arc<Mutex<Sweeper<T>>>,
    usage: Usage,
    running: Option<(Trigger, JoinHandle<Result<Outcome, NetlinkError>>)>,
    next_sweep: Option<Instant>,
    /// The refusals at the end of the last sweep.
    refusals: u64,
    /// The users that the last sweep found.
    users: SortedSet<User>,
    /// The number of connections that were deleted to make room.
    pub(crate) evicted: u64,
    pub(crate) last_eviction: Option<Eviction>,
}

impl<T: Entries> ConnectionTable<T> {
    pub(crate) fn open(entries: T, maps: &mut Maps) -> Result<Self, NetlinkError> {
        let usage = maps.take("table_usage")?;
        let mut sweeper = Sweeper { entries, usage: Usage(usage.try_clone()?) };
        sweeper.usage.reset(0, sweeper.entries.capacity(), 0)?;
        Ok(Self {
            sweeper: Arc::new(Mutex::new(sweeper)),
            usage: Usage(usage),
            running: None,
            next_sweep: None,
            refusals: 0,
            users: SortedSet::new(),
            evicted: 0,
            last_eviction: None,
        })
    }

    /// The number of packets whose connection found no room.
    pub(crate) fn refusals(&self) -> u64 {
        self.usage.refusals()
    }

    /// Starts a sweep if one is due, or returns the result of a sweep that has ended.
    pub(crate) fn maintain<'a>(
        &mut self,
        planner: &Planner,
        network_of: impl Fn(User) -> Option<&'a Network>,
        now: Instant,
    ) -> Result<Option<(Trigger, T::Summary)>, NetlinkError> {
        if let Some((trigger, thread)) = self.running.take_if(|(_, thread)| thread.is_finished()) {
            let outcome = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            (self.users, self.refusals) = (outcome.users, self.usage.refusals());
            self.evicted += outcome.evicted;
            if let Some((user, held, evicted)) = outcome.heaviest {
                let (network, address) = (network_of(user).map(|one| one.id), user.address);
                tracing::warn!(%address, held, evicted, "a connection table was nearly full");
                self.last_eviction = Some(Eviction { at: now, network, address, held, evicted });
            }
            return Ok(Some((trigger, locked(&self.sweeper).entries.take_summary())));
        }
        let Some(trigger) = self.due(now) else { return Ok(None) };
        let is_gone = |user: &User| planner.is_vacant(network_of(*user), user.address);
        let gone = self.users.iter().copied().filter(is_gone).collect();
        let sweeper = self.sweeper.clone();
        let thread = thread::Builder::new().spawn(move || locked(&sweeper).sweep(&gone));
        let thread = thread.map_err(|error| NetlinkError::io("sweep a connection table", error))?;
        self.running = Some((trigger, thread));
        if trigger == Trigger::Interval {
            self.next_sweep = Some(now + SWEEP_INTERVAL);
        }
        Ok(None)
    }

    fn due(&self, now: Instant) -> Option<Trigger> {
        if self.running.is_some() {
            None
        } else if self.next_sweep.is_none_or(|at| at <= now) {
            Some(Trigger::Interval)
        } else {
            // Refusals reveal a full table whose size was underestimated.
            let is_full = self.usage.is_nearly_full() || self.usage.refusals() != self.refusals;
            is_full.then_some(Trigger::NearlyFull)
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
