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

/// Events that may wait for one who follows them.
const LINES_QUEUED_MAX: usize = 256;
/// Members that are asked at once what happened.
const ASKED_AT_ONCE: usize = 16;
/// How long members are asked for older events than their first answer had room for.
const OLDER_ASKED_FOR: Duration = Duration::from_secs(5);
/// Events that may be read and heard of as well.
const TWICE_MAX: usize = 1024;
/// How often other members are asked to go on telling what happens at their hosts.
const RENEW_EVERY: Duration = Duration::from_secs(5);
/// Members notice within this time what became of another one: that is one event.
const NOTICED_WITHIN_MS: u64 = 30_000;

impl Diagnostics {
    /// Reads what happened at all hosts, and says of which something is missing.
    pub(crate) async fn list_events(&self, query: EventQuery) -> Vec<EventResource> {
        self.gather_events(query, Instant::now() + OLDER_ASKED_FOR).await
    }

    /// Each member is asked for its newest events, and for older ones until the deadline.
    async fn gather_events(&self, query: EventQuery, deadline: Instant) -> Vec<EventResource> {
        let others = self.controller.node(|node, _| {
            let others = node.db().members().filter(|member| member.id != node.id());
            others.map(|member| (member.id, member.name.clone(), member.state)).collect::<Vec<_>>()
        });
        let others = others.await.unwrap_or_default();
        let asked = others.into_iter().map(|other| self.events_of(other, query.clone(), deadline));
        // Their answers share a socket with gossip.
        let asked = stream::iter(asked).buffer_unordered(ASKED_AT_ONCE).collect::<Vec<_>>();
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
            let told = match state {
                MemberState::Alive | MemberState::Suspect => {
                    self.ask_events(id, query.clone()).await
                }
                MemberState::Failed => None,
                MemberState::Left | MemberState::Forgotten => return events,
            };
            let Some(told) = told else {
                break "did not tell its events up to here: it is away, or of an earlier release";
            };
            events.extend(told.events);
            let Some(until_ms) = told.more_until_ms else { return events };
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

    async fn follow_others(&self) {
        for host in self.others().await {
            self.say(host, PeerMessage::Subscribe {}).await;
        }
    }

    /// The other members that answer.
    pub(super) async fn others(&self) -> Vec<NodeId> {
        let others = self.controller.node(|node, _| {
            let own = node.id();
            let there = node.db().members().filter(|member| member.state == MemberState::Alive);
            there.map(|member| member.id).filter(|id| *id != own).collect()
        });
        others.await.unwrap_or_default()
    }

    /// First the newest of what a query names, then each event as it happens.
    pub(crate) async fn watch_events(
        self: Arc<Self>,
        query: EventQuery,
    ) -> Answer<mpsc::Receiver<WatchLine<EventResource>>> {
        // Listening begins before reading, so that nothing is missed between.
        let mut news = self
            .controller
            .settings()
            .journal
            .follow()
            .ok_or_else(|| ControlError::unavailable("this agent keeps no events"))?;
        self.follow_others().await;
        let before = self.gather_events(query.clone(), Instant::now()).await;
        let (sender, lines) = mpsc::channel(LINES_QUEUED_MAX);
        let diagnostics = self.clone();
        self.controller.tasks().spawn(async move {
            let mut renewal = interval_at(Instant::now() + RENEW_EVERY, RENEW_EVERY);
            // What happened while it was read comes again.
            let last = before.len().saturating_sub(TWICE_MAX);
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
                        diagnostics.follow_others().await;
                        continue;
                    }
                    event = news.recv() => match event {
                        Ok(event) if !query.wants(&event) || read.contains(&event) => continue,
                        Ok(event) => WatchLine::Event(event),
                        Err(broadcast::error::RecvError::Lagged(_)) => WatchLine::Error(
                            ControlError::unavailable("more happened than was read")
                                .with_hint("ask again, from a time on: --since"),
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

/// Puts events in the order in which they happened. What became of a member is told once, by
/// whoever noticed it first; when he notices it again, it happened again.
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
            |(at, by): &(u64, String)| event.at_ms - at <= NOTICED_WITHIN_MS && *by != event.host;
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
    fn what_became_of_a_member_is_told_once() {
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
        let told = in_order(vec![
            again.clone(),
            other.clone(),
            event(1_700, "h1", EventKind::Member, "h3"),
            first.clone(),
            first.clone(),
        ]);
        assert_eq!(told, [first.clone(), other, again]);
        let soon = event(9_000, "h2", EventKind::Member, "h3");
        assert_eq!(in_order(vec![soon.clone(), first.clone()]), [first, soon]);
    }
}
