//! Streams: the `Hello` and `Welcome` exchange, and the messages that follow it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use weft_api::NodeId;

use crate::db::admission::Hello;
use crate::db::leave::Leave;
use crate::db::{Joining, NetworkDb};
use crate::membership::dialer::Target;
use crate::membership::identity::{Identity, Record, contradicts};
use crate::membership::join::JoinMessage;
use crate::membership::removed_nodes::Gone;
use crate::output::{Bound, JoinRefusal, Output, RolledBackBy, StreamId, StreamInput};
use crate::sync::Carrier;
use crate::wire::codec;
use crate::wire::streams::Phase;
use crate::wire::{Message, VERSION};

impl NetworkDb {
    /// Handles a stream event.
    pub fn handle_stream(&mut self, input: StreamInput, now: Instant) {
        if self.leave == Leave::Done {
            return;
        }
        match input {
            StreamInput::Accepted { stream, from } => {
                let most = self.config.limits.incoming_streams;
                if !self.streams.accept(stream, from.ip().to_canonical(), most, now) {
                    self.outputs.push_back(Output::Overflow(Bound::IncomingStreams));
                    self.outputs.push_back(Output::CloseStream { stream });
                }
            }
            StreamInput::Connected { stream } => self.on_connected(stream, now),
            StreamInput::Frame { stream, bytes } => self.on_frame(stream, &bytes, now),
            StreamInput::Closed { stream } => {
                self.on_broken(stream, "the stream was closed", now);
            }
            StreamInput::Failed { stream, reason } => {
                self.counters.streams_failed += 1;
                self.on_broken(stream, &reason, now);
            }
            StreamInput::KeyRefused { stream } => self.on_key_refused(stream, now),
        }
        self.dial(now);
        self.settle(now);
    }

    /// Opens streams to all targets that are due.
    pub(super) fn dial(&mut self, now: Instant) {
        if self.is_verifying_move() {
            return;
        }
        for target in self.dialer.due(now) {
            if let Target::Node(node) | Target::Forgotten(node) = target
                && self.is_fenced(node)
            {
                self.on_unreachable(target, now);
                continue;
            }
            let to = match target {
                Target::Seed(addr) => Some(addr),
                Target::Node(node) => self.dial_address(node),
                Target::Forgotten(node) => self.address_of_forgotten(node),
            };
            match to {
                Some(_) if !self.should_dial(target) => self.postpone(target, now),
                Some(to) => {
                    let stream = self.streams.open(Phase::Opening(target), now);
                    self.outputs.push_back(Output::OpenStream { stream, to });
                }
                None => self.dialer.drop_target(target),
            }
        }
    }

    fn dial_address(&self, node: NodeId) -> Option<SocketAddr> {
        let roster = self.membership.roster();
        let member = roster.get(node).filter(|_| !roster.is_gone(node))?;
        Some(member.addr)
    }

    fn on_connected(&mut self, stream: StreamId, now: Instant) {
        if self.streams.phase(stream) == Some(Phase::Probing) {
            return self.on_probe_connected(stream, now);
        }
        if let Some(Phase::Opening(target)) = self.streams.phase(stream) {
            self.streams.set(stream, Phase::Greeting(target), now);
            // Both first messages list members, which an evicted host may have added or removed.
            let is_untrusted = self.lockout.is_possible(&self.keyring);
            if let Target::Forgotten(node) = target {
                if is_untrusted {
                    return self.drop_stream(stream, "this node may be locked out", now);
                }
                return self.notify_forgotten(stream, node);
            }
            let mut members = self.membership.list();
            if let Target::Node(node) = target {
                members.extend(self.membership.unheard_record(node));
            }
            members.retain(|_| !is_untrusted);
            let identity = self.membership.identity().clone();
            let hello = JoinMessage::Hello { cluster: self.config.cluster, identity, members };
            self.put_frame(stream, &Message::Join(hello));
        }
    }

    fn on_frame(&mut self, stream: StreamId, bytes: &[u8], now: Instant) {
        let Some(phase) = self.streams.phase(stream) else { return };
        if bytes.len() > self.config.limits.frame_bytes {
            self.counters.too_large += 1;
            return self.drop_stream(stream, "frame too large", now);
        }
        let Some((&version, body)) = bytes.split_first() else {
            self.counters.undecodable += 1;
            return self.drop_stream(stream, "empty frame", now);
        };
        if version != VERSION {
            self.counters.other_version += 1;
            if phase == Phase::Awaiting {
                let refusal = JoinRefusal::Version { theirs: VERSION, ours: version };
                self.put_frame(stream, &Message::Join(JoinMessage::Refused(refusal)));
            }
            return self.drop_stream(stream, "protocol version mismatch", now);
        }
        let Ok(message) = codec::decode::<Message>(body) else {
            self.counters.undecodable += 1;
            return self.drop_stream(stream, "undecodable frame", now);
        };
        self.counters.frames_in += 1;
        self.streams.touch(stream, now);
        self.on_message(stream, phase, message, now);
    }

    fn on_message(&mut self, stream: StreamId, phase: Phase, message: Message, now: Instant) {
        match (phase, message) {
            (Phase::Awaiting, Message::Join(JoinMessage::Hello { cluster, identity, members })) => {
                if self.bypasses_tunnel(stream, identity.addr) {
                    let reason = "a mesh node must connect through WireGuard".to_owned();
                    self.refuse_hello(stream, JoinRefusal::Unreachable(reason));
                } else if cluster == self.config.cluster {
                    self.on_hello(Hello { stream, identity, members }, now);
                } else {
                    self.counters.foreign_cluster += 1;
                    self.refuse_hello(stream, JoinRefusal::ForeignCluster);
                }
            }
            (Phase::Awaiting, Message::Join(JoinMessage::WhoIs(_))) => self.answer_probe(stream),
            (Phase::Probing, Message::Join(JoinMessage::Members(reply))) => {
                self.on_probe_reply(stream, &reply, now);
            }
            (Phase::Awaiting, Message::Join(JoinMessage::Forgotten { by, node, members })) => {
                self.on_forgotten_notice(stream, by, node, &members, now);
                self.drop_stream(stream, "received a `Forgotten` notification", now);
            }
            (Phase::Greeting(Target::Forgotten(node)), Message::Join(JoinMessage::Refused(_))) => {
                // This node dialled a removed node's address to notify it of its removal. The
                // refusal shows that a different node has that address, so stop dialling it.
                self.dialer.drop_target(Target::Forgotten(node));
                self.streams.remove(stream);
                self.outputs.push_back(Output::CloseStream { stream });
            }
            (
                Phase::Greeting(target @ (Target::Node(_) | Target::Seed(_))),
                Message::Join(JoinMessage::Welcome { identity, members }),
            ) => self.on_welcome(stream, target, identity, members, now),
            (Phase::Greeting(_), Message::Keys(message)) => {
                if self.lockout.separates(&self.keyring, &message) {
                    return self.refuse_retired_key(stream, now);
                }
                self.on_keys_message(None, message, now)
            }
            (Phase::Greeting(target), Message::Join(JoinMessage::Refused(refusal))) => {
                self.on_refused(stream, target, refusal, now);
            }
            (Phase::Up(node), message) => self.dispatch(node, message, now),
            (
                Phase::Opening(_)
                | Phase::Greeting(_)
                | Phase::Awaiting
                | Phase::Held
                | Phase::Probing,
                _,
            ) => {
                self.counters.undecodable += 1;
                self.drop_stream(stream, "unexpected message during the handshake", now);
            }
        }
    }

    /// Decides whether to admit the sender of a hello.
    pub(super) fn judge(
        &mut self,
        identity: &Identity,
        members: &[Record],
    ) -> Result<(), JoinRefusal> {
        let node = identity.node;
        if node == self.config.node {
            return Err(self.refuse_own_id(identity));
        }
        if self.is_verifying_move() {
            return Err(JoinRefusal::Unreachable(
                "the node at the join address is still starting".to_owned(),
            ));
        }
        if self.is_fenced(node) {
            return Err(JoinRefusal::Unreachable("an eviction is in progress".to_owned()));
        }
        if let Some(reason) = self.check_release(identity) {
            return Err(JoinRefusal::Unreachable(reason.to_owned()));
        }
        match self.membership.roster().gone(node) {
            Some(Gone::Left) => return Err(JoinRefusal::Left(node)),
            Some(Gone::Forgotten) => return Err(JoinRefusal::Forgotten(node)),
            None => {}
        }
        let Some(member) = self.membership.roster().get(node) else {
            let knows_us = members.iter().any(|record| record.id().node == self.config.node);
            if knows_us && self.never_had_peers() {
                return Err(self.refuse_rolled_back(identity));
            }
            if let Some(reason) = self.is_shut().filter(|_| !knows_us) {
                return Err(JoinRefusal::Unreachable(reason.to_owned()));
            }
            if !self.membership.roster().has_room() {
                return Err(JoinRefusal::Full(self.membership.roster().present() as u64));
            }
            return Ok(());
        };
        let known = member.boot;
        if identity.boot != known && contradicts(known, identity.boot) {
            return Err(JoinRefusal::RolledBack(known));
        }
        Ok(())
    }

    /// Returns whether this node has never admitted a peer or requested a join.
    fn never_had_peers(&self) -> bool {
        !self.asked_to_join && self.membership.roster().is_alone()
    }

    /// Refuses a peer that knows this node although this node has no record of any peer.
    ///
    /// The mismatch shows that this node's disk was rolled back to before its first peer was
    /// admitted, so this node also stops writing under its id.
    fn refuse_rolled_back(&mut self, by: &Identity) -> JoinRefusal {
        self.told_by = Some(by.addr);
        self.roll_back(RolledBackBy::Record);
        JoinRefusal::Unreachable(
            "the disk of the node at the join address was rolled back".to_owned(),
        )
    }

    /// Returns the reason to refuse new nodes, if any. The node that admits a new node must remain
    /// a member until its peers know the new node. Otherwise the new node would be isolated
    /// forever.
    pub(super) fn is_shut(&self) -> Option<&'static str> {
        if self.join != Joining::Idle {
            return Some("the node at the join address is itself still joining a cluster");
        }
        let leaves = self.shut || self.leave != Leave::None;
        leaves.then_some("the node at the join address is about to leave the cluster")
    }

    pub(super) fn welcome(
        &mut self,
        stream: StreamId,
        identity: Identity,
        mut members: Vec<Record>,
        now: Instant,
    ) {
        let node = identity.node;
        let joins = members.is_empty() && self.membership.roster().get(node).is_none();
        members.push(Record::alive(identity));
        self.membership.handle_records(node, members, now);
        if let Some((peer, source)) =
            self.membership.roster().get(node).zip(self.streams.source(stream))
        {
            self.sources.on_stream(peer, source);
        }
        // Send the key ring first, because later messages may be encrypted with a key that the
        // dialling peer lacks.
        self.send_ring(stream);
        let welcome = JoinMessage::Welcome {
            identity: self.membership.identity().clone(),
            members: self.membership.list(),
        };
        self.put_frame(stream, &Message::Join(welcome));
        if let Some(idle) = self.streams.surplus(node) {
            self.drop_stream(idle, "too many streams", now);
        }
        self.stream_is_up(stream, node, now);
        self.send_silent(node, now);
        self.settle(now);
        if joins {
            self.introduce(node, now);
        }
        for message in self.proposals.pending_for_joiner() {
            self.post(node, &Message::Proposals(message), Carrier::Stream, now);
        }
    }

    /// Announces a new node to all peers before the new node contacts them. Otherwise each peer
    /// would see an unknown sender, open a stream to it, and exchange whole member lists.
    fn introduce(&mut self, node: NodeId, now: Instant) {
        let Some(record) = self.membership.record(node) else { return };
        let alive = self.membership.alive().map(|member| member.id);
        let others: Vec<NodeId> = alive.filter(|other| *other != node).collect();
        let message = Message::Join(JoinMessage::Members(vec![record]));
        self.post_all(&others, &message, Carrier::Datagram, now);
    }

    fn on_welcome(
        &mut self,
        stream: StreamId,
        target: Target,
        identity: Identity,
        mut members: Vec<Record>,
        now: Instant,
    ) {
        let node = identity.node;
        if self.is_fenced(node) {
            return self.drop_stream(stream, "an eviction is in progress", now);
        }
        if let Some(reason) = self.check_release(&identity) {
            return self.drop_stream(stream, reason, now);
        }
        if self.keyring.lends_retired_key() {
            return self.refuse_retired_key(stream, now);
        }
        // A peer at an unexpected address may be a clone, so close the stream. The peer's previous
        // address is probed when the peer dials this node.
        let unexpected = target != Target::Node(node) && self.join == Joining::Idle;
        if unexpected && self.previous_address(&identity).is_some() {
            return self.drop_stream(stream, "the peer is known at another address", now);
        }
        // A node that never had peers, and never requested a join, dials only in response to a
        // datagram. That datagram's sender knows this node, yet this node's disk records no peer,
        // so the disk must have been rolled back.
        if self.never_had_peers() {
            self.refuse_rolled_back(&identity);
            return self.drop_stream(stream, "this node's disk was rolled back", now);
        }
        // A stream that was dialled to an already live peer is ordinary traffic, so its handshake
        // does not complete a pending join.
        let routine = target == Target::Node(node) && self.membership.roster().answers(node);
        let sent_identity = self.membership.identity().clone();
        let was_lost = self.dialer.failed_before(Target::Node(node));
        match target {
            // Another node uses the address, so the target is unreachable for now.
            Target::Node(wanted) if wanted != node => self.on_unreachable(target, now),
            Target::Node(_) | Target::Seed(_) | Target::Forgotten(_) => {
                self.dialer.drop_target(target);
            }
        }
        self.dialer.drop_target(Target::Node(node));
        if was_lost {
            self.dialer.retry_now(now);
        }
        members.push(Record::alive(identity));
        self.membership.handle_records(node, members, now);
        self.settle(now);
        if *self.membership.identity() != sent_identity {
            let own = vec![self.membership.own_record()];
            self.put_frame(stream, &Message::Join(JoinMessage::Members(own)));
        }
        self.send_ring(stream);
        self.stream_is_up(stream, node, now);
        self.send_silent(node, now);
        if self.join != Joining::Idle && !routine {
            self.join = Joining::Idle;
            self.outputs.push_back(Output::Joined);
            self.drop_seeds();
        }
    }

    /// Closes a stream across a key retirement. One end may be an evicted host or have its records,
    /// so the two must exchange neither keys nor records.
    fn refuse_retired_key(&mut self, stream: StreamId, now: Instant) {
        self.wrong_key = true;
        self.drop_stream(stream, "the join token's key is no longer in use in the cluster", now);
    }

    fn on_refused(&mut self, stream: StreamId, target: Target, refusal: JoinRefusal, now: Instant) {
        self.counters.joins_refused += 1;
        self.streams.remove(stream);
        self.outputs.push_back(Output::CloseStream { stream });
        // As in `on_forgotten_notice`, a removed node cannot remove this one.
        let is_from_removed = matches!(target, Target::Node(node) if self.is_forgotten(node));
        match refusal {
            JoinRefusal::RolledBack(boot) => self.roll_back(RolledBackBy::Boot(boot)),
            JoinRefusal::Unreachable(reason) => return self.on_lost(target, &reason, now),
            JoinRefusal::Forgotten(_) if self.join == Joining::Idle && !is_from_removed => {
                self.told_by = match target {
                    Target::Seed(addr) => Some(addr),
                    Target::Node(node) | Target::Forgotten(node) => self.dial_address(node),
                };
                self.roll_back(RolledBackBy::Forgotten);
            }
            JoinRefusal::Left(_)
            | JoinRefusal::Forgotten(_)
            | JoinRefusal::ForeignCluster
            | JoinRefusal::Version { .. }
            | JoinRefusal::WrongKey
            | JoinRefusal::Full(_) => {}
        }
        if self.join == Joining::Idle {
            // Keep retrying a peer that refuses this node, because an operator may fix the cause. A
            // refusal because this node has left is permanent, so also report it to the caller.
            if matches!(refusal, JoinRefusal::Left(_)) {
                self.outputs.push_back(Output::JoinFailed { reason: refusal });
            }
            return self.on_unreachable(target, now);
        }
        self.join = Joining::Idle;
        self.outputs.push_back(Output::JoinFailed { reason: refusal });
        self.drop_seeds();
    }

    pub(super) fn drop_seeds(&mut self) {
        let seeds: Vec<SocketAddr> = self.dialer.seeds().map(|(addr, _)| addr).collect();
        for seed in seeds {
            self.dialer.drop_target(Target::Seed(seed));
        }
    }

    /// Handles the end of a stream. If this node dialled the stream and the handshake had not
    /// finished, that counts as a failed connection attempt.
    pub(super) fn on_broken(&mut self, stream: StreamId, reason: &str, now: Instant) {
        match self.streams.remove(stream) {
            Some(Phase::Opening(target) | Phase::Greeting(target)) => {
                self.on_lost(target, reason, now);
            }
            Some(Phase::Probing) => self.finish_probe(stream, Err(reason), now),
            Some(Phase::Awaiting | Phase::Held | Phase::Up(_)) | None => {}
        }
    }

    pub(super) fn drop_stream(&mut self, stream: StreamId, reason: &str, now: Instant) {
        self.outputs.push_back(Output::CloseStream { stream });
        self.on_broken(stream, reason, now);
    }

    fn on_lost(&mut self, target: Target, reason: &str, now: Instant) {
        self.on_unreachable(target, now);
        let all_failed = self.dialer.seeds().all(|(_, failures)| failures > 0);
        if self.join == Joining::Trying && all_failed {
            self.join = Joining::Reported;
            let reason = if self.wrong_key {
                JoinRefusal::WrongKey
            } else {
                JoinRefusal::Unreachable(reason.to_owned())
            };
            self.outputs.push_back(Output::JoinFailed { reason });
        }
    }

    fn on_unreachable(&mut self, target: Target, now: Instant) {
        self.postpone(target, now);
        match target {
            Target::Node(node) => {
                let lost = self.streams.take_queue(node).len();
                self.counters.dropped += lost as u64;
                if let Some(change) = self.membership.set_unreachable(node) {
                    self.on_member(change, now);
                } else if self.membership.roster().answers(node) {
                    // The peer is alive, so stop dialling it. The stream was needed only for the
                    // queued messages that were just dropped, and the next message dials again.
                    self.dialer.drop_target(target);
                }
            }
            Target::Seed(_) if self.join == Joining::Idle => self.dialer.drop_target(target),
            Target::Seed(_) | Target::Forgotten(_) => {}
        }
    }

    fn postpone(&mut self, target: Target, now: Instant) {
        let longest = self.config.timing.greet_longest.as_millis();
        let jitter = self.rng.random_range(0..=u64::try_from(longest).unwrap_or(u64::MAX));
        self.dialer.failed(target, Duration::from_millis(jitter), now);
    }

    /// Sends `node` the addresses of unresponsive and removed nodes, which the member list omits.
    ///
    /// This node may fail before it reaches the peers that it knows only from disk, so a new node
    /// must be able to find those peers by itself.
    fn send_silent(&mut self, node: NodeId, now: Instant) {
        let mut silent = self.membership.silent();
        silent.retain(|identity| identity.node != node);
        if !silent.is_empty() {
            let message = Message::Join(JoinMessage::Silent(silent));
            self.post(node, &message, Carrier::Stream, now);
        }
        let former = self.membership.former();
        if !former.is_empty() {
            self.post(node, &Message::Join(JoinMessage::Former(former)), Carrier::Stream, now);
        }
    }

    fn stream_is_up(&mut self, stream: StreamId, node: NodeId, now: Instant) {
        self.streams.set(stream, Phase::Up(node), now);
        for frame in self.streams.take_queue(node) {
            self.send_frame(stream, frame);
        }
    }

    pub(super) fn put_frame(&mut self, stream: StreamId, message: &Message) {
        match codec::encode(message) {
            Ok(body) if body.len() < self.config.limits.frame_bytes => {
                self.send_frame(stream, Message::frame(&body));
            }
            Ok(_) | Err(_) => self.outputs.push_back(Output::Overflow(Bound::Frame)),
        }
    }

    fn send_frame(&mut self, stream: StreamId, bytes: Vec<u8>) {
        self.counters.frames_out += 1;
        self.counters.frame_bytes_out += bytes.len() as u64;
        self.outputs.push_back(Output::StreamFrame { stream, bytes });
    }

    /// Sends on the peer's stream, or queues the message until one opens.
    pub(super) fn stream_to(&mut self, node: NodeId, body: &[u8], now: Instant) {
        let bytes = Message::frame(body);
        if let Some(stream) = self.streams.usable(node, now) {
            self.streams.touch(stream, now);
            self.send_frame(stream, bytes);
        } else if self.streams.enqueue(node, bytes) {
            self.dialer.want(Target::Node(node), now);
            self.dial(now);
        } else {
            self.counters.dropped += 1;
            self.outputs.push_back(Output::Overflow(Bound::StreamQueue));
        }
    }

    /// Closes idle streams and those whose handshake timed out.
    pub(super) fn close_idle(&mut self, now: Instant) {
        for stream in self.streams.due(now) {
            self.drop_stream(stream, "no answer", now);
        }
    }
}
