//! Measures how long each peer has been failed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_networkdb::MemberEvent;

#[derive(Debug, Default)]
pub(super) struct Failures {
    failed: SortedMap<NodeId, Failure>,
    live: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Failure {
    since: Instant,
    /// When this agent last considered the peer live, if it ever did.
    last_live: Option<Instant>,
}

impl Failures {
    pub(super) fn handle_event(&mut self, event: &MemberEvent, now: Instant) {
        match event {
            MemberEvent::Up(member) => {
                self.failed.remove(&member.id);
                self.live.insert(member.id);
            }
            MemberEvent::Failed(node) => {
                let last_live = self.live.remove(node).then_some(now);
                self.failed.entry(*node).or_insert(Failure { since: now, last_live });
            }
            MemberEvent::Left(node) | MemberEvent::Forgotten(node) => {
                self.failed.remove(node);
                self.live.remove(node);
            }
            MemberEvent::Renamed(_) => {}
        }
    }

    pub(super) fn duration(&self, node: NodeId, now: Instant) -> Option<Duration> {
        self.failed.get(&node).map(|failure| now.saturating_duration_since(failure.since))
    }

    pub(super) fn durations(&self, now: Instant) -> impl Iterator<Item = (NodeId, Duration)> {
        self.failed.iter().map(move |(node, one)| (*node, now.saturating_duration_since(one.since)))
    }

    /// Discards the time so far. Without this, the first nodes to reconnect after an outage of the
    /// whole network would remove the others at once.
    pub(super) fn restart_clocks(&mut self, now: Instant) {
        self.failed.values_mut().for_each(|failure| failure.since = now);
    }

    /// Adopts a voter's longer measurement, so that restarts and replacements do not delay a
    /// removal for ever.
    pub(super) fn adopt(&mut self, node: NodeId, duration: Duration, now: Instant) {
        if let Some(failure) = self.failed.get_mut(&node)
            && let Some(since) = now.checked_sub(duration)
        {
            failure.since = failure.since.min(since.max(failure.last_live.unwrap_or(since)));
        }
    }
}
