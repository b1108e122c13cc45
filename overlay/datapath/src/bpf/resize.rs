//! Moves a program's entries into maps of another size (ADR 59).
//!
//! The new maps are complete before any filter uses them. The previous filters keep writing to the
//! old maps until they are replaced, so a thread copies those changes too.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use weft_collections::{SortedMap, SortedSet};

use super::capacity::{Capacities, Content, Limit, RawEntries, RawMap, Resizable};
use super::map::{self, Map};
use super::object::find_programs;
use super::program::Spec;
use crate::kernel::error::NetlinkError;

/// The longest `IDLE_TIMEOUT` of the programs.
const FLOW_LIFETIME: Duration = Duration::from_secs(180);
/// The map with the time until which a program opens no TCP connection.
const PAUSE_MAP: &str = "paused_until";
/// A pause ends by itself, in case the agent crashes.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The interval between copies of the changes grows with the time that the old filters remain.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The sizes of some programs' maps, by name and id. After an interrupted resize, a name has
/// several maps, and the newest has the highest id.
pub(super) type MapSizes = SortedMap<String, SortedMap<u32, u32>>;

/// The sizes that a program's maps get.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) sizes: SortedMap<&'static str, u32>,
    /// Why some maps keep their size.
    pub(super) refusals: Vec<String>,
}

impl Plan {
    pub(super) fn new(
        spec: &Spec,
        inherited: &MapSizes,
        wanted: Capacities,
    ) -> Result<Self, NetlinkError> {
        let newest = |table: &Resizable| inherited.get(table.name)?.last_key_value();
        let mut needed = SortedMap::<Limit, u32>::new();
        for table in spec.resizable() {
            let size = table.size_at(wanted.of(table.limit()));
            let Some((id, _)) = newest(table).filter(|(_, old)| size < **old) else { continue };
            let entries = table.open(*id)?.read_all();
            let expired = now_ns()?.saturating_sub(nanoseconds(FLOW_LIFETIME));
            let used = match table.content {
                Content::Connections => entries.len() * 4 / 3 + 1,
                Content::Services => entries.len(),
                Content::Datagrams(_) => {
                    entries.values().filter(|it| seen_ns(table, it) > expired).count()
                }
                Content::Handshakes(_) | Content::Cache => 0,
            };
            if used > size as usize {
                let most = needed.entry(table.limit()).or_default();
                *most = table.limit_at(used.try_into().unwrap_or(u32::MAX)).max(*most);
            }
        }
        let sizes = spec.resizable().map(|table| {
            let kept = newest(table).filter(|_| needed.contains_key(&table.limit()));
            (table.name, kept.map_or(table.size_at(wanted.of(table.limit())), |(_, old)| *old))
        });
        let refusals = needed.iter().map(|(limit, needed)| {
            let (key, wanted, program) = (limit.key(), wanted.of(*limit), spec.name);
            format!("`{key}` was not reduced to {wanted} for `{program}`, which needed {needed}")
        });
        Ok(Self { sizes: sizes.collect(), refusals: refusals.collect() })
    }
}

/// A resize whose new maps are complete.
pub(super) struct Resize {
    transfers: Vec<Transfer>,
    pause: Pause,
}

impl Resize {
    /// Copies the inherited maps that the program does not reuse. `ids` are the program's own maps.
    pub(super) fn start(
        spec: &'static Spec,
        inherited: &MapSizes,
        ids: &SortedMap<String, u32>,
    ) -> Result<Option<Self>, NetlinkError> {
        let old = |name: &str| inherited.get(name).into_iter().flat_map(SortedMap::keys).rev();
        let mut transfers = Vec::new();
        for table in spec.resizable().filter(|table| spec.reused.contains(&table.name)) {
            // Older generations of the agent's own entries are outdated.
            let generations = if table.content == Content::Services { 1 } else { usize::MAX };
            let own = ids[table.name];
            for id in old(table.name).take(generations).filter(|id| **id != own) {
                let (from, to) = (table.open(*id)?, table.open(own)?);
                let is_newest = old(table.name).next() == Some(id);
                transfers.push(Transfer { table, from, to, is_newest, copied: RawEntries::new() });
            }
        }
        if transfers.is_empty() {
            return Ok(None);
        }
        tracing::info!(program = spec.name, "resizing eBPF maps");
        let switches = old(PAUSE_MAP).map(|id| Map::new(PAUSE_MAP, map::open(*id)?));
        let mut resize = Self { transfers, pause: Pause(switches.collect::<Result<_, _>>()?) };
        // The first pass leaves little to write during the pause.
        resize.copy()?;
        resize.pause.until(now_ns()? + nanoseconds(PAUSE_MAX))?;
        resize.copy()?;
        Ok(Some(resize))
    }

    fn copy(&mut self) -> Result<(), NetlinkError> {
        // One full map must not cost the other maps their entries.
        let results: Vec<_> = self.transfers.iter_mut().map(Transfer::copy).collect();
        results.into_iter().collect()
    }

    /// Copies changes until the `previous` programs are unloaded, or the result is dropped.
    pub(super) fn follow(mut self, previous: SortedSet<u32>) -> Result<Sender<()>, NetlinkError> {
        let ((guard, dropped), start) = (mpsc::channel(), Instant::now());
        let interval = move || (start.elapsed() / 4).clamp(INTERVAL_MIN, INTERVAL_MAX);
        let follow = move || {
            while dropped.recv_timeout(interval()) == Err(RecvTimeoutError::Timeout) {
                let loaded = find_programs(aya::programs::loaded_programs(), &previous);
                let is_last = loaded.is_ok_and(|loaded| loaded.is_empty());
                if let Err(error) = self.copy() {
                    tracing::warn!(%error, "cannot copy new flows to a resized eBPF map");
                }
                if is_last {
                    return;
                }
            }
        };
        let thread = thread::Builder::new().spawn(follow);
        thread.map(|_| guard).map_err(|error| NetlinkError::io("resize eBPF maps", error))
    }
}

struct Transfer {
    table: &'static Resizable,
    from: Box<dyn RawMap>,
    to: Box<dyn RawMap>,
    /// An older generation's entries may not fit, which must not prevent every later load.
    is_newest: bool,
    /// The old map's entries at the last copy.
    copied: RawEntries,
}

impl Transfer {
    /// Repeats the old map's changes, except for entries that have also changed in the new map.
    fn copy(&mut self) -> Result<(), NetlinkError> {
        let mut entries = self.from.read_all();
        for (key, copied) in &self.copied {
            if entries.contains_key(key) {
                continue;
            }
            if let Some(missed) = self.from.read(key) {
                entries.insert(key.clone(), missed);
            } else if self.to.read(key).as_ref() == Some(copied) {
                self.to.write(key, None)?;
            }
        }
        let changed = entries.iter().filter(|(key, value)| self.copied.get(*key) != Some(*value));
        let mut changed: Vec<_> = changed.collect();
        // A smaller LRU map then evicts the oldest flows.
        changed.sort_by_cached_key(|(_, value)| seen_ns(self.table, value));
        let (mut result, mut failed) = (Ok(()), Vec::new());
        for (key, value) in changed {
            if self.to.read(key).as_ref() == self.copied.get(key)
                && let Err(error) = self.to.write(key, Some(value))
                && self.is_newest
            {
                result = Err(error);
                failed.push(key.clone());
            }
        }
        // The next copy tries these entries again.
        for key in failed {
            entries.remove(&key);
            entries.extend(self.copied.remove_entry(&key));
        }
        self.copied = entries;
        result
    }
}

/// Keeps the previous programs from opening connections, until it is dropped.
struct Pause(Vec<Map<u32, u64>>);

impl Pause {
    fn until(&mut self, time_ns: u64) -> Result<(), NetlinkError> {
        self.0.iter_mut().try_for_each(|switch| switch.insert(&0, &time_ns))
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        // After a failure, the pause still expires.
        let _ = self.until(0);
    }
}

fn seen_ns(table: &Resizable, value: &[u8]) -> u64 {
    let (Content::Datagrams(at) | Content::Handshakes(at)) = table.content else { return 0 };
    value[at..].first_chunk().copied().map_or(0, u64::from_ne_bytes)
}

/// Reads the programs' clock.
fn now_ns() -> Result<u64, NetlinkError> {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC);
    now.map(|now| nanoseconds(now.into()))
        .map_err(|errno| NetlinkError::io("read the clock", errno))
}

fn nanoseconds(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}
