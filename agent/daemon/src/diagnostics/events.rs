//! Gathers and follows the events of all nodes, for `weft events`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, interval_at};
use weft_agent_diagnostics::peer_messages::PeerMessage;
use weft_api::NodeId;
use weft_api::control::{ControlError, EventKind, EventQuery, EventResource, WatchLine};
use weft_networkdb::MemberState;

use crate::control::Answer;
use crate::diagnostics::Diagnostics;
use crate::journal::now_ms;

/// Capacity of each watcher's event queue.
const LINES_QUEUED_MAX: usize = 256;
/// Maximum number of concurrent event requests to peers.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// Time limit for fetching older events that did not fit in a peer's first response.
const PAGING_TIMEOUT: Duration = Duration::from_secs(5);
/// How many of the newest stored events are compared with live ones to drop duplicates.
const DUPLICATES_MAX: usize = 1024;
/// Interval at which event subscriptions to peers are renewed.
const RENEW_EVERY: Duration = Duration::from_secs(5);
/// Reports of the same membership change within this window count as one event.
const DEDUP_WINDOW_MS: u64 = 30_000;

impl Diagnostics {
    /// Returns the events of all nodes, with a gap event for each incomplete list.
    pub(crate) async fn list_events(&self, query: EventQuery) -> Vec<EventResource> {
        self.gather_events(query, Instant::now() + PAGING_TIMEOUT).await
    }

    /// Requests each peer's newest events, then older ones until the deadline.
    async fn gather_events(&self, query: EventQuery, deadline: Instant) -> Vec<EventResource> {
        let others = self.controller.node(|node, _| {
            let others = node.db().members().filter(|member| member.id != node.id());
            others.map(|member| (member.id, member.name.clone(), member.state)).collect::<Vec<_>>()
        });
        let others = others.await.unwrap_or_default();
        let asked = others.into_iter().map(|other| self.events_of(other, query.clone(), deadline));
        // Limit concurrency, because the responses share a socket with gossip.
        let asked =
            stream::iter(asked).buffer_unordered(CONCURRENT_REQUESTS_MAX).collect::<Vec<_>>();
        let (own, others) =
            tokio::join!(self.controller.settings().journal.read(query.clone()), asked);
        in_order(own.into_iter().chain(others.into_iter().flatten()).collect())
    }

    async fn events_of(
        &self,
        (id, name, state): (NodeId, String, MemberState),
        mut query: EventQuery,
        deadline: Instant,
    ) -> Vec<EventResource> {
        let mut events = Vec::new();
        let text = loop {
            let response = match state {
                MemberState::Alive | MemberState::Suspect => {
                    self.ask_events(id, query.clone()).await
                }
                MemberState::Failed => None,
                MemberState::Left | MemberState::Forgotten => return events,
            };
            let Some(response) = response else {
                break "did not tell its events up to here: it is away, or of an earlier release";
            };
            events.extend(response.events);
            let Some(until_ms) = response.more_until_ms else { return events };
            let is_stuck = query.until_ms.replace(until_ms) == Some(until_ms);
            if is_stuck || Instant::now() >= deadline {
                break "has more events up to here: `weft events --until` this time shows them";
            }
        };
        events.push(EventResource {
            at_ms: query.until_ms.unwrap_or_else(now_ms),
            host: name.clone(),
            kind: EventKind::Gap,
            network: None,
            subject: name,
            text: text.to_owned(),
        });
        events
    }

    async fn subscribe_to_peers(&self) {
        for host in self.others().await {
            self.say(host, PeerMessage::Subscribe {}).await;
        }
    }

    /// Returns the peers that are alive.
    pub(super) async fn others(&self) -> Vec<NodeId> {
        let others = self.controller.node(|node, _| {
            let own = node.id();
            let there = node.db().members().filter(|member| member.state == MemberState::Alive);
            there.map(|member| member.id).filter(|id| *id != own).collect()
        });
        others.await.unwrap_or_default()
    }

    /// Streams the newest stored events that match the query, then live events.
    pub(crate) async fn watch_events(
        self: Arc<Self>,
        query: EventQuery,
    ) -> Answer<mpsc::Receiver<WatchLine<EventResource>>> {
        // Subscribe before reading, so that no event is missed in between.
        let mut live = self
            .controller
            .settings()
            .journal
            .follow()
            .ok_or_else(|| ControlError::unavailable("this agent has no event journal"))?;
        self.subscribe_to_peers().await;
        let before = self.gather_events(query.clone(), Instant::now()).await;
        let (sender, lines) = mpsc::channel(LINES_QUEUED_MAX);
        let diagnostics = self.clone();
        self.controller.tasks().spawn(async move {
            let mut renewal = interval_at(Instant::now() + RENEW_EVERY, RENEW_EVERY);
            // Events that occurred during the read also arrive on the subscription.
            let last = before.len().saturating_sub(DUPLICATES_MAX);
            let read = before[last..].to_vec();
            for event in before {
                if sender.send(WatchLine::Event(event)).await.is_err() {
                    return;
                }
            }
            loop {
                let line = tokio::select! {
                    () = sender.closed() => return,
                    _ = renewal.tick() => {
                        diagnostics.subscribe_to_peers().await;
                        continue;
                    }
                    event = live.recv() => match event {
                        Ok(event) if !query.wants(&event) || read.contains(&event) => continue,
                        Ok(event) => WatchLine::Event(event),
                        Err(broadcast::error::RecvError::Lagged(_)) => WatchLine::Error(
                            ControlError::unavailable(
                                "events were dropped because the client read too slowly"
                            )
                                .with_hint("run `weft events` again with `--since`"),
                        ),
                        Err(broadcast::error::RecvError::Closed) => return,
                    },
                };
                let is_last = matches!(line, WatchLine::Error(_));
                if sender.send(line).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(lines)
    }
}

/// Sorts events by time. A membership change appears once, from the first node that saw it. A
/// second report from that same node is a new event.
fn in_order(mut events: Vec<EventResource>) -> Vec<EventResource> {
    events.sort();
    events.dedup();
    let mut noticed: BTreeMap<(String, String), (u64, String)> = BTreeMap::new();
    events.retain(|event| {
        if event.kind != EventKind::Member {
            return true;
        }
        let what = (event.subject.clone(), event.text.clone());
        let is_known =
            |(at, by): &(u64, String)| event.at_ms - at <= DEDUP_WINDOW_MS && *by != event.host;
        if noticed.get(&what).is_some_and(is_known) {
            return false;
        }
        noticed.insert(what, (event.at_ms, event.host.clone()));
        true
    });
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_change_is_reported_once() {
        let event = |at_ms, host: &str, kind, subject: &str| EventResource {
            at_ms,
            host: host.to_owned(),
            kind,
            network: None,
            subject: subject.to_owned(),
            text: "does not answer".to_owned(),
        };
        let first = event(1_000, "h2", EventKind::Member, "h3");
        let again = event(90_000, "h1", EventKind::Member, "h3");
        let other = event(1_500, "h1", EventKind::Repair, "fdb");
        let response = in_order(vec![
            again.clone(),
            other.clone(),
            event(1_700, "h1", EventKind::Member, "h3"),
            first.clone(),
            first.clone(),
        ]);
        assert_eq!(response, [first.clone(), other, again]);
        let soon = event(9_000, "h2", EventKind::Member, "h3");
        assert_eq!(in_order(vec![soon.clone(), first.clone()]), [first, soon]);
    }
}
