//! The messages on the quorum's channel, and the periodic ones that let peers catch up.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_collections::SharedSort;
use weft_networkdb::quorum;

use super::IDLE_INTERVAL;
use crate::{Node, codec};

pub(crate) const CHANNEL: u8 = 3;
const MESSAGE_BYTES_MAX: usize = 1 << 20;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The order of the variants is part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Quorum(quorum::Message),
    /// A disposable node tests its contact with a voter.
    Ping,
    Pong,
    /// How many seconds each disposable node has been failed.
    Failures(Vec<(NodeId, u64)>),
}

#[derive(Debug, Default)]
pub(super) struct Heartbeat {
    due: Option<Instant>,
    last_recipient: Option<NodeId>,
}

impl Node {
    /// Ignores undecodable messages, which a later release may send.
    pub(crate) fn handle_voting_message(&mut self, from: NodeId, bytes: &[u8], now: Instant) {
        let message = codec::decode::<MESSAGE_BYTES_MAX, Message>(bytes).ok();
        match message.filter(|_| !self.voting.is_stopped) {
            Some(Message::Quorum(message)) => {
                let members = self.quorum_members(now);
                self.voting.quorum.handle_message(from, message, &members);
                self.flush_quorum(now);
            }
            Some(Message::Ping) => self.send_voting_message(from, &Message::Pong, now),
            Some(Message::Pong) => self.handle_pong(from, now),
            Some(Message::Failures(failures)) => {
                for (node, seconds) in failures {
                    self.voting.failures.adopt(node, Duration::from_secs(seconds), now);
                }
            }
            None => {}
        }
    }

    pub(super) fn send_voting_message(&mut self, to: NodeId, message: &Message, now: Instant) {
        self.db.send(to, CHANNEL, codec::encode(message), now);
    }

    /// Sends this node's epoch to the next peer in turn, and its measurements to the other voters.
    pub(super) fn send_heartbeat(&mut self, now: Instant) {
        if self.voting.heartbeat.due.is_some_and(|due| now < due) {
            return;
        }
        let is_peer = |node: &NodeId| *node != self.id && self.can_vote(*node);
        let peers = || self.db.members().map(|member| member.id).filter(is_peer);
        let last = self.voting.heartbeat.last_recipient.unwrap_or(self.id);
        let Some(next) = peers().find(|node| *node > last).or_else(|| peers().next()) else {
            return;
        };
        let voters: Vec<NodeId> = self.voting.voters().filter(is_peer).collect();
        // A new node cannot tell a cluster without the quorum from lost messages.
        let interval = if self.voting.is_enabled() { HEARTBEAT_INTERVAL } else { IDLE_INTERVAL };
        self.voting.heartbeat = Heartbeat { due: Some(now + interval), last_recipient: Some(next) };
        self.voting.quorum.announce(next);
        if !self.voting.is_voter(self.id) {
            return;
        }
        let failures = self.voting.failures.durations(now);
        let mut failures: Vec<(NodeId, u64)> = failures
            .filter(|(node, _)| self.state.declaration_of(*node).forget_after_seconds.is_some())
            .map(|(node, duration)| (node, duration.as_secs()))
            .collect();
        failures.shared_sort_by_key(|(_, seconds)| Reverse(*seconds));
        failures.truncate(quorum::TARGETS_MAX);
        if !failures.is_empty() {
            let message = Message::Failures(failures);
            voters.into_iter().for_each(|voter| self.send_voting_message(voter, &message, now));
        }
    }
}
