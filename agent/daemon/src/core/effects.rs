//! What follows a commit: packets, answers, news.

use weft_api::control::ControlError;
use weft_networkdb::TableEvent;
use weft_node::Effect;
use weft_node::dns_updates;
use weft_node::endpoints::{Work, WorkId};

use super::calls::Decision;
use super::{Core, CoreEvent};

impl Core {
    pub(super) fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(write) => self.writes.push(write),
            Effect::Datagram { to, bytes } => {
                // A datagram that the socket does not take now is lost, as datagrams are.
                if self.udp.try_send_to(&bytes, to).is_err() {
                    self.count("datagrams_not_sent");
                }
            }
            Effect::OpenStream { stream, to } => self.streams.open(stream, to),
            Effect::StreamFrame { stream, bytes } => self.streams.send(stream, bytes),
            Effect::CloseStream { stream } => self.streams.close(stream),
            Effect::Table(event) => {
                self.tell_of_container(&event);
                self.news.push(CoreEvent::Table(event));
            }
            Effect::Watch { id, event } => self.notify_watcher(id, event),
            Effect::Member(event) => {
                self.log_member(&event);
                self.news.push(CoreEvent::Member(event));
            }
            Effect::Claim { id, outcome, asked } => {
                if let Some(waiting) = self.claims.remove(&id) {
                    drop(waiting.send(Decision { outcome, asked }));
                }
            }
            Effect::Granted { ticket, result } => {
                if let Some(waiting) = self.tickets.remove(&ticket.0) {
                    drop(waiting.send(result));
                }
            }
            Effect::TunnelEnds => {
                if self.news.last() != Some(&CoreEvent::TunnelEnds) {
                    self.news.push(CoreEvent::TunnelEnds);
                }
            }
            Effect::Defined(definition) => self.news.push(CoreEvent::Defined(definition)),
            Effect::Deleted(network) => self.news.push(CoreEvent::Deleted(network)),
            Effect::Joined => self.answer_join(),
            Effect::JoinFailed(refusal) => self.join_failed(refusal),
            Effect::HandedOver(unacknowledged) => self.handed_over(&unacknowledged),
            Effect::Left => self.left(),
            Effect::Ready => {
                tracing::info!("facts are in step with every live member");
                self.news.push(CoreEvent::Ready);
            }
            Effect::RolledBack(reason) => self.rolled_back(reason),
            Effect::Keys(ring) => self.use_keys(ring),
            Effect::PeerMessage { from, bytes } => {
                // Words may be lost: who waits for an answer asks again, or does without.
                if let Some(hearer) = &self.hearer {
                    drop(hearer.try_send((from, bytes)));
                }
            }
            Effect::Alarm(alarm) => {
                tracing::warn!(%alarm, "alarm");
                *self.alarms.entry(alarm).or_default() += 1;
            }
            Effect::Operation { id, operation } => self.start_operation(id, operation),
            Effect::Answered { call, answer } => {
                if let Some(waiting) = self.answers.remove(&call) {
                    drop(waiting.send(*answer));
                }
            }
            Effect::Overflow(bound) => {
                let counter = format!("overflow_{bound}");
                tracing::warn!(counter, "a bound was met: something was refused or dropped");
                self.count(&counter);
            }
            _ => unreachable!("clippy checks that this match names every effect"),
        }
    }

    fn start_operation(&mut self, id: WorkId, operation: Box<Work>) {
        if self.operations.push(self.membership, id, operation) {
            return;
        }
        self.count("overflow_driver_operations");
        if let Some(node) = &mut self.node {
            let error = ControlError::unavailable("too many driver operations are in progress")
                .with_hint("retry later, and check whether a third-party plugin is responding");
            node.worked(id, Err(error), std::time::Instant::now());
        }
    }

    /// Adds one to a counter of `weft status`.
    pub(super) fn count(&mut self, name: &str) {
        match self.counters.get_mut(name) {
            Some(count) => *count += 1,
            None => drop(self.counters.insert(name.to_owned(), 1)),
        }
    }

    fn tell_of_container(&mut self, event: &TableEvent) {
        let (Some(teller), Some(node)) = (&self.teller, &self.node) else { return };
        // Too slow or gone: the channel's end tells that something was missed.
        if dns_updates::change(node, event).is_some_and(|told| teller.try_send(told).is_err()) {
            self.teller = None;
        }
    }

    fn notify_watcher(&mut self, id: weft_networkdb::WatchId, event: TableEvent) {
        let Some(watcher) = self.watches.get(&id) else { return };
        if watcher.try_send(event).is_err() {
            // Too slow or gone: the channel's end tells the watcher that it missed something.
            self.watches.remove(&id);
            if let Some(node) = &mut self.node {
                node.with_db(std::time::Instant::now(), |db| db.unwatch(id));
            }
        }
    }
}
