//! Cluster membership and failure detection: SWIM (foca) with extensions.
//!
//! This module adds timers scaled by local health (Lifeguard), immediate and repeated notification
//! of suspects, `max_transmissions` derived from the cluster size, exchange of whole member lists
//! on streams, a persistent member table, and the permanent exclusion of removed nodes.

pub(crate) mod dialer;
pub(crate) mod eviction;
pub(crate) mod exclusion;
mod failure_confirmation;
pub(crate) mod health;
pub(crate) mod identity;
pub(crate) mod join;
pub(crate) mod markers;
mod packet;
pub(crate) mod probing;
pub(crate) mod removed_nodes;
pub(crate) mod roster;
mod swim;
pub(crate) mod timers;
mod update_filter;

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use foca::{Foca, NoCustomBroadcast, OwnedNotification, Timer};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use weft_api::{Boot, NodeId, Write};
use weft_collections::SortedMap;

use crate::config::{Limits, Timing};
use crate::membership::exclusion::Exclusion;
use crate::membership::failure_confirmation::{ASK_PERIOD, Confirmations, Decision};
use crate::membership::health::{Health, Probe};
use crate::membership::identity::{Identity, Record, Standing, contradicts};
use crate::membership::join::JoinMessage;
use crate::membership::markers::Markers;
use crate::membership::packet::Packet;
use crate::membership::probing::Probing;
use crate::membership::removed_nodes::Gone;
use crate::membership::roster::{Change, Roster};
use crate::membership::swim::Outbox;
use crate::membership::timers::Timers;
use crate::membership::update_filter::Known;
use crate::output::{Bound, Member, MemberState};
use crate::wire::codec::FocaCodec;

/// Interval between notifications to a peer suspected of failure, so that it can refute in time.
const BUDDY_PERIOD: Duration = Duration::from_millis(250);

/// An action that the membership protocol requests.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Output {
    /// Sends a foca packet to a peer.
    Packet { to: NodeId, bytes: Vec<u8> },
    /// Sends a message to a peer in a datagram.
    Send { to: NodeId, message: JoinMessage },
    /// A write that must be durable before later outputs are executed.
    Persist(Write),
    /// A member changed.
    Changed(Change),
    /// A peer knows a start of this node that this disk lacks: the disk was rolled back or cloned.
    RolledBack(Boot),
    /// A limit was reached.
    Overflow(Bound),
}

/// The membership protocol and its member table.
pub(crate) struct Membership {
    foca: Foca<Identity, FocaCodec, ChaCha8Rng, NoCustomBroadcast>,
    settings: foca::Config,
    timing: Timing,
    roster: Roster,
    timers: Timers,
    health: Health,
    probing: Probing,
    confirmations: Confirmations,
    /// This node's SWIM counters (`renewal`, incarnation) when a peer last suspected it of failure.
    /// They identify that suspicion, so that it worsens the local health score only once.
    suspected: Option<(u32, u16)>,
    buddy_at: Option<Instant>,
    /// Counts the notifications sent to nodes that peers suspect but this node does not. The count
    /// selects the next recipient in round-robin order.
    reminded: usize,
    pub(crate) exclusion: Option<Exclusion>,
    outbox: Outbox,
    outputs: VecDeque<Output>,
}

impl std::fmt::Debug for Membership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Membership")
            .field("identity", self.foca.identity())
            .field("state", &self.foca.iter_membership_state().collect::<Vec<_>>())
            .field("roster", &self.roster)
            .field("timers", &self.timers)
            .field("health", &self.health)
            .field("outputs", &self.outputs)
            .finish_non_exhaustive()
    }
}

impl Membership {
    pub(crate) fn new(
        own: Identity,
        seed: [u8; 32],
        limits: &Limits,
        timing: &Timing,
        restored: SortedMap<NodeId, Member>,
    ) -> Self {
        let packet = limits.datagram_bytes.saturating_sub(crate::wire::envelope::OVERHEAD + 8);
        let settings = swim::settings(timing, packet, restored.len() + 1);
        let rng = ChaCha8Rng::from_seed(seed);
        let roster = Roster::new(&own, restored, limits.members);
        let mut membership = Self {
            foca: Foca::new(own, settings.clone(), rng, FocaCodec),
            settings,
            timing: timing.clone(),
            roster,
            timers: Timers::default(),
            health: Health::default(),
            probing: Probing::default(),
            confirmations: Confirmations::default(),
            suspected: None,
            buddy_at: None,
            reminded: 0,
            exclusion: None,
            outbox: Outbox::default(),
            outputs: VecDeque::new(),
        };
        for change in membership.roster.prune() {
            membership.changed(change);
        }
        membership
    }

    /// Returns this node's current identity.
    pub(crate) fn identity(&self) -> &Identity {
        self.foca.identity()
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns the member list sent on streams, which omits removed nodes and this node.
    pub(crate) fn list(&self) -> Vec<Record> {
        let all = self.foca.iter_membership_state();
        all.filter(|member| !self.roster.is_gone(member.id().node)).cloned().collect()
    }

    /// Returns the nodes that are known only from this node's or a peer's stored member list, and
    /// have not been heard from since startup. The member list sent to peers omits them.
    pub(crate) fn silent(&self) -> Vec<Identity> {
        let seen: BTreeSet<NodeId> =
            self.foca.iter_membership_state().map(|member| member.id().node).collect();
        let is_silent =
            |member: &&Member| member.state == MemberState::Failed && !seen.contains(&member.id);
        self.roster.iter().filter(is_silent).map(identity_of).collect()
    }

    /// Adds the nodes of a peer's `Silent` message, so that this node tries to contact them.
    pub(crate) fn add_silent_peers(&mut self, silent: Vec<Identity>) {
        for identity in silent {
            if self.roster.knows(identity.node) {
                continue;
            }
            if !self.roster.has_room() {
                return self.outputs.push_back(Output::Overflow(Bound::Members));
            }
            let change = self.roster.adopt(identity);
            self.changed(change);
        }
    }

    /// Returns the nodes that were removed with `weft forget`, with their last addresses.
    pub(crate) fn former(&self) -> Vec<Identity> {
        let is_former = |member: &&Member| {
            member.state == MemberState::Forgotten && !member.addr.ip().is_unspecified()
        };
        self.roster.iter().filter(is_former).map(identity_of).collect()
    }

    /// Stores the last addresses of removed nodes, even before their removal is confirmed.
    pub(crate) fn note_former(&mut self, former: Vec<Identity>) {
        for identity in former {
            for change in self.roster.note_former(identity) {
                self.changed(change);
            }
        }
    }

    /// Returns the stored record of a peer not seen since startup. This node includes the record in
    /// its hello to that peer, to show that it already knows the peer.
    pub(crate) fn unheard_record(&self, node: NodeId) -> Option<Record> {
        let member = self.roster.get(node).filter(|_| self.record(node).is_none())?;
        Some(Record::alive(identity_of(member)))
    }

    /// Returns the record that foca (the SWIM library) has of a node.
    pub(crate) fn record(&self, node: NodeId) -> Option<Record> {
        self.foca.iter_membership_state().find(|m| m.id().node == node).cloned()
    }

    /// Handles a foca packet from an authenticated peer. Returns `false` if the packet cannot be
    /// decoded or names another sender.
    #[must_use]
    pub(crate) fn handle_packet(&mut self, from: NodeId, bytes: &[u8], now: Instant) -> bool {
        let Ok(mut packet) = Packet::read(bytes) else { return false };
        if packet.header.src.node != from {
            return false;
        }
        if self.roster.is_gone(from) {
            return true;
        }
        self.probing.on_packet(from, &packet.header.message, now);
        let before = packet.updates.len();
        packet.updates.retain(|update| self.admit(update));
        let is_filtered = packet.updates.len() != before;
        let Ok(filtered) = is_filtered.then(|| packet.write()).transpose() else { return false };
        let bytes = filtered.as_deref().unwrap_or(bytes);
        // Ignore errors: at this point, an error only means that foca ignored the packet.
        swim::ignore(self.foca.handle_data(bytes, &mut self.outbox));
        self.after(now);
        true
    }

    /// Merges member records from an authenticated peer.
    pub(crate) fn handle_records(&mut self, from: NodeId, records: Vec<Record>, now: Instant) {
        self.confirmations.on_records(from, &records);
        let admitted: Vec<Record> =
            records.into_iter().filter(|record| self.admit(record)).collect();
        let known = Known::new(self.foca.iter_membership_state());
        let mut useful = Vec::new();
        for record in admitted.into_iter().filter(|record| known.is_update(record)) {
            // This is never true for a record about this node, which foca's member list omits.
            if known.is_false_death(&record) {
                // The record marks a live peer as down. SWIM cannot undo `Down`, so forward the
                // record to that peer instead of applying it. The peer then takes a new identity.
                self.outputs.push_back(send_to_subject(record));
            } else {
                useful.push(record);
            }
        }
        let any = !useful.is_empty();
        swim::ignore(self.foca.apply_many(useful.into_iter(), true, &mut self.outbox));
        self.after(now);
        if any {
            self.refresh();
        }
    }

    /// Returns this node's member record, which refutes a suspicion that this node has failed.
    pub(crate) fn own_record(&self) -> Record {
        // Zero is fine: foca (the SWIM library) adds the real incarnation number to each packet.
        Record::alive(self.identity().clone())
    }

    /// Sends a peer the `Announce` message of foca (the SWIM library).
    pub(crate) fn announce(&mut self, node: NodeId, now: Instant) {
        if let Some(record) = self.record(node) {
            swim::ignore(self.foca.announce(record.id().clone(), &mut self.outbox));
            self.after(now);
        }
    }

    /// Marks as unreachable a peer that was loaded from disk and not heard from since startup.
    pub(crate) fn set_unreachable(&mut self, node: NodeId) -> Option<Change> {
        self.roster.set_unreachable(node)
    }

    /// Permanently removes a node that left or was removed with `weft forget`.
    pub(crate) fn on_gone(&mut self, node: NodeId, gone: Gone, now: Instant) {
        if node == self.identity().node {
            return;
        }
        // Skip the linear search of foca's list for a node that is not in the member table. foca
        // does not know such a node either, and there may be very many removed nodes.
        let record = self.roster.get(node).and_then(|_| self.record(node));
        for change in self.roster.set_gone(node, gone) {
            self.changed(change);
        }
        if let Some(record) = record {
            let down = Record::new(record.id().clone(), record.incarnation(), Standing::Down);
            swim::ignore(self.foca.apply_many(std::iter::once(down), true, &mut self.outbox));
            self.after(now);
        }
    }

    /// Announces that this node is leaving permanently.
    pub(crate) fn leave(&mut self, now: Instant) {
        swim::ignore(self.foca.leave_cluster(&mut self.outbox));
        self.after(now);
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let grace = self.timing.probe_rtt;
        let mut late = false;
        for (at, timer) in self.timers.due(now) {
            if now.saturating_duration_since(at) > grace {
                late = true;
                // The timer fired late, so this process was stalled and peers' replies may be
                // unread in the socket. Postpone the timers that would treat a peer as failed, to
                // read those replies first.
                let waits = matches!(
                    timer,
                    Timer::ProbeRandomMember(_) | Timer::ChangeSuspectToDown { .. }
                );
                if waits {
                    self.timers.schedule(now + grace, timer);
                    continue;
                }
            }
            if let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &timer {
                let (suspect, incarnation) = (member_id.clone(), *incarnation);
                if self.is_dead(&suspect, incarnation, now) {
                    swim::ignore(self.foca.handle_timer(timer, &mut self.outbox));
                    self.declare_down(suspect, incarnation);
                    self.after(now);
                } else {
                    self.timers.schedule(now + ASK_PERIOD, timer);
                }
                continue;
            }
            let probe = matches!(timer, Timer::ProbeRandomMember(_));
            swim::ignore(self.foca.handle_timer(timer, &mut self.outbox));
            if probe {
                self.note_probe();
                self.probing.ask(self.outbox.packets.iter(), now);
            }
            self.after(now);
            if probe {
                self.refresh();
                self.remind_suspect();
            }
        }
        if late {
            self.health.worsen();
        }
        if self.buddy_at.is_some_and(|at| at <= now) {
            self.notify_suspects(now);
        }
    }

    /// Records the result of a probe whose period has ended.
    fn note_probe(&mut self) {
        let outcome = if self.outbox.probe_failed() { Probe::Missed } else { Probe::Answered };
        self.health.note_probe(outcome);
        self.probing.note(outcome);
        if outcome == Probe::Answered {
            self.health.improve();
        }
    }

    /// Returns the number of recent probes (at most 64), and how many of them timed out.
    pub(crate) fn probes(&self) -> (u32, u32) {
        self.health.probes()
    }

    /// Returns the statistics of all probes.
    pub(crate) const fn probing(&self) -> &Probing {
        &self.probing
    }

    /// Declares a suspected node down if the SWIM library has not. The library ignores timers that
    /// it did not set, or that predate this node's current identity, so the suspicion would never
    /// end.
    fn declare_down(&mut self, suspect: Identity, incarnation: u16) {
        if self.is_suspect(&suspect, incarnation) {
            let down = Record::new(suspect, incarnation, Standing::Down);
            swim::ignore(self.foca.apply_many(std::iter::once(down), true, &mut self.outbox));
        }
    }

    fn suspects(&self) -> impl Iterator<Item = &Record> {
        self.foca.iter_members().filter(|member| member.state() == Standing::Suspect)
    }

    fn is_suspect(&self, node: &Identity, incarnation: u16) -> bool {
        self.suspects().any(|member| member.id() == node && member.incarnation() == incarnation)
    }

    /// Returns whether an expired suspicion may end, because it is confirmed or was refuted.
    /// Otherwise, asks other peers about the suspect, to rule out that this node is isolated.
    fn is_dead(&mut self, suspect: &Identity, incarnation: u16, now: Instant) -> bool {
        if !self.is_suspect(suspect, incarnation) {
            self.confirmations.drop_suspect(suspect.node);
            return true;
        }
        let others: Vec<NodeId> = self
            .foca
            .iter_members()
            .filter(|member| member.state() == Standing::Alive)
            .map(|member| member.id().node)
            .collect();
        let time = self.settings.suspect_to_down_after;
        match self.confirmations.rule(suspect.node, &others, time, &mut self.health, now) {
            Decision::Dead => true,
            Decision::Ask(asked) => {
                let message = |to| Output::Send { to, message: JoinMessage::WhoIs(suspect.node) };
                self.outputs.extend(asked.into_iter().map(message));
                false
            }
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        [self.timers.next(), self.buddy_at].into_iter().flatten().min()
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns whether to pass a member record to the SWIM library. Handles those about this node.
    fn admit(&mut self, record: &Record) -> bool {
        let id = record.id();
        let own = self.foca.identity();
        if id.node == own.node {
            if contradicts(id.boot, own.boot) {
                self.outputs.push_back(Output::RolledBack(id.boot));
            }
            if id != own {
                return false;
            }
            // These counters identify one suspicion, because a refutation increments one of them.
            let suspicion = (id.renewal, record.incarnation());
            if record.state() == Standing::Suspect && self.suspected != Some(suspicion) {
                self.suspected = Some(suspicion);
                self.health.worsen();
            }
            return true;
        }
        if self.roster.is_gone(id.node) {
            return false;
        }
        if self.roster.get(id.node).is_none() && !self.roster.has_room() {
            self.outputs.push_back(Output::Overflow(Bound::Members));
            return false;
        }
        if self.exclusion_of(Markers::of(id)).is_some() {
            self.note_excluded(id);
            return false;
        }
        true
    }

    /// Converts foca's notifications, timers and packets into outputs and deadlines.
    fn after(&mut self, now: Instant) {
        let mut failed = false;
        while let Some(notification) = self.outbox.notifications.pop_front() {
            match notification {
                OwnedNotification::MemberUp(id) => self.note(id, Standing::Alive),
                OwnedNotification::MemberDown(id) => self.note(id, Standing::Down),
                OwnedNotification::Rename(..)
                | OwnedNotification::Active
                | OwnedNotification::Idle => self.refresh(),
                OwnedNotification::Rejoin(_) => {
                    // After this node takes a new SWIM identity, foca stops probing until it
                    // receives a member update. The known peers still exist, so pass an empty
                    // update to resume.
                    let none = std::iter::empty();
                    swim::ignore(self.foca.apply_many(none, false, &mut self.outbox));
                    self.refresh();
                }
                OwnedNotification::ProbeFailed(..) => failed = true,
                OwnedNotification::Defunct
                | OwnedNotification::DataReceived(_)
                | OwnedNotification::DataSent(_) => {}
            }
        }
        // Extend the timers by the health score before a failed probe worsens that score, because
        // one dead peer does not indicate a problem on this node.
        while let Some((after, timer)) = self.outbox.timers.pop_front() {
            let after = match &timer {
                Timer::ProbeRandomMember(_)
                | Timer::SendIndirectProbe { .. }
                | Timer::ChangeSuspectToDown { .. } => self.health.stretch(after),
                Timer::PeriodicAnnounce(_)
                | Timer::PeriodicAnnounceDown(_)
                | Timer::PeriodicGossip(_)
                | Timer::RemoveDown(_) => after,
            };
            self.timers.schedule(now + after, timer);
        }
        if failed {
            self.health.worsen();
            self.buddy_at = Some(now);
        }
        while let Some((to, bytes)) = self.outbox.packets.pop_front() {
            self.outputs.push_back(Output::Packet { to, bytes });
        }
    }

    /// Notifies the nodes that this node suspects, so that they can refute the suspicion.
    fn notify_suspects(&mut self, now: Instant) {
        let waiting: Vec<&Identity> = self.timers.suspects().collect();
        let suspects: Vec<Record> =
            self.suspects().filter(|m| waiting.contains(&m.id())).cloned().collect();
        self.buddy_at = (!suspects.is_empty()).then(|| now + BUDDY_PERIOD);
        self.outputs.extend(suspects.into_iter().map(send_to_subject));
    }

    /// Notifies one node, in round-robin order, that other peers (not this node) suspect it.
    ///
    /// The peer that raised the suspicion may be gone, and then cannot send that notification. If
    /// the suspect is really dead, this node's own probes detect that.
    fn remind_suspect(&mut self) {
        let waiting: Vec<&Identity> = self.timers.suspects().collect();
        let suspects: Vec<Record> =
            self.suspects().filter(|m| !waiting.contains(&m.id())).cloned().collect();
        let index = self.reminded.checked_rem(suspects.len());
        if let Some(record) = index.and_then(|index| suspects.into_iter().nth(index)) {
            self.reminded = self.reminded.wrapping_add(1);
            self.outputs.push_back(send_to_subject(record));
        }
    }

    /// Updates one node in the member table, because a full refresh is slow in a large cluster.
    fn note(&mut self, identity: Identity, standing: Standing) {
        for change in self.roster.set(&Record::new(identity, 0, standing)) {
            self.changed(change);
        }
        self.adapt();
    }

    /// Synchronises the member table with the state of foca (the SWIM library).
    fn refresh(&mut self) {
        let own = self.foca.identity().clone();
        let mut changes = self.roster.set_own(&own);
        for member in self.foca.iter_membership_state() {
            if !self.roster.agrees(member) {
                changes.extend(self.roster.set(member));
            }
        }
        for change in changes {
            self.changed(change);
        }
        self.adapt();
    }

    /// Scales the retransmission count and the suspicion timeout with the cluster size.
    fn adapt(&mut self) {
        let wanted = swim::max_transmissions(self.foca.num_members() + 1);
        if wanted != self.settings.max_transmissions {
            self.settings.max_transmissions = wanted;
            self.settings.suspect_to_down_after =
                swim::suspicion(&self.timing, self.foca.num_members() + 1);
            swim::ignore(self.foca.set_config(self.settings.clone()));
        }
    }

    fn changed(&mut self, change: Change) {
        let node = change.node();
        let write = if let Change::RecordDropped(_) = change {
            if let Some(identity) = self.record(node).map(|record| record.id().clone()) {
                swim::ignore(self.foca.handle_timer(Timer::RemoveDown(identity), &mut self.outbox));
            }
            Some(Roster::removal(node))
        } else {
            self.roster.write(node)
        };
        self.outputs.extend(write.map(Output::Persist));
        self.outputs.push_back(Output::Changed(change));
    }

    /// Returns the peers that are alive or suspect.
    pub(crate) fn alive(&self) -> impl Iterator<Item = &Member> {
        let own = self.identity().node;
        self.roster.iter().filter(move |member| member.id != own && member.state.is_live())
    }
}

/// Sends a record to the node that it describes.
fn send_to_subject(record: Record) -> Output {
    Output::Send { to: record.id().node, message: JoinMessage::Members(vec![record]) }
}

/// Returns a member's last known identity.
fn identity_of(member: &Member) -> Identity {
    let Member { id, boot, name, addr, .. } = member.clone();
    Identity { node: id, boot, renewal: 0, addr, name }
}
