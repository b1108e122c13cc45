//! The event loop.

use std::time::{Duration, Instant};

use weft_api::{NetworkId, Write};
use weft_names::Update;
use weft_networkdb::{Member, MemberEvent, MemberState, RecordKind, RolledBackBy};
use weft_node::Effect;
use weft_node::endpoints::Reservation;
use weft_planner::SyncState;

use super::crash::{CrashPoint, RECONCILE, REUSE_DELAY};
use super::host::Host;
use super::invariant::{Invariant, ensure};
use super::ledger::{Bound, Commit, WriteCause};
use super::mutation::Mutation;
use super::{Event, Nodes};

/// How long a ready node waits for its replicated tables to sync before it deletes kernel entries
/// that no table entry accounts for. The real agent uses the same delay.
const TABLES_SETTLE: Duration = Duration::from_secs(10);
/// Maximum number of rounds in one call of `drain`. Several rounds are needed because a response
/// can cause a call, which causes another response.
const ROUNDS_MAX: usize = 1000;
/// Maximum number of outputs that a node may produce in one call of `drain`.
const OUTPUTS_MAX: usize = 20_000;
/// Maximum queued events per host.
const IN_FLIGHT_MAX: usize = 2000;

impl Event {
    fn host(&self) -> usize {
        match self {
            Self::Datagram { to, .. } | Self::Stream { to, .. } => *to,
            Self::Wake { host }
            | Self::Reconcile { host, .. }
            | Self::TablesSettled { host, .. }
            | Self::Operation { host, .. }
            | Self::Encryption { host, .. }
            | Self::Flap { host, .. } => *host,
        }
    }
}

impl Nodes {
    pub(super) fn schedule(&mut self, at: Instant, event: Event) {
        self.serial += 1;
        self.events.insert((at.max(self.now), self.serial), event);
        let waits = self.events.len();
        self.ledger.tally.in_flight_max = self.ledger.tally.in_flight_max.max(waits as u64);
        self.hold(ensure(
            waits <= IN_FLIGHT_MAX * self.hosts.len(),
            Invariant::QueuesBounded,
            || format!("{waits} events wait at once"),
        ));
    }

    /// Processes the next event, if one is due by `end`.
    pub(super) fn step(&mut self, end: Instant) -> bool {
        let Some(entry) = self.events.first_entry() else { return false };
        if entry.key().0 > end {
            return false;
        }
        let ((at, _), event) = entry.remove_entry();
        self.now = at;
        self.ledger.tally.events += 1;
        if let Some(event) = self.defer_if_stalled(event) {
            self.handle(event);
        }
        true
    }

    /// Returns the event, unless its host is stalled. Events for a stalled host are deferred until
    /// the stall ends, and keep their order.
    fn defer_if_stalled(&mut self, event: Event) -> Option<Event> {
        let host = event.host();
        let Some(until) = self.hosts[host].stalled else { return Some(event) };
        if until <= self.now {
            self.hosts[host].stalled = None;
            return Some(event);
        }
        if let Event::Flap { .. } = event {
            return Some(event);
        }
        if let Event::Wake { .. } = event {
            if self.hosts[host].wake != Some(self.now) {
                return None;
            }
            self.hosts[host].wake = Some(until);
        }
        self.ledger.tally.stalled += 1;
        self.schedule(until, event);
        None
    }

    fn handle(&mut self, event: Event) {
        let (at, local) = (self.now, self.local(event.host()));
        if let Some(process) = self.hosts[event.host()].process.as_mut() {
            process.node.note_wall_clock(at - self.start, local);
        }
        match event {
            Event::Datagram { to, from, bytes } => {
                if self.planted.is(Mutation::Floods) {
                    for _ in 0..2 {
                        let bytes = bytes.clone();
                        let after = at + Duration::from_millis(1);
                        self.schedule(after, Event::Datagram { to, from, bytes });
                    }
                }
                if let Some(process) = self.hosts[to].process.as_mut() {
                    process.node.handle_datagram(from, &bytes, local);
                    self.drain(to);
                }
            }
            Event::Stream { to, generation, input } => {
                let host = &mut self.hosts[to];
                if let Some(process) =
                    host.process.as_mut().filter(|_| host.generation == generation)
                {
                    process.node.handle_stream(input, local);
                    self.drain(to);
                }
            }
            Event::Wake { host } => {
                if self.hosts[host].wake == Some(at) {
                    self.hosts[host].wake = None;
                    if let Some(process) = self.hosts[host].process.as_mut() {
                        process.node.handle_timeout(local);
                        self.drain(host);
                    }
                }
            }
            Event::Reconcile { host, generation } => {
                if self.hosts[host].process.is_some() && self.hosts[host].generation == generation {
                    self.reconcile(host);
                    self.schedule(at + RECONCILE, Event::Reconcile { host, generation });
                }
            }
            Event::TablesSettled { host, generation } => {
                let there = &mut self.hosts[host];
                if let Some(process) =
                    there.process.as_mut().filter(|_| there.generation == generation)
                {
                    process.knowledge = SyncState::Complete;
                    process.node.delete_strays(local);
                    self.drain(host);
                }
            }
            Event::Operation { host, generation, id, work } => {
                if self.hosts[host].process.is_some() && self.hosts[host].generation == generation {
                    self.perform(host, id, *work);
                    self.drain(host);
                }
            }
            Event::Encryption { host, generation, task } => {
                if self.hosts[host].process.is_some() && self.hosts[host].generation == generation {
                    self.run_encryption_task(host, task);
                }
            }
            Event::Flap { host, left } => self.flap_again(host, left),
        }
    }

    /// Collects all outputs of a host's node. Commits the disk writes first, then processes the
    /// other outputs. Repeats until the node has no more output.
    pub(super) fn drain(&mut self, host: usize) {
        for round in 0.. {
            self.hold(ensure(round <= ROUNDS_MAX, Invariant::QueuesBounded, || {
                format!("host {host} never finishes its drain")
            }));
            let Some(process) = self.hosts[host].process.as_mut() else { return };
            let mut writes = std::mem::take(&mut process.writes);
            let mut effects = Vec::new();
            while let Some(output) = process.node.poll_effect() {
                if let Effect::Persist(write) = output {
                    writes.push(write);
                } else {
                    effects.push(output);
                }
            }
            if writes.is_empty() && effects.is_empty() {
                break;
            }
            self.hold(ensure(effects.len() <= OUTPUTS_MAX, Invariant::QueuesBounded, || {
                format!("host {host} emits {} effects at once", effects.len())
            }));
            if effects.contains(&Effect::Joined) {
                writes.push(Host::joined_mark());
            }
            let Some(crash_after) = self.commit(host, writes) else {
                return self.kill(host);
            };
            // As in the agent, handle the outputs that end this node's cluster membership last.
            let (ends, rest): (Vec<_>, Vec<_>) = effects.into_iter().partition(ends_membership);
            let mut has_tunnels = false;
            for effect in rest.into_iter().chain(ends).take(crash_after.unwrap_or(usize::MAX)) {
                // A joining node emits this effect for every former node. One update covers them.
                let is_repeated =
                    effect == Effect::TunnelEnds && std::mem::replace(&mut has_tunnels, true);
                if !is_repeated && self.hosts[host].process.is_some() {
                    self.handle_effect(host, effect);
                }
            }
            if crash_after.is_some() && self.hosts[host].process.is_some() {
                return self.kill(host);
            }
        }
        self.publish_catalog(host);
        self.program(host);
        self.follow_encryption(host);
        self.check_reachable_holders(host);
        self.plan_wake(host);
    }

    /// Commits the writes. Returns `None` if the agent crashes before any output, and
    /// `Some(Some(n))` if it crashes after `n` outputs.
    fn commit(&mut self, host: usize, writes: Vec<Write>) -> Option<Option<usize>> {
        if writes.is_empty() {
            return Some(None);
        }
        self.hosts[host].commits += 1;
        let crash_point = self.hosts[host].next_crash_point();
        let tally = &mut self.ledger.tally;
        match crash_point {
            Some(CrashPoint::BeforeCommit) => {
                tally.commits_unwritten += 1;
                return None;
            }
            // The store discards a partial commit.
            Some(CrashPoint::Torn) => {
                tally.commits_torn += 1;
                return None;
            }
            Some(CrashPoint::AfterCommit) => tally.commits_untold += 1,
            Some(CrashPoint::AfterSome(_)) => tally.commits_half_told += 1,
            None => {}
        }
        if writes.iter().any(|write| write.space == weft_api::Space::Ipam) {
            self.observe_allocations(host);
        }
        for write in writes {
            self.write(host, write, WriteCause::Written);
        }
        match crash_point {
            Some(CrashPoint::AfterSome(count)) => Some(Some(count)),
            Some(_) => None,
            None => Some(None),
        }
    }

    pub(super) fn write(&mut self, host: usize, write: Write, why: WriteCause) {
        let at = self.elapsed();
        let node = self.hosts[host].id();
        let mutated = self.planted.mutation.filter(|_| why == WriteCause::Written);
        let write = match mutated {
            None => Some(write),
            Some(_) => {
                let old = self.hosts[host].disk.get(write.space, &write.key).map(<[u8]>::to_vec);
                self.planted.write((host, node), write, old.as_deref())
            }
        };
        let Some(write) = write.filter(|write| !self.keeps_old_record(host, write)) else { return };
        self.check_eviction(host, &write);
        let is_outside = self.is_outside(host);
        self.trace.add(host, at, &write.key);
        self.trace.add(host, at, write.value.as_deref().unwrap_or_default());
        let undo = self.hosts[host].disk.exchange(write.clone());
        if is_outside {
            return self.hosts[host].unannounced.push(undo);
        }
        self.ledger.allowance.forced |= self.is_uninformed_takeover(host, &write, &undo);
        let reuse_delay = REUSE_DELAY.mul_f64(1.0 - 2.0 * f64::from(self.drift_ppm) / 1e6);
        let node = node.filter(|_| !self.hosts[host].is_stale);
        let is_last = why == WriteCause::Written && self.is_last(host, &write);
        let commit =
            Commit { host, node, write: &write, undo: &undo, why, at, reuse_delay, is_last };
        let held = self.ledger.commit(&commit);
        self.hold(held);
        if let Some(forgotten) = forgotten_by(&write).filter(|_| why == WriteCause::Written) {
            self.forgotten(forgotten);
        }
        self.hosts[host].unannounced.push(undo);
    }

    /// Whether a write reserves the host's last free address for an engine.
    fn is_last(&self, host: usize, write: &Write) -> bool {
        let is_reservation =
            write.space == weft_api::Space::Controller && Reservation::is_key(&write.key);
        let bound = write.value.as_ref().filter(|_| is_reservation);
        let bound = bound.into_iter().flat_map(|value| Bound::by(&write.key, value)).next();
        bound.is_some_and(|bound| {
            self.hosts[host].process.is_some() && !self.has_free(host, bound.network)
        })
    }

    fn plan_wake(&mut self, host: usize) {
        let clock = self.hosts[host].clock;
        let due = self.hosts[host].process.as_ref().and_then(|process| process.node.poll_timeout());
        if let Some(at) = due.map(|at| clock.when(self.start, at).max(self.now))
            && self.hosts[host].wake.is_none_or(|planned| at < planned)
        {
            self.hosts[host].wake = Some(at);
            self.schedule(at, Event::Wake { host });
        }
    }

    fn handle_effect(&mut self, host: usize, output: Effect) {
        if self.continue_rejoin(host, &output) {
            return;
        }
        match output {
            Effect::Persist(write) => self.write(host, write, WriteCause::Written),
            Effect::Datagram { to, bytes } => self.send_datagram(host, to, bytes),
            Effect::OpenStream { stream, to } => self.open_stream(host, stream, to),
            Effect::StreamFrame { stream, bytes } => self.send_frame(host, stream, bytes),
            Effect::CloseStream { stream } => self.close_stream(host, stream),
            Effect::Table(event) => self.table_event(host, &event),
            Effect::Proposal { id, outcome, .. } => {
                self.hosts[host].unannounced.clear();
                self.proposal_is_known(host, &outcome);
                self.proposal_ended(host, id, outcome);
            }
            Effect::Granted { ticket: super::embedding::RESERVATION, .. } => {}
            Effect::Granted { ticket, .. } => {
                let what = format!("host {host} answers {ticket:?}, which was never requested");
                self.fail(Invariant::NoFault, what);
            }
            Effect::Operation { id, operation: work } => self.start_operation(host, id, *work),
            Effect::Answered { call, answer } => {
                self.hosts[host].unannounced.clear();
                self.answered(host, call, *answer);
            }
            Effect::TunnelEnds => self.update_encryption(host),
            Effect::Keys(ring) => self.close_retired(host, &ring),
            Effect::Defined(_) if self.is_outside(host) => {}
            Effect::Defined(definition) => {
                let definition = self.planted.mutate_definition(definition);
                self.stays_deleted(host, definition.id);
                let held = self.ledger.define(&definition);
                self.hold(held);
            }
            Effect::Deleted(network) => {
                self.ledger.tally.deletes += 1;
                self.process_mut(host).deleted.insert(network);
                self.note_on(host, format!("learns that {} is deleted", network.short()));
            }
            Effect::JoinFailed(refusal) => {
                self.note_on(host, format!("is not admitted: {refusal}"));
                if !self.hosts[host].is_joined() {
                    self.end_membership(host);
                }
            }
            Effect::HandedOver(unacknowledged) => {
                self.note_on(host, format!("handed over, {} unacknowledged", unacknowledged.len()));
                // A failed member may have transferred an address range to this leaving node, which
                // never learned of the transfer. That range then stays assigned to this node after
                // it has left.
                let is_failed = |member: &Member| member.state == MemberState::Failed;
                let any_failed = self.node(host).db().members().any(is_failed);
                self.ledger.allowance.ranges_left |= !unacknowledged.is_empty() || any_failed;
                let now = self.local(host);
                self.process_mut(host).node.with_db(now, |db| db.leave(now));
            }
            Effect::Left => {
                self.note_on(host, "left");
                self.ledger.tally.left += 1;
                self.end_membership(host);
            }
            Effect::Ready => {
                // Contact with all peers would have revealed a rolled-back disk. But a node whose
                // disk lists no peers becomes ready without such contact, so its disk may still be
                // outdated.
                let knows_others = self.node(host).db().members().count() > 1;
                self.hosts[host].is_stale &= !knows_others || self.failed_in(host) > 0;
                self.publish_routes(host);
                self.publish_tunnel_end(host);
                let generation = self.hosts[host].generation;
                let at = self.now + TABLES_SETTLE;
                self.schedule(at, Event::TablesSettled { host, generation });
            }
            Effect::Removed { nodes, successor, .. } => self.removed(host, &nodes, successor),
            Effect::RolledBack(by) => self.rolled_back(host, by),
            Effect::Member(MemberEvent::Up(member)) => self.stays_gone(host, member.id),
            Effect::Member(MemberEvent::Failed(_)) => self.partitioned(),
            Effect::Alarm(alarm) if self.may_alarm(host, &alarm) => self.note_on(host, alarm),
            Effect::Alarm(alarm) => {
                self.fail(Invariant::NoFault, format!("host {host} alarms: {alarm}"));
            }
            Effect::Overflow(bound) => {
                self.fail(Invariant::QueuesBounded, format!("host {host}: {bound}"));
            }
            Effect::Joined => {
                self.ledger.tally.joined += 1;
                self.note_on(host, "is admitted");
            }
            Effect::Member(MemberEvent::Left(node) | MemberEvent::Forgotten(node)) => {
                self.process_mut(host).gone.insert(node);
            }
            Effect::Watch { .. } | Effect::PeerMessage { .. } | Effect::Member(_) => {}
        }
    }

    /// Stores the catalog's changes, and passes them to the resolver.
    pub(super) fn publish_catalog(&mut self, host: usize) {
        let Host { process: Some(process), stored_catalog, .. } = &mut self.hosts[host] else {
            return;
        };
        let catalog = process.node.catalog();
        if catalog.is_unchanged_since(&process.catalog) {
            return;
        }
        if !self.planted.is(Mutation::LosesCatalog) {
            stored_catalog.extend(catalog.encode_since(&process.catalog));
        }
        for update in catalog.dns_updates(&process.catalog) {
            let is_removal = matches!(update, Update::ContainerRemoved { .. });
            if !(is_removal && self.planted.is(Mutation::ForgetsGone)) {
                process.directory.apply(update);
            }
        }
        process.catalog = catalog.clone();
        self.check_baseline(host);
    }

    fn rolled_back(&mut self, host: usize, by: RolledBackBy) {
        match by {
            RolledBackBy::Forgotten => {
                self.note_on(host, "learns that it was forgotten");
                self.ledger.tally.returned += 1;
            }
            RolledBackBy::Boot(_) | RolledBackBy::Record => {
                self.note_on(host, format!("learns that it was rolled back: {by:?}"));
                let was_copied = self.ledger.copied.contains(&self.node(host).id());
                self.hold(ensure(was_copied, Invariant::NoFault, || {
                    format!("host {host} reports a rollback that did not happen: {by:?}")
                }));
                self.ledger.tally.rolled_back += 1;
            }
        }
        self.end_membership(host);
    }

    /// Returns whether an alarm (a node's report of an inconsistency) is expected.
    ///
    /// A node that was removed with `weft forget`, or whose disk is outdated, raises an alarm when
    /// it finds that peers own its address ranges. `weft forget --force` also takes over ranges
    /// that the removed node had already transferred to other nodes.
    fn may_alarm(&self, host: usize, alarm: &str) -> bool {
        let ledger = &self.ledger;
        let is_forgotten = ledger.forgotten.contains(&self.node(host).id());
        let is_taken_over = ledger.allowance.forced && alarm.contains("was taken over by");
        let is_lockout = ["accepts none of", "locked out"].iter().any(|it| alarm.contains(it));
        let is_expected = self.is_outside(host) || (ledger.tally.evictions > 0 && is_lockout);
        is_expected || is_forgotten || is_taken_over || ledger.allowance.disks_lost
    }

    fn stays_deleted(&mut self, host: usize, network: NetworkId) {
        let back = self.process(host).deleted.contains(&network);
        self.hold(ensure(!back, Invariant::NothingResurrects, || {
            format!("{} is back on host {host} after its delete", network.short())
        }));
    }

    fn stays_gone(&mut self, host: usize, node: weft_api::NodeId) {
        let is_gone = self.process(host).gone.contains(&node);
        self.hold(ensure(!is_gone, Invariant::NothingResurrects, || {
            format!("host {host} considers {} alive, which left or was forgotten", node.short())
        }));
    }
}

/// Returns the node that this write records as removed by `weft forget`, if any.
fn forgotten_by(write: &Write) -> Option<weft_api::NodeId> {
    let (kind, subject) = write.key.split_first()?;
    let is_forgotten = write.space == weft_api::Space::Records && *kind == RecordKind::FORGOTTEN.0;
    let id = <[u8; 16]>::try_from(subject).ok().filter(|_| is_forgotten)?;
    Some(weft_api::NodeId::from_bytes(id))
}

const fn ends_membership(effect: &Effect) -> bool {
    matches!(effect, Effect::JoinFailed(_) | Effect::Left | Effect::RolledBack(_))
}
