//! Checks that a successful proposal (a change that peers must accept, such as creating a network)
//! is on the disk of every node that had to accept it.

use std::collections::BTreeSet;

use weft_api::{Definition, NetworkId, NodeId, Space};
use weft_networkdb::{Outcome, ProposalId, RecordKind};

use super::Nodes;
use super::host::Proposed;
use super::invariant::{Invariant, ensure};
use super::ledger::Bound;

impl Nodes {
    /// Handles the outcome of a proposal: a change that peers must accept, here the deletion of a
    /// network or a `weft forget`.
    pub(super) fn proposal_ended(&mut self, host: usize, proposal: ProposalId, outcome: Outcome) {
        let Some(proposed) = self.process_mut(host).proposals.remove(&proposal) else {
            // The change belongs to an eviction, a key rotation or an earlier run of the agent.
            return self.note_on(host, format!("proposal {proposal} ended: {outcome:?}"));
        };
        match (proposed, outcome) {
            (Proposed::Delete, Outcome::Deleted(network)) => {
                if !self.ledger.forgotten.contains(&self.node(host).id()) {
                    self.ledger.acknowledged_gone.insert(network);
                }
            }
            (Proposed::Forget(victims), Outcome::Forgotten(nodes)) => {
                self.note_on(host, format!("is the successor of {victims:?}"));
                if self.planted.is(super::Mutation::SkipsQuorum) {
                    self.removed(host, &nodes, self.node(host).id());
                }
                self.ledger.tally.forgotten += nodes.len() as u64;
            }
            (proposed, Outcome::Refused(error)) => {
                self.note_on(host, format!("{proposed:?} refused: {error}"));
            }
            (proposed, outcome) => {
                self.fail(Invariant::NoFault, format!("{proposed:?} ended as {outcome:?}"));
            }
        }
    }

    /// Excludes the endpoints of a node that was removed with `weft forget` from the checks. Other
    /// nodes may reuse the addresses of those endpoints, even if the endpoints still run.
    pub(super) fn forgotten(&mut self, node: NodeId) {
        let victims = self.hosts.iter().filter(|host| host.id() == Some(node));
        let bound: Vec<Bound> = victims.flat_map(|host| host.bound()).collect();
        self.ledger.forget(&bound);
        let is_creator = self.ledger.acknowledged.values().any(|made| made.stamp.node == node);
        if is_creator && self.ledger.allowance.partitioned {
            // If the removed node created a network while a partition isolated it, no other node
            // knows that network. Stop expecting such networks to exist.
            let known: BTreeSet<NetworkId> =
                self.members().flat_map(|host| self.networks_on_disk(host)).collect();
            let theirs = |made: &Definition| made.stamp.node == node && !known.contains(&made.id);
            self.ledger.acknowledged.retain(|_, made| !theirs(made));
        }
    }

    /// The networks on a host's disk: active, deleted or proposed.
    fn networks_on_disk(&self, host: usize) -> Vec<NetworkId> {
        let disk = &self.hosts[host].disk;
        let records = disk.of(Space::Records).filter_map(|(key, _)| {
            let of = [RecordKind::DEFINITION.0, RecordKind::DELETED.0].contains(key.first()?);
            key[1..].try_into().ok().filter(|_| of).map(NetworkId::from_bytes)
        });
        let acknowledged = self.ledger.acknowledged.keys().copied();
        records.chain(acknowledged.filter(|id| self.holds_proposal_on(host, *id))).collect()
    }

    /// Checks that a proposal (a change that peers must accept) that just succeeded on `host` is on
    /// the disk of every node that had to accept it.
    pub(super) fn proposal_is_known(&mut self, host: usize, outcome: &Outcome) {
        let subject: (RecordKind, [u8; 16]) = match outcome {
            Outcome::Defined(definition) => (RecordKind::DEFINITION, *definition.id.as_bytes()),
            Outcome::Deleted(network) => (RecordKind::DELETED, *network.as_bytes()),
            // A decision needs only a majority of the voters.
            Outcome::Forgotten(_) if self.node(host).quorum_status().voters.is_some() => return,
            Outcome::Forgotten(nodes) => match nodes.first() {
                Some(node) => (RecordKind::FORGOTTEN, *node.as_bytes()),
                None => return,
            },
            Outcome::Joined(_) | Outcome::Rotated(_) | Outcome::Refused(_) => return,
        };
        // Skip the check if the same change to this network or node has succeeded before. Only the
        // nodes that were members at that earlier time had to accept the change.
        if !self.ledger.in_force.insert(subject) {
            return;
        }
        self.ledger.tally.proposals_checked += 1;
        let proposer = self.node(host).id();
        let members = self.node(host).db().members();
        let live: Vec<NodeId> = members
            .filter(|member| member.state.is_live())
            .map(|member| member.id)
            .filter(|node| *node != proposer)
            .collect();
        for node in live {
            let there = self.hosts.iter().find(|there| there.id() == Some(node));
            let Some(there) = there.filter(|there| !there.is_stale) else { continue };
            let index = there.index;
            if self.is_outside(host) || self.is_outside(index) {
                continue;
            }
            let knows = self.knows_proposal(index, subject);
            self.hold(ensure(knows, Invariant::ProposalsKnown, || {
                format!(
                    "a proposal of host {host} succeeded, but is not on the disk of host {index}"
                )
            }));
        }
    }

    /// Returns whether a host's disk records a proposed change to this network or node,
    /// either as completed or as a proposal that the host has accepted.
    fn knows_proposal(&self, host: usize, (kind, id): (RecordKind, [u8; 16])) -> bool {
        let disk = &self.hosts[host].disk;
        let record = [&[kind.0], id.as_slice()].concat();
        // Deleting a network removes its definition from the disk, so the record of the deletion
        // counts too.
        let deleted = [&[RecordKind::DELETED.0], id.as_slice()].concat();
        [record, deleted].iter().any(|key| disk.get(Space::Records, key).is_some())
            || self.holds_proposal_on(host, NetworkId::from_bytes(id))
    }

    /// Returns whether a host's disk records that the host accepted a peer's proposal (proposed
    /// change) for this network or node id.
    pub(super) fn holds_proposal_on(&self, host: usize, id: NetworkId) -> bool {
        self.hosts[host].disk.of(Space::Proposals).any(|(key, value)| {
            key.first() == Some(&b'h') && value.windows(16).any(|part| part == id.as_bytes())
        })
    }
}
