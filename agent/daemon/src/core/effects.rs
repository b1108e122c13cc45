//! What follows a commit: packets, answers, news.

use weft_networkdb::TableEvent;
use weft_node::Output;
use weft_node::dns_updates;

use super::calls::Decision;
use super::{Core, CoreEvent, Task};

impl Core {
    pub(super) fn carry_out(&mut self, effect: Output) {
        match effect {
            Output::Persist(write) => self.writes.push(write),
            Output::Datagram { to, bytes } => {
                // A datagram that the socket does not take now is lost, as datagrams are.
                if self.udp.try_send_to(&bytes, to).is_err() {
                    self.count("datagrams_not_sent");
                }
            }
            Output::OpenStream { stream, to } => self.streams.open(stream, to),
            Output::StreamFrame { stream, bytes } => self.streams.send(stream, bytes),
            Output::CloseStream { stream } => self.streams.close(stream),
            Output::Table(event) => {
                self.tell_of_container(&event);
                self.news.push(CoreEvent::Table(event));
            }
            Output::Watch { id, event } => self.notify_watcher(id, event),
            Output::Member(event) => {
                self.log_member(&event);
                self.news.push(CoreEvent::Member(event));
            }
            Output::Claim { id, outcome, asked } => {
                if let Some(waiting) = self.claims.remove(&id) {
                    drop(waiting.send(Decision { outcome, asked }));
                }
            }
            Output::Granted { ticket, result } => {
                if let Some(waiting) = self.tickets.remove(&ticket.0) {
                    drop(waiting.send(result));
                }
            }
            Output::TunnelEnds => {
                if self.news.last() != Some(&CoreEvent::TunnelEnds) {
                    self.news.push(CoreEvent::TunnelEnds);
                }
            }
            Output::Defined(definition) => self.news.push(CoreEvent::Defined(definition)),
            Output::Deleted(network) => self.news.push(CoreEvent::Deleted(network)),
            Output::Joined => self.answer_join(),
            Output::JoinFailed(refusal) => self.join_failed(refusal),
            Output::HandedOver(unacknowledged) => self.handed_over(&unacknowledged),
            Output::Left => self.left(),
            Output::Ready => {
                tracing::info!("facts are in step with every live member");
                self.news.push(CoreEvent::Ready);
            }
            Output::RolledBack(reason) => self.rolled_back(reason),
            Output::Keys(ring) => self.use_keys(ring),
            Output::Word { from, bytes } => {
                // Words may be lost: who waits for an answer asks again, or does without.
                if let Some(hearer) = &self.hearer {
                    drop(hearer.try_send((from, bytes)));
                }
            }
            Output::Alarm(alarm) => {
                tracing::warn!(%alarm, "alarm");
                *self.alarms.entry(alarm).or_default() += 1;
            }
            Output::Work { id, work } => {
                // Nobody works while the agent stops; the next start takes it up.
                drop(self.works.send(Task::Work { membership: self.membership, id, work }));
            }
            Output::Answered { call, answer } => {
                if let Some(waiting) = self.answers.remove(&call) {
                    drop(waiting.send(*answer));
                }
            }
            Output::Overflow(bound) => {
                let counter = format!("overflow_{bound}");
                tracing::warn!(counter, "a bound was met: something was refused or dropped");
                self.count(&counter);
            }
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
