//! Gathers and follows the events of all nodes, for `weft events`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at};
use weft_agent_client::views::{Event, Severity, Topic};
use weft_agent_diagnostics::peer_messages::{EventPage, PeerMessage};
use weft_api::NodeId;
use weft_api::control::{AgentError, EventQuery, WatchLine};
use weft_collections::SortedMap;
use weft_networkdb::MemberState;

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::peer_calls::{PeerCalls, Timeouts};
use crate::runtime::journal::{Journal, now_ms};
use crate::runtime::locks::locked;
use crate::runtime::supervisor::RequestTasks;

const TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 3000);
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
/// Reports of the same cluster-wide change within this window count as one event.
const DEDUP_WINDOW_MS: u64 = 30_000;
/// If a response would have more membership events than this, all of them are omitted.
///
/// The requester has recorded the same membership changes itself, and they would displace the
/// events that only this node has.
const MEMBER_EVENTS_MAX: usize = 64;
/// Lifetime of an event subscription that is not renewed.
const SUBSCRIPTION_TTL: Duration = Duration::from_secs(15);
const NOT_FOLLOWED: &str = "sends no events while it is unreachable; when it returns, list the \
     missed events with `--since`";

/// Reads the events of all nodes, and sends this node's events to subscribed peers.
#[derive(Debug)]
pub(crate) struct Events {
    pub(crate) core: CoreHandle,
    pub(crate) journal: Journal,
    pub(crate) tasks: RequestTasks,
    pub(crate) peers: Arc<PeerCalls>,
    /// When each peer's subscription expires.
    pub(crate) subscribers: Mutex<SortedMap<NodeId, Instant>>,
}

impl Events {
    /// Returns the events of all nodes, with a gap event for each incomplete list.
    pub(crate) async fn list_events(&self, query: EventQuery) -> Vec<Event> {
        self.gather_events(query, Instant::now() + PAGING_TIMEOUT).await
    }

    /// Requests each peer's newest events, then older ones until the deadline.
    async fn gather_events(&self, query: EventQuery, deadline: Instant) -> Vec<Event> {
        let others = self.core.read(|state| {
            let others = state.members().filter(|member| member.id != state.id());
            others.map(|member| (member.id, member.name.clone(), member.state)).collect::<Vec<_>>()
        });
        let others = others.await.unwrap_or_default();
        let asked = others.into_iter().map(|other| self.events_of(other, query.clone(), deadline));
        // Limit concurrency, because the responses share a socket with gossip.
        let asked =
            stream::iter(asked).buffer_unordered(CONCURRENT_REQUESTS_MAX).collect::<Vec<_>>();
        let (own, others) = tokio::join!(self.journal.events(query.clone()), asked);
        in_order(own.into_iter().chain(others.into_iter().flatten()).collect())
    }

    async fn events_of(
        &self,
        (id, name, state): (NodeId, String, MemberState),
        mut query: EventQuery,
        deadline: Instant,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        let text = loop {
            let response = match state {
                MemberState::Alive | MemberState::Suspect => {
                    let message = |request_id| PeerMessage::EventsRequest {
                        request_id,
                        query: query.clone().into(),
                    };
                    self.peers.request::<EventPage>(id, TIMEOUTS, message).await.ok()
                }
                MemberState::Failed => None,
                MemberState::Left | MemberState::Forgotten => return events,
            };
            let Some(response) = response else {
                break "sent no events for the period before this time: the node is unreachable";
            };
            events.extend(response.events);
            let Some(until_ms) = response.more_until_ms else { return events };
            let is_stuck = query.until_ms.replace(until_ms) == Some(until_ms);
            if is_stuck || Instant::now() >= deadline {
                break "has more events before this time than were fetched; list them with \
                     `--until`";
            }
        };
        events.push(gap(query.until_ms.unwrap_or_else(now_ms), name, text));
        events
    }

    async fn subscribe_to_peers(&self) {
        for host in self.peers.others().await {
            self.peers.send_to_peer(host, PeerMessage::Subscribe {}).await;
        }
    }

    /// Streams the newest stored events that match the query, then live events.
    pub(crate) async fn watch_events(
        self: Arc<Self>,
        query: EventQuery,
    ) -> Answer<mpsc::Receiver<WatchLine<Event>>> {
        // Subscribe before reading, so that no event is missed in between.
        let mut live = self
            .journal
            .subscribe()
            .ok_or_else(|| AgentError::unavailable("this agent has no event journal"))?;
        self.subscribe_to_peers().await;
        let before = self.gather_events(query.clone(), Instant::now()).await;
        let (sender, lines) = mpsc::channel(LINES_QUEUED_MAX);
        let this = self.clone();
        self.tasks.spawn(async move {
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
                        this.subscribe_to_peers().await;
                        continue;
                    }
                    event = live.recv() => match event {
                        Ok(event) if is_node_failure(&event) => {
                            let missing = gap(event.at_ms, event.subject.clone(), NOT_FOLLOWED);
                            if event.matches(&query) && !read.contains(&event) {
                                // Ignore the error if the client has disconnected. The next send,
                                // of the event that reports missing events, detects the disconnect.
                                drop(sender.send(WatchLine::Event(event)).await);
                            }
                            WatchLine::Event(missing)
                        }
                        Ok(event) if !event.matches(&query) || read.contains(&event) => continue,
                        Ok(event) => WatchLine::Event(event),
                        Err(RecvError::Lagged(_)) => WatchLine::Error(
                            AgentError::unavailable(
                                "events were dropped because the client read too slowly"
                            )
                                .with_hint("run `weft events` again with `--since`"),
                        ),
                        Err(RecvError::Closed) => return,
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

    /// Returns the newest events that fit in one response.
    pub(crate) async fn event_page(&self, query: EventQuery) -> EventPage {
        let mut events = self.journal.events(query).await;
        let is_of_member = |event: &Event| event.kind == Topic::Member;
        if events.iter().filter(|event| is_of_member(event)).count() > MEMBER_EVENTS_MAX {
            events.retain(|event| !is_of_member(event));
        }
        EventPage::newest_of(events)
    }

    /// Sends local events to subscribed peers.
    pub(crate) async fn publish(self: Arc<Self>) {
        let Some(mut events) = self.journal.subscribe_own() else { return };
        loop {
            match events.recv().await {
                // Every node detects membership changes itself.
                Ok(event) if event.kind == Topic::Member => {}
                Ok(event) => {
                    for subscriber in self.subscribers() {
                        let message = PeerMessage::Event { event: event.clone() };
                        self.peers.send_to_peer(subscriber, message).await;
                    }
                }
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Starts or renews a peer's subscription.
    pub(crate) fn subscribe(&self, peer: NodeId) {
        locked(&self.subscribers).insert(peer, Instant::now() + SUBSCRIPTION_TTL);
    }

    fn subscribers(&self) -> Vec<NodeId> {
        let mut subscribers = locked(&self.subscribers);
        subscribers.retain(|_, until| *until > Instant::now());
        subscribers.keys().copied().collect()
    }
}

fn is_node_failure(event: &Event) -> bool {
    (event.kind, event.severity) == (Topic::Member, Severity::Error)
}

/// Builds a gap event, which shows the user that some of a node's events are missing.
fn gap(at_ms: u64, node: String, text: &str) -> Event {
    let (host, text) = (node.clone(), text.to_owned());
    Event {
        at_ms,
        host,
        kind: Topic::Gap,
        network: None,
        subject: node,
        text,
        severity: Severity::Warning,
    }
}

/// Sorts events by time, and removes duplicates.
///
/// Several nodes report the same membership change or cluster-wide warning, so only the first
/// node's report is kept. If that same node reports it again, the report counts as a new event.
fn in_order(mut events: Vec<Event>) -> Vec<Event> {
    events.sort();
    events.dedup();
    let mut noticed: SortedMap<_, (u64, String)> = SortedMap::new();
    events.retain(|event| {
        let is_shared_problem = event.severity == Severity::Warning
            && matches!(event.kind, Topic::Network | Topic::Policy | Topic::Pool | Topic::Service);
        if event.kind != Topic::Member && !is_shared_problem {
            return true;
        }
        let what = (event.network.clone(), event.subject.clone(), event.text.clone());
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
    fn cluster_wide_change_is_reported_once() {
        let event = |at_ms, host: &str, kind, subject: &str| Event {
            at_ms,
            host: host.to_owned(),
            kind,
            network: None,
            subject: subject.to_owned(),
            text: "is unreachable".to_owned(),
            severity: Severity::Error,
        };
        let first = event(1_000, "h2", Topic::Member, "h3");
        let again = event(90_000, "h1", Topic::Member, "h3");
        let other = event(1_500, "h1", Topic::Repair, "fdb");
        let response = in_order(vec![
            again.clone(),
            other.clone(),
            event(1_700, "h1", Topic::Member, "h3"),
            first.clone(),
            first.clone(),
        ]);
        assert_eq!(response, [first.clone(), other, again]);
        let soon = event(9_000, "h2", Topic::Member, "h3");
        assert_eq!(in_order(vec![soon.clone(), first.clone()]), [first, soon]);
        let count = |kind, severity| {
            let of = |host| Event { severity, ..event(1, host, kind, "x") };
            in_order(vec![of("h1"), of("h2")]).len()
        };
        assert_eq!(count(Topic::Policy, Severity::Warning), 1);
        assert_eq!(count(Topic::Policy, Severity::Error), 2);
        assert_eq!(count(Topic::Repair, Severity::Warning), 2);
    }
}
