//! The quorum's inputs, and the checks of removals.

use std::collections::BTreeSet;

use weft_api::{NodeId, Space, Write};
use weft_collections::SortedMap;
use weft_ipam::read_ranges;
use weft_networkdb::{Change, Reach, RecordKind};
use weft_node::records::EngineRole;
use weft_planner::op::FdbEntry;
use weft_planner::{PEER_TABLE, names};

use super::invariant::{Invariant, ensure};
use super::ledger::Allowance;
use super::model::View;
use super::{Mutation, Nodes};

impl Nodes {
    /// `weft quorum enable`.
    pub fn enable_quorum(&mut self, host: usize) {
        let now = self.local(host);
        let result = self.process_mut(host).node.enable_quorum(now);
        self.note_on(host, format!("enable the quorum: {result:?}"));
        self.drain(host);
    }

    /// Tells a Swarm manager's agent which nodes the Swarm has removed.
    pub fn report_swarm_removals(&mut self, host: usize, nodes: BTreeSet<NodeId>) {
        let now = self.local(host);
        self.process_mut(host).node.set_swarm_removals(nodes, now);
        self.drain(host);
    }

    /// Promotes or demotes a host in its Swarm.
    pub fn set_swarm_manager(&mut self, host: usize, is_manager: bool) {
        let now = self.local(host);
        let node = &mut self.process_mut(host).node;
        let mut declaration = node.declaration_of(node.id());
        declaration.engine.role =
            Some(if is_manager { EngineRole::Manager } else { EngineRole::Worker });
        node.declare(declaration, now);
        self.drain(host);
    }

    /// Requests a removal even if the node has not synchronised its records.
    pub fn forget_without_waiting(&mut self, host: usize, target: usize) {
        let (now, targets) = (self.local(host), Vec::from_iter(self.hosts[target].id()));
        self.process_mut(host).node.forget(targets, Reach::Everyone, now);
        self.drain(host);
    }

    /// Terminates a host, as an autoscaler does. Unlike a lost disk, this excuses no lost capacity.
    pub fn destroy(&mut self, host: usize) {
        let allowance = self.ledger.allowance;
        self.lose_disk(host);
        self.ledger.allowance = Allowance { partitioned: true, ..allowance };
    }

    pub(super) fn removed(&mut self, host: usize, nodes: &[NodeId], author: NodeId) {
        for &node in nodes {
            let earlier = self.ledger.removed_by.insert(node, author);
            if earlier.is_none() {
                self.ledger.tally.removals += 1;
                self.note_on(host, format!("{} has removed {}", author.short(), node.short()));
            }
            let all = &self.ledger.removed_by;
            let authors = std::iter::successors(Some(&author), |one| all.get(one));
            let is_ordered = !authors.take(all.len()).any(|one| *one == node);
            let is_unique = earlier.is_none_or(|one| one == author);
            let is_forced = self.ledger.tally.forced > 0 || self.ledger.allowance.disks_lost;
            self.hold(ensure(
                is_forced || (is_ordered && is_unique),
                Invariant::NoMutualRemoval,
                || format!("host {host}: the removal of {node} by {author} contradicts another"),
            ));
        }
    }

    /// Returns whether a write takes over ranges while a node that is not removed is out of the
    /// successor's reach. Only then may two members own the same address.
    pub(super) fn is_uninformed_takeover(&self, host: usize, write: &Write, undo: &Write) -> bool {
        let is_ranges =
            write.space == Space::Records && write.key.first() == Some(&RecordKind::RANGES.0);
        let process = self.hosts[host].process.as_ref();
        let Some(process) = process.filter(|_| is_ranges && !self.ledger.forgotten.is_empty())
        else {
            return false;
        };
        let (own, db) = (process.node.id(), process.node.db());
        let spans = |write: &Write| {
            write.value.as_ref().and_then(|bytes| read_ranges(bytes).ok()?).unwrap_or_default()
        };
        let before = spans(undo);
        // A takeover's version is a multiple of 65536, and transfers add one.
        let is_takeover = spans(write).iter().any(|span| {
            span.owner == own && span.version.is_multiple_of(1 << 16) && !before.contains(span)
        });
        let is_informed = |peer: usize| {
            let Some(node) = self.hosts[peer].id() else { return true };
            let answers = self.runs(peer) && self.reaches(host, peer) && !self.is_stalled(peer);
            db.standing(node).is_some_and(|state| state.is_gone() || (state.is_live() && answers))
        };
        is_takeover && !(0..self.len()).all(is_informed)
    }

    /// Checks [`Invariant::OneReachableHolder`] against the host's kernel and resolver. The
    /// containers of removed nodes count too.
    pub(super) fn check_reachable_holders(&mut self, host: usize) {
        let ledger = &self.ledger;
        let applies = !ledger.removed_by.is_empty() && !ledger.allowance.disks_lost;
        if !applies || ledger.tally.forced > 0 || !self.runs(host) {
            return;
        }
        if self.planted.is(Mutation::ForwardsToDuplicates) {
            self.program_all_entries(host);
        }
        let mut holders = SortedMap::<_, Vec<_>>::new();
        for peer in (0..self.len()).filter(|peer| self.runs(*peer) && self.reaches(host, *peer)) {
            for one in self.node(peer).endpoints().all().filter(|one| one.sandbox.is_some()) {
                holders.entry((one.network, one.address)).or_default().push((peer, one));
            }
        }
        for ((network, address), mut all) in holders.into_iter().filter(|(_, all)| all.len() > 1) {
            let kernel = View::kernel(self, host).remove(&names::namespace(network));
            let (fdb, zone) = (kernel.unwrap_or_default().fdb, self.process(host).directory.zone());
            all.retain(|(peer, endpoint)| {
                let entry =
                    endpoint.mac.map(|mac| FdbEntry { mac, vtep: self.hosts[*peer].vtep() });
                entry.is_some_and(|entry| fdb.contains(&entry))
                    || zone.all().any(|(_, id, ..)| id == endpoint.id)
            });
            self.hold(ensure(all.len() < 2, Invariant::OneReachableHolder, || {
                format!(
                    "host {host} reaches {address:?} on host {} and host {}",
                    all[0].0, all[1].0
                )
            }));
        }
    }

    fn program_all_entries(&mut self, host: usize) {
        let process = self.process_mut(host);
        for network in process.node.db().own_attachments() {
            for entry in process.node.db().walk(network, PEER_TABLE) {
                let (key, value) = (&entry.key, &entry.value);
                drop(process.planner.event_notify(Change::Create, network, PEER_TABLE, key, value));
            }
        }
        self.program(host);
    }
}
