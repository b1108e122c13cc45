//! Authenticates, decodes and dispatches incoming datagrams, and builds outgoing ones.

use std::net::SocketAddr;
use std::time::Instant;

use rand::Rng;
use weft_api::{Boot, NodeId};

use crate::db::NetworkDb;
use crate::db::leave::Leave;
use crate::membership::dialer::Target;
use crate::membership::identity::Standing;
use crate::membership::join::JoinMessage;
use crate::output::{Bound, Output, RolledBackBy};
use crate::sync::Carrier;
use crate::wire::Message;
use crate::wire::codec;
use crate::wire::envelope::{self, End, EnvelopeError, Header, OVERHEAD};
use crate::wire::replay::Window;

/// The boot counter that marks an empty datagram as a request for a stream.
const STREAM_REQUEST: u64 = u64::MAX;

/// The replay window and send counter for one peer.
#[derive(Debug, Default)]
pub(super) struct Channel {
    window: Window,
    sent: u64,
}

impl NetworkDb {
    /// Handles a received datagram. A datagram that fails authentication, is for an earlier run of
    /// this process, or is replayed only increments a counter.
    pub fn handle_datagram(&mut self, from: SocketAddr, bytes: &[u8], now: Instant) {
        if self.leave == Leave::Done {
            return;
        }
        if let Some((sender, messages)) = self.open(from, bytes, now) {
            self.counters.datagrams_in += 1;
            let (peer, source) = (self.member(sender), from.ip().to_canonical());
            if peer.is_some_and(|peer| !self.sources.is_verified(peer, source)) {
                self.request_stream(sender, now);
            }
            for message in messages {
                self.dispatch(sender, message, now);
            }
            self.dial(now);
            self.settle(now);
        }
    }

    fn open(
        &mut self,
        from: SocketAddr,
        bytes: &[u8],
        now: Instant,
    ) -> Option<(NodeId, Vec<Message>)> {
        if bytes.len() > self.config.limits.datagram_bytes {
            self.counters.too_large += 1;
            return None;
        }
        let header = match Header::read(bytes) {
            Ok(header) => header,
            Err(error) => return self.refuse(error),
        };
        if header.cluster != self.config.cluster {
            self.counters.foreign_cluster += 1;
            return None;
        }
        let own = End { node: self.config.node, boot: self.config.boot };
        let plaintext = match envelope::open(self.keyring.ring(), &header, own, bytes) {
            Ok(plaintext) => plaintext,
            Err(error) => return self.refuse(error),
        };
        let End { node: sender, mut boot } = header.sender;
        let is_request = boot.counter == STREAM_REQUEST;
        if is_request {
            // Restore the real counter, so that the replay window applies.
            boot.counter = self.member(sender).map_or(0, |peer| peer.boot.counter);
        }
        let is_stale = is_request && self.member(sender).is_none_or(|peer| peer.boot != boot);
        if is_stale || !self.knows(End { node: sender, boot }, from, now) {
            self.counters.stale_boot += 1;
            self.dial(now);
            return None;
        }
        let channel = self.channels.entry(sender).or_default();
        if !channel.window.take(boot, header.counter) {
            self.counters.replayed += 1;
            return None;
        }
        if is_request && !self.membership.roster().is_gone(sender) {
            self.dialer.want(Target::Node(sender), now);
        }
        let mut messages = Vec::new();
        let mut rest = plaintext.as_slice();
        while !rest.is_empty() {
            let Ok((message, used)) = codec::decode_prefix(rest) else {
                self.counters.undecodable += 1;
                return None;
            };
            if matches!(message, Message::Keys(_)) {
                // Reject a key message in a datagram. Keys travel only on streams, which have
                // forward secrecy.
                self.counters.undecodable += 1;
                return None;
            }
            messages.push(message);
            rest = rest.get(used..).unwrap_or_default();
        }
        Some((sender, messages))
    }

    /// Asks a peer to open a stream, from which this node learns the peer's source address.
    pub fn request_stream(&mut self, node: NodeId, now: Instant) {
        let peer = self.member(node).filter(|peer| self.learns_sources && !peer.state.is_gone());
        let Some(to) = peer.map(|peer| (peer.addr, End { node, boot: peer.boot })) else { return };
        if !self.is_fenced(node) && self.sources.take_request(node, now) {
            self.seal(to, Boot { counter: STREAM_REQUEST, ..self.config.boot }, &[]);
        }
    }

    fn refuse<T>(&mut self, error: EnvelopeError) -> Option<T> {
        match error {
            EnvelopeError::Malformed => self.counters.undecodable += 1,
            EnvelopeError::OtherVersion => self.counters.other_version += 1,
            EnvelopeError::BadAuth => self.counters.bad_auth += 1,
        }
        None
    }

    /// Returns whether an authenticated datagram comes from the run (`boot`) of the sender that
    /// this node knows. If the sender has restarted or is unknown, schedules a handshake with it.
    fn knows(&mut self, sender: End, from: SocketAddr, now: Instant) -> bool {
        if sender.node == self.config.node {
            return false;
        }
        match self.membership.roster().get(sender.node) {
            Some(member) if member.boot == sender.boot && self.membership.is_excluded(member) => {
                false
            }
            // The other side of a partition can have admitted a node that cannot read the archive.
            Some(member) if member.boot == sender.boot => {
                let record =
                    self.sync.records.is_archiving().then(|| self.membership.record(member.id));
                record.flatten().is_none_or(|record| self.refuses_release(record.id()).is_none())
            }
            Some(member) => {
                if sender.boot > member.boot && !self.membership.roster().is_gone(sender.node) {
                    self.dialer.want(Target::Node(sender.node), now);
                }
                false
            }
            None if self.membership.roster().is_gone(sender.node) => false,
            None => {
                self.dialer.want(Target::Seed(from), now);
                false
            }
        }
    }

    /// Passes an authenticated peer's message to its component.
    pub(super) fn dispatch(&mut self, from: NodeId, message: Message, now: Instant) {
        let leaving = message == Message::Join(JoinMessage::Leaving);
        if self.membership.roster().is_gone(from) && !leaving {
            return;
        }
        if self.is_fenced(from) || self.refuses(from, &message) {
            self.counters.from_named += 1;
            return;
        }
        match message {
            Message::Membership(bytes) => {
                if !self.membership.handle_packet(from, &bytes, now) {
                    self.counters.undecodable += 1;
                }
            }
            Message::Join(message) => self.on_join_message(from, message, now),
            Message::Sync(message) => self.sync.handle_message(from, message, now),
            Message::Proposals(mut message) => {
                self.take_ceded(&mut message, now);
                self.with_proposals(|proposals, view| {
                    proposals.handle_message(from, message, view, now)
                });
            }
            Message::Keys(message) => self.on_keys_message(Some(from), message, now),
            Message::App { channel, bytes } if self.history.uses(channel) => {
                let roster = self.membership.roster();
                let (Some(peer), Ok(report)) = (roster.get(from), codec::decode(&bytes)) else {
                    return self.counters.undecodable += 1;
                };
                if !self.history.merge(peer, report, roster) {
                    self.told_by = Some(peer.addr);
                    self.roll_back(RolledBackBy::Record);
                }
                self.history.save_if_due(now);
            }
            Message::App { channel, bytes } => {
                self.outputs.push_back(Output::App { from, channel, bytes });
            }
        }
    }

    fn on_join_message(&mut self, from: NodeId, message: JoinMessage, now: Instant) {
        match message {
            JoinMessage::Members(records) => {
                let own = self.config.node;
                let suspected =
                    records.iter().any(|r| r.id().node == own && r.state() != Standing::Alive);
                self.membership.handle_records(from, records, now);
                if suspected {
                    self.membership.announce(from, now);
                }
            }
            JoinMessage::WhoIs(node) => {
                let record = if node == self.config.node {
                    Some(self.membership.own_record())
                } else {
                    self.membership.record(node)
                };
                if let Some(record) = record {
                    let message = Message::Join(JoinMessage::Members(vec![record]));
                    self.post(from, &message, Carrier::Datagram, now);
                }
            }
            JoinMessage::Leaving => self.on_leaving(from, now),
            JoinMessage::LeaveNoted => self.on_leave_noted(from, now),
            JoinMessage::Silent(members) => self.membership.add_silent_peers(members),
            JoinMessage::Former(members) => self.membership.note_former(members),
            JoinMessage::Evict { plan, step } => self.on_eviction_step(from, plan, step, now),
            JoinMessage::EvictAck { id, step } => self.fence.acknowledge(from, id, step),
            // These handshake messages are valid only at the start of a stream.
            JoinMessage::Hello { .. }
            | JoinMessage::Welcome { .. }
            | JoinMessage::SeenAt(_)
            | JoinMessage::Refused(_)
            | JoinMessage::Forgotten { .. } => {
                self.counters.undecodable += 1;
            }
        }
    }

    /// Sends a message to the component that `channel` identifies on another node. Delivery is best
    /// effort, so the caller must retry.
    pub fn send(&mut self, to: NodeId, channel: u8, bytes: Vec<u8>, now: Instant) {
        self.post(to, &Message::App { channel, bytes }, Carrier::Datagram, now);
        self.dial(now);
        self.settle(now);
    }

    pub(super) fn post(&mut self, to: NodeId, message: &Message, by: Carrier, now: Instant) {
        self.post_all(&[to], message, by, now);
    }

    /// Sends a message to several peers, encoding it only once.
    pub(super) fn post_all(
        &mut self,
        to: &[NodeId],
        message: &Message,
        carrier: Carrier,
        now: Instant,
    ) {
        let limits = &self.config.limits;
        let encoded = codec::encode(message).ok().filter(|bytes| bytes.len() < limits.frame_bytes);
        let Some(bytes) = encoded else {
            return self.outputs.push_back(Output::Overflow(Bound::Frame));
        };
        let fits = bytes.len() + OVERHEAD <= limits.datagram_bytes;
        for node in to {
            let unknown = self.membership.roster().get(*node).is_none();
            if unknown || *node == self.config.node || self.is_fenced(*node) {
                self.counters.dropped += 1;
            } else if fits && carrier == Carrier::Datagram {
                self.outbox.push(*node, bytes.clone());
            } else {
                self.stream_to(*node, &bytes, now);
            }
        }
    }

    /// Encrypts the queued messages for one peer. Returns false if none are queued for any peer.
    pub(super) fn seal_next(&mut self) -> bool {
        let room = self.config.limits.datagram_bytes.saturating_sub(OVERHEAD);
        let Some((node, plaintexts)) = self.outbox.take(room) else { return false };
        let Some(member) = self.membership.roster().get(node) else { return true };
        let (to, receiver) = (member.addr, End { node, boot: member.boot });
        let report = self.history.report(member, self.membership.roster(), &mut self.rng);
        for mut plaintext in plaintexts {
            if report.len() + plaintext.len() <= room {
                plaintext = [report.as_slice(), &plaintext].concat();
            }
            self.seal((to, receiver), self.config.boot, &plaintext);
        }
        true
    }

    fn seal(&mut self, (to, receiver): (SocketAddr, End), boot: Boot, plaintext: &[u8]) {
        let channel = self.channels.entry(receiver.node).or_default();
        let counter = channel.sent;
        channel.sent += 1;
        let mut nonce = [0; 24];
        self.rng.fill_bytes(&mut nonce);
        let sender = End { node: self.config.node, boot };
        let header = Header { cluster: self.config.cluster, sender, key_id: 0, counter, nonce };
        let bytes = envelope::seal(self.keyring.ring(), header, receiver, plaintext);
        self.counters.datagrams_out += 1;
        self.counters.datagram_bytes_out += bytes.len() as u64;
        self.outputs.push_back(Output::Datagram { to, bytes });
    }
}
