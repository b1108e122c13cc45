//! Decides when a node repeats its introduction to a peer whose tunnel is silent.

use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;

/// How long a tunnel is silent before the first introduction. Most silences end by themselves.
const FIRST_DELAY: Duration = Duration::from_secs(2);
/// The delay after the first introduction. It exceeds WireGuard's interval between handshakes.
const SECOND_DELAY: Duration = Duration::from_secs(6);
/// The delay doubles up to this value.
const LONGEST_DELAY: Duration = Duration::from_secs(15);
/// The distance between resets doubles up to this many introductions. A reset also interrupts a
/// relayed path, which may work for ever while a firewall blocks the direct one.
const RESET_DISTANCE_MAX: u32 = 32;
/// The number of introductions that run at once.
pub const CONCURRENT_MAX: usize = 8;

/// An introduction that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    /// The peer.
    pub node: NodeId,
    /// See [`Request::resets`](super::introduction::Request::resets).
    pub resets: bool,
}

#[derive(Debug)]
struct Silence {
    /// `None` while an introduction runs.
    due: Option<Instant>,
    delay: Duration,
    /// How many introductions in a row the peer has accepted.
    accepted: u32,
}

/// The peers whose tunnels are silent.
#[derive(Debug, Default)]
pub struct Schedule(SortedMap<NodeId, Silence>);

impl Schedule {
    /// Sets the peers that have a public endpoint and a silent tunnel.
    pub fn set_silent(&mut self, silent: &[NodeId], now: Instant) {
        self.0.retain(|node, it| silent.contains(node) || it.due.is_none());
        for node in silent {
            let due = Some(now + FIRST_DELAY);
            self.0.entry(*node).or_insert(Silence { due, delay: SECOND_DELAY, accepted: 0 });
        }
    }

    /// Starts the introduction that has been due for longest. End it with [`Self::handle_result`].
    pub fn poll_attempt(&mut self, now: Instant) -> Option<Attempt> {
        if self.0.values().filter(|it| it.due.is_none()).count() >= CONCURRENT_MAX {
            return None;
        }
        let due = self.0.iter_mut().filter(|(_, it)| it.due.is_some_and(|due| due <= now));
        let (node, silence) = due.min_by_key(|(_, it)| it.due)?;
        silence.due = None;
        let count = silence.accepted;
        let resets = count.is_power_of_two() || (count > 0 && count % RESET_DISTANCE_MAX == 0);
        Some(Attempt { node: *node, resets })
    }

    /// Records whether the peer has accepted an introduction.
    pub fn handle_result(&mut self, node: NodeId, was_accepted: bool, now: Instant) {
        let Some(silence) = self.0.get_mut(&node) else { return };
        let accepted = if was_accepted { silence.accepted.wrapping_add(1) } else { 0 };
        // If the peer has just become reachable, a reset may be needed soon.
        let delay = if accepted == 1 { SECOND_DELAY } else { silence.delay };
        *silence =
            Silence { due: Some(now + delay), delay: LONGEST_DELAY.min(delay * 2), accepted };
    }
}
