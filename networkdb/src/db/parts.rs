//! Routes each component's outputs to the other components.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::mesh::is_mesh_address;
use weft_api::{Definition, NetworkId, NodeId, Vni};

use crate::db::leave::Leave;
use crate::db::networks::DefinitionRule;
use crate::db::{Joining, NetworkDb, Readiness};
use crate::keys::{Fingerprint, Keyring};
use crate::membership::dialer::Target;
use crate::membership::join::JoinMessage;
use crate::membership::removed_nodes::Gone;
use crate::membership::roster::Change;
use crate::membership::{self, Membership};
use crate::output::{Bound, MemberEvent, MemberState, Output, RolledBackBy};
use crate::proposals::{self, Definitions, Proposals, RotationStatus, Standing, View};
use crate::records::RecordKind;
use crate::sync::{self, Carrier, MemberChange, Sync};
use crate::wire::Message;

/// The read-only view of the database's components that is used to evaluate proposed cluster-wide
/// changes.
pub(super) struct PartsView<'a> {
    pub(super) membership: &'a Membership,
    pub(super) sync: &'a Sync,
    pub(super) definitions: &'a Definitions,
    pub(super) keyring: &'a Keyring,
    pub(super) definition_rule: DefinitionRule,
}

impl View for PartsView<'_> {
    fn live(&self) -> Vec<NodeId> {
        let unheard = self.membership.roster().unheard();
        let alive = self.membership.alive().map(|member| member.id);
        let own = self.membership.identity().node;
        let live: BTreeSet<NodeId> = alive.chain(unheard).chain([own]).collect();
        live.into_iter().collect()
    }

    fn members(&self) -> Vec<NodeId> {
        let roster = self.membership.roster();
        roster.iter().map(|member| member.id).filter(|node| !roster.is_gone(*node)).collect()
    }

    fn standing(&self, node: NodeId) -> Standing {
        if self.membership.roster().is_unheard(node) {
            return Standing::Live;
        }
        if self.membership.roster().is_gone(node) {
            return Standing::Gone;
        }
        match self.membership.roster().get(node).map(|member| member.state) {
            Some(MemberState::Alive | MemberState::Suspect) => Standing::Live,
            Some(MemberState::Failed) => Standing::Failed,
            Some(MemberState::Left | MemberState::Forgotten) => Standing::Gone,
            None => Standing::Unknown,
        }
    }

    fn is_mesh_node(&self, node: NodeId) -> bool {
        self.membership.roster().get(node).is_some_and(|member| is_mesh_address(member.addr.ip()))
    }

    fn definitions(&self) -> Box<dyn Iterator<Item = &Definition> + '_> {
        Box::new(self.definitions.iter())
    }

    fn is_defined(&self, network: NetworkId) -> bool {
        self.definitions.is_defined(network) || self.is_deleted(network)
    }

    fn is_deleted(&self, network: NetworkId) -> bool {
        self.sync.records.is_deleted(network)
    }

    fn has_room(&self) -> bool {
        self.sync.records.counted() < self.sync.limits.cluster_records
    }

    fn forbids(&self, definition: &Definition) -> bool {
        (self.definition_rule)(&self.sync.records, definition)
    }

    fn was_deleted_with(&self, vni: Vni) -> bool {
        self.definitions.was_deleted_with(vni)
    }

    fn attached(&self, network: NetworkId) -> Vec<NodeId> {
        self.sync.attached(network)
    }

    fn rotation_status(
        &self,
        rotation: u64,
        key: Fingerprint,
        base: Fingerprint,
    ) -> RotationStatus {
        let state = self.keyring.state();
        let (latest, primary) = state.primary();
        if state.contains(key) {
            RotationStatus::Done
        } else if latest.checked_add(1) == Some(rotation) && primary == base {
            if self.keyring.knows(key) { RotationStatus::Ready } else { RotationStatus::Early }
        } else if latest.checked_add(1).is_some_and(|next| next < rotation) {
            RotationStatus::Early
        } else {
            RotationStatus::Superseded
        }
    }

    fn is_in_force(&self, key: Fingerprint) -> bool {
        self.keyring.state().contains(key)
    }

    fn next_rotation_at(&self) -> Option<Instant> {
        self.keyring.replaceable_at()
    }
}

pub(super) fn gone_change(gone: Gone) -> MemberChange {
    match gone {
        Gone::Left => MemberChange::Left,
        Gone::Forgotten => MemberChange::Forgotten,
    }
}

impl NetworkDb {
    /// Calls the proposal protocol with its view of the other components.
    pub(super) fn with_proposals<T>(
        &mut self,
        call: impl FnOnce(&mut Proposals, &dyn View) -> T,
    ) -> T {
        let definition_rule = self.definition_rule;
        let Self { proposals, membership, sync, definitions, keyring, .. } = self;
        call(proposals, &PartsView { membership, sync, definitions, keyring, definition_rule })
    }

    /// Routes outputs between the components until none are left.
    pub(super) fn settle(&mut self, now: Instant) {
        loop {
            if let Some(output) = self.membership.poll_output() {
                self.route_membership(output, now);
            } else if let Some(output) = self.sync.poll_output() {
                self.route_sync(output, now);
            } else if let Some(output) = self.proposals.poll_output() {
                self.route_proposals(output, now);
            } else if let Some(output) = self.keyring.poll_output() {
                self.route_keys(output, now);
            } else {
                break;
            }
        }
        self.check_ready(now);
        if self.learns_sources {
            let is_new = !self.sources.is_complete() && self.membership.roster().is_alone();
            self.writes.extend(self.sources.poll_write((is_new, self.is_ready()), now));
        }
    }

    fn route_membership(&mut self, output: membership::Output, now: Instant) {
        match output {
            membership::Output::Packet { to, bytes } => {
                self.post(to, &Message::Membership(bytes), Carrier::Datagram, now);
            }
            membership::Output::Send { to, message } => {
                self.post(to, &Message::Join(message), Carrier::Datagram, now);
            }
            membership::Output::Persist(write) => self.writes.push_back(write),
            membership::Output::Changed(change) => self.on_member(change, now),
            membership::Output::RolledBack(boot) => self.roll_back(RolledBackBy::Boot(boot)),
            membership::Output::Overflow(bound) => self.outputs.push_back(Output::Overflow(bound)),
        }
    }

    /// Reports a membership change to the components and the caller.
    pub(super) fn on_member(&mut self, change: Change, now: Instant) {
        let node = change.node();
        let (change, event) = match change {
            Change::Up(_, boot) => {
                let Some(member) = self.membership.roster().get(node).cloned() else { return };
                let was_lost = self.dialer.failed_before(Target::Node(node));
                if !self.streams.has_queue(node) {
                    self.dialer.drop_target(Target::Node(node));
                }
                if was_lost {
                    self.dialer.retry_now(now);
                }
                self.flapping.on_up(node, boot, now);
                self.outdated.take_if(|peer| *peer == node);
                (MemberChange::Up { boot }, MemberEvent::Up(member))
            }
            Change::Failed(_) => {
                self.dialer.want(Target::Node(node), now);
                self.flapping.on_failed(node, now);
                (MemberChange::Failed, MemberEvent::Failed(node))
            }
            Change::Gone(_, gone) => {
                self.dialer.drop_target(Target::Node(node));
                self.streams.take_queue(node);
                self.flapping.remove(node);
                self.outdated.take_if(|peer| *peer == node);
                let event = match gone {
                    Gone::Left => MemberEvent::Left(node),
                    Gone::Forgotten => {
                        self.dialer.want(Target::Forgotten(node), now);
                        MemberEvent::Forgotten(node)
                    }
                };
                (gone_change(gone), event)
            }
            Change::Renamed(_) => {
                let Some(member) = self.membership.roster().get(node).cloned() else { return };
                if member.state == MemberState::Forgotten {
                    self.dialer.want(Target::Forgotten(node), now);
                }
                self.outputs.push_back(Output::Member(MemberEvent::Renamed(member)));
                return;
            }
            Change::UnknownGone(_, gone) => {
                let change = gone_change(gone);
                return self.with_proposals(|proposals, view| {
                    proposals.on_member(node, change, view, now)
                });
            }
            Change::RecordDropped(_) => {
                self.channels.remove(&node);
                self.sources.remove(node);
                return self.dialer.drop_target(Target::Forgotten(node));
            }
            Change::Own(_) => return,
        };
        self.outputs.push_back(Output::Member(event));
        self.sync.on_member(node, change, now);
        self.with_proposals(|proposals, view| proposals.on_member(node, change, view, now));
    }

    fn route_sync(&mut self, output: sync::Output, now: Instant) {
        match output {
            sync::Output::Send { to, message, carrier } => {
                self.post_all(&to, &Message::Sync(message), carrier, now);
            }
            sync::Output::Persist(write) => self.writes.push_back(write),
            sync::Output::Table(event) => self.outputs.push_back(Output::Table(event)),
            sync::Output::Watch { id, event } => {
                self.outputs.push_back(Output::Watch { id, event });
            }
            sync::Output::Record { kind, subject, state } => {
                self.on_record(kind, subject, state, now);
            }
            sync::Output::PullMember { node, from } => {
                let message = Message::Join(JoinMessage::WhoIs(node));
                self.post(from, &message, Carrier::Datagram, now);
            }
            sync::Output::Alarm(alarm) => self.outputs.push_back(Output::Alarm(alarm)),
            sync::Output::Overflow(bound) => {
                self.outputs.push_back(Output::Overflow(Bound::Sync(bound)));
            }
            sync::Output::OwnRecordUnknown => self.roll_back(RolledBackBy::Record),
        }
    }

    fn on_record(&mut self, kind: RecordKind, subject: Vec<u8>, value: Vec<u8>, now: Instant) {
        let network = match self.definitions.on_record(kind, &subject, &value) {
            proposals::DefinitionsChange::Defined(id) => {
                let defined = self.definitions.get(id).cloned();
                self.outputs.extend(defined.map(Output::Defined));
                Some(id)
            }
            proposals::DefinitionsChange::Deleted(id) => {
                // Add the VNIs that this node knows to the network's deletion record, because the
                // node that deleted the network may not have known all of them.
                let whole = self.definitions.tombstone(id);
                if whole != value {
                    self.sync.put_decided(kind, &subject, &whole, now);
                }
                self.outputs.push_back(Output::Deleted(id));
                Some(id)
            }
            proposals::DefinitionsChange::None => None,
        };
        if let Some(network) = network {
            self.with_proposals(|proposals, view| proposals.on_record(network, view, now));
        }
        self.on_gone_record(kind, &subject, now);
        self.on_keys_record(kind, &value, now);
        self.outputs.push_back(Output::Record { kind, subject, value });
    }

    /// Handles a cluster-wide record that marks a node as departed (`Left`) or as removed with
    /// `weft forget` (`Forgotten`).
    pub(super) fn on_gone_record(&mut self, kind: RecordKind, subject: &[u8], now: Instant) {
        let gone = match kind {
            RecordKind::LEFT => Gone::Left,
            RecordKind::FORGOTTEN => Gone::Forgotten,
            _ => return,
        };
        let Ok(id) = <[u8; 16]>::try_from(subject) else { return };
        let node = NodeId::from_bytes(id);
        if node != self.config.node {
            self.membership.on_gone(node, gone, now);
        } else if gone == Gone::Forgotten {
            self.roll_back(RolledBackBy::Forgotten);
        } else if self.leave == Leave::None {
            // The `Left` record is about this node itself: this node left the cluster before its
            // last restart, so it is no longer a member.
            self.leave = Leave::Done;
            self.outputs.push_back(Output::LeftCluster);
        }
    }

    fn route_proposals(&mut self, output: proposals::Output, now: Instant) {
        match output {
            proposals::Output::Persist(write) => self.writes.push_back(write),
            proposals::Output::Send { to, message } => {
                let carrier = self.send_key_ahead(to, &message, now);
                self.post(to, &Message::Proposals(message), carrier, now);
            }
            proposals::Output::KeepKey(key) => self.keyring.retain(key),
            proposals::Output::ReleaseKey(key) => self.keyring.release(key),
            proposals::Output::Cede { to, proposal, answer } => {
                self.cede(to, proposal, answer, now)
            }
            proposals::Output::PutRecord { kind, subject, value } => {
                let value = match <[u8; 16]>::try_from(subject.as_slice()) {
                    Ok(id) if kind == RecordKind::DELETED => {
                        self.definitions.tombstone(NetworkId::from_bytes(id))
                    }
                    Ok(_) | Err(_) => value,
                };
                self.sync.put_decided(kind, &subject, &value, now);
            }
            proposals::Output::Decided { id, outcome, asked } => {
                self.outputs.push_back(Output::Proposal { id, outcome, asked });
            }
        }
    }

    /// Stops all writes under this node id, because the disk was rolled back or cloned, or the node
    /// was removed with `weft forget`.
    pub(super) fn roll_back(&mut self, reason: RolledBackBy) {
        if !self.rolled_back {
            self.rolled_back = true;
            self.sync.halt();
            self.outputs.push_back(Output::RolledBack { reason });
        }
    }

    /// Emits `Output::Ready` once the cluster-wide records are synchronised with every live peer.
    /// Peers that a pending proposal would remove are not waited for, because their records are
    /// ignored.
    fn check_ready(&mut self, now: Instant) {
        if self.ready != Readiness::Waiting || self.rolled_back || self.join != Joining::Idle {
            self.syncing_since = now;
            return;
        }
        let is_synced = |node| self.sync.records_synced(node) || self.proposals.is_named(node);
        let unsynced = self.membership.alive().map(|it| it.id).filter(|node| !is_synced(*node));
        let unheard = self.membership.roster().unheard();
        let is_done = unsynced.chain(unheard).all(|node| self.stops_awaiting(node, now));
        if is_done {
            self.ready = Readiness::Ready;
            self.outputs.push_back(Output::Ready);
        }
    }
}
