//! Decides whether this host reaches its peers' hosts, from the replies to tunnel probes (ADR 79).
//!
//! Gossip shows whether some peer reaches a host's agent. A client needs to know whether its own
//! host reaches that host's kernel. The verdicts are local, and never change the membership. They
//! are one input of the [table of peers](crate::peers).

pub(crate) mod health;
mod targets;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::{SharedSort, SortedMap};

use crate::peers::{Tunnel, Verdict, Verdicts};
use health::Health;
pub use targets::{Target, Targets};

/// The interval between the probes of a tunnel that [is used](Target::is_used).
pub(crate) const INTERVAL: Duration = Duration::from_millis(250);
/// With more such tunnels than this, the interval grows in proportion.
pub(crate) const FAST_TUNNELS_MAX: usize = 10;
/// The minimum interval between the probes that an agent answers.
const AGENT_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval for any other tunnel. All of those share one probe per second.
const UNUSED_INTERVAL: Duration = Duration::from_secs(5);
/// The most probes that are sent at once, and the pause after them.
const BURST_MAX: usize = 24;
const BURST_PAUSE: Duration = Duration::from_millis(25);
/// The least silence after which a kernel counts as unreachable.
pub(crate) const KERNEL_TIMEOUT: Duration = Duration::from_millis(500);
/// The same for an agent, which can stall or restart.
const AGENT_TIMEOUT: Duration = Duration::from_secs(7);
/// Later replies are ignored.
pub(crate) const REPLY_AGE_MAX: Duration = Duration::from_secs(10);
/// A host is lost after this many unanswered probes of its gossip port, which span at least 30 s.
/// Probes are counted instead of time, because this agent may have been stalled.
const LOST_AFTER_PROBES: u32 = 7;

/// A probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The tunnel to send it through.
    pub tunnel: Tunnel,
    /// The peer.
    pub target: Target,
    /// The number that the reply repeats: the tunnel's random token, and the time.
    pub id: u64,
}

/// The probe schedule and the verdicts of one node.
#[derive(Debug)]
pub struct Reachability {
    start: Instant,
    seed: u64,
    /// By token.
    paths: SortedMap<u32, Path>,
    targets: Targets,
    /// The number of consecutive unanswered probes of each failed peer's gossip port.
    gossip_misses: SortedMap<NodeId, u32>,
    /// The earliest time of the next probes.
    not_before: Instant,
}

#[derive(Debug)]
struct Path {
    tunnel: Tunnel,
    target: Target,
    interval: Duration,
    last_probe: Option<Instant>,
    /// Whether the last reply came from the kernel. `None` before the first reply.
    is_kernel: Option<bool>,
    health: Health,
}

impl Reachability {
    /// Creates the state without targets. `seed` must be unpredictable, to prevent forged replies.
    pub fn new(seed: u64, now: Instant) -> Self {
        let (paths, targets, gossip_misses) = Default::default();
        Self { start: now, seed, paths, targets, gossip_misses, not_before: now }
    }

    /// Sets the tunnels to probe.
    pub fn set_targets(&mut self, targets: Targets) {
        let used = targets.tunnels.values().filter(|target| target.is_used).count();
        let times = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let of_used = INTERVAL * times(used.div_ceil(FAST_TUNNELS_MAX));
        let of_unused = UNUSED_INTERVAL.max(AGENT_INTERVAL * times(targets.tunnels.len() - used));
        let known = std::mem::take(&mut self.paths).into_iter();
        let mut known: SortedMap<_, _> = known.map(|(_, path)| (path.tunnel, path)).collect();
        for (&tunnel, &target) in &targets.tunnels {
            let mut path = known.remove(&tunnel).unwrap_or_else(|| Path::new(tunnel, target));
            path.interval = if target.is_used { of_used } else { of_unused };
            if path.target.is_live != target.is_live {
                path.last_probe = None;
            }
            path.target = target;
            let seed = self.seed ^ tunnel.transport as u64;
            let mut token =
                xxhash_rust::xxh3::xxh3_64_with_seed(tunnel.node.as_bytes(), seed) as u32;
            while self.paths.contains_key(&token) {
                token = token.wrapping_add(1);
            }
            self.paths.insert(token, path);
        }
        self.gossip_misses.retain(|id, _| targets.members.get(id).is_some_and(|(_, alive)| !alive));
        self.targets = targets;
    }

    /// Handles the reply to a [`Probe`].
    pub fn handle_reply(&mut self, id: u64, is_kernel: bool, now: Instant) {
        let age = Duration::from_millis(self.millis(now).wrapping_sub(id as u32).into());
        let path = self.paths.get_mut(&((id >> u32::BITS) as u32));
        let Some(path) = path.filter(|_| age <= REPLY_AGE_MAX) else { return };
        if path.is_kernel.replace(is_kernel).is_none() {
            path.health.assume_round_trip(age);
        }
        path.health.on_reply(age, now);
        self.gossip_misses.remove(&path.tunnel.node);
    }

    /// Handles a probe of a failed peer's gossip port, where the kernel answers without an agent.
    /// Returns whether the host has just become lost.
    pub fn handle_gossip_probe(&mut self, node: NodeId, is_silent: bool) -> bool {
        // If only the agent answers a tunnel's probes, their loss says nothing about the host.
        let paths = self.paths.values_mut().filter(|path| !is_silent && path.tunnel.node == node);
        for path in paths.filter(|path| path.is_kernel == Some(false)) {
            path.health.excuse_misses();
        }
        let misses = self.gossip_misses.entry(node).or_default();
        *misses = if is_silent { misses.saturating_add(1) } else { 0 };
        *misses == LOST_AFTER_PROBES
    }

    /// Updates the verdicts, and returns the probes to send. Pass all received replies first.
    pub fn handle_timeout(&mut self, now: Instant) -> Vec<Probe> {
        let (start, millis) = (self.start, u64::from(self.millis(now)));
        for Path { is_kernel, health, .. } in self.paths.values_mut() {
            health
                .update(if *is_kernel == Some(true) { KERNEL_TIMEOUT } else { AGENT_TIMEOUT }, now);
        }
        let mut due: Vec<_> = self.paths.iter_mut().filter(|it| it.1.due(start) <= now).collect();
        if due.is_empty() || now < self.not_before {
            return Vec::new();
        }
        self.not_before = now + BURST_PAUSE;
        due.shared_sort_by_key(|(_, path)| path.due(start));
        let probes = due.into_iter().take(BURST_MAX).map(|(token, path)| {
            path.health.on_probe(now);
            path.last_probe = Some(now);
            let id = u64::from(*token) << u32::BITS | millis;
            Probe { tunnel: path.tunnel, target: path.target, id }
        });
        probes.collect()
    }

    /// Returns when to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.paths.values().map(|path| path.due(self.start).max(self.not_before)).min()
    }

    /// Returns the current verdicts.
    pub fn verdicts(&self, now: Instant) -> Verdicts {
        let mut all = Verdicts::default();
        for path in self.paths.values() {
            let Some(verdict) = path.health.verdict(now) else { continue };
            all.tunnels.insert(path.tunnel, verdict);
        }
        let lost = self.gossip_misses.iter().filter(|(_, misses)| **misses >= LOST_AFTER_PROBES);
        let lost = lost.filter_map(|(id, _)| Some(self.targets.members.get(id)?.0));
        let mut lost: BTreeSet<_> = lost.collect();
        if !lost.is_empty() {
            // A reinstalled host has the address of its failed former node.
            for (address, _) in self.targets.members.values().filter(|(_, is_alive)| *is_alive) {
                lost.remove(address);
            }
        }
        all.hosts.lost = lost;
        let answering = self.gossip_misses.iter().filter(|(_, misses)| **misses == 0);
        let with_reply = all.tunnels.iter().filter(|(_, verdict)| **verdict == Verdict::Up);
        all.running =
            answering.map(|(id, _)| *id).chain(with_reply.map(|(it, _)| it.node)).collect();
        all
    }

    /// The time in a probe's id, which wraps around.
    fn millis(&self, now: Instant) -> u32 {
        now.saturating_duration_since(self.start).as_millis() as u32
    }
}

impl Path {
    /// Continues with the previous agent's verdict, so that a restart changes no backend.
    fn new(tunnel: Tunnel, target: Target) -> Self {
        let has_replied = target.stored == Some(Verdict::Up);
        Self {
            tunnel,
            target,
            interval: INTERVAL,
            last_probe: None,
            is_kernel: (has_replied || target.is_used && target.expects_kernel).then_some(true),
            health: Health::new(target.stored),
        }
    }

    /// Returns the time of the next probe. Regular probes are aligned to multiples of their
    /// interval since `start`, so that one wake-up serves all tunnels.
    fn due(&self, start: Instant) -> Instant {
        let Some(last) = self.last_probe else { return start };
        let retry = self.health.retry_interval();
        let retry = retry.map(|it| if self.is_kernel == Some(true) { it } else { AGENT_INTERVAL });
        let least = if self.is_kernel == Some(false) { AGENT_INTERVAL } else { INTERVAL };
        let interval = self.interval.max(least);
        let phase = last.saturating_duration_since(start).as_nanos() % interval.as_nanos();
        let regular = last + interval - Duration::from_nanos(phase as u64);
        retry.map_or(regular, |retry| regular.min(last + retry))
    }
}
