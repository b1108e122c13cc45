//! The API for networks. Creating or deleting a network needs a proposal that the peers accept.
//! Reads use this node's copy of the cluster-wide records.

use std::time::Instant;

use weft_api::{Definition, NetworkId};

use crate::db::NetworkDb;
use crate::proposals::{Origin, ProposalBody, ProposalId, encrypted_record};
use crate::{RecordError, RecordKind, RecordStore};

/// Returns whether the cluster-wide records forbid a new network with these settings.
pub(super) type DefinitionRule = fn(&RecordStore, &Definition) -> bool;

impl NetworkDb {
    /// Refuses the proposals of the networks that `rule` selects.
    pub fn forbid_definitions(&mut self, rule: DefinitionRule) {
        self.definition_rule = rule;
    }

    /// Gives an unencrypted overlay network the encrypted driver, and emits
    /// [`Output::Defined`](crate::Output::Defined) again. The record is not pushed to the peers,
    /// because each of them makes the same change.
    ///
    /// # Errors
    /// [`RecordError`]: the definition exceeds a limit. Nothing changes.
    pub fn encrypt_network(&mut self, network: NetworkId, now: Instant) -> Result<(), RecordError> {
        let plain = self.definition(network).filter(|it| it.driver == Definition::OVERLAY);
        let Some(record) = plain.map(encrypted_record) else { return Ok(()) };
        self.keep_record(RecordKind::DEFINITION, network.as_bytes(), &record, now)
    }

    /// Proposes a new network to all peers, and sets the definition's `stamp` (Lamport time).
    /// `origins` marks the subnets that the user specified. The result arrives as
    /// [`Output::Proposal`](crate::Output::Proposal).
    pub fn define(
        &mut self,
        definition: Definition,
        origins: Vec<Origin>,
        now: Instant,
    ) -> ProposalId {
        self.submit(ProposalBody::Define { definition, origins }, now)
    }

    /// Proposes to all peers that a network be deleted. The result arrives as
    /// [`Output::Proposal`](crate::Output::Proposal).
    pub fn undefine(&mut self, network: NetworkId, now: Instant) -> ProposalId {
        self.submit(ProposalBody::Delete(network), now)
    }

    pub(super) fn submit(&mut self, body: ProposalBody, now: Instant) -> ProposalId {
        let id = self.with_proposals(|proposals, view| proposals.submit(body, view, now));
        self.settle(now);
        id
    }

    /// Returns the existing networks, sorted by id.
    pub fn definitions(&self) -> impl Iterator<Item = &Definition> {
        self.definitions.iter()
    }

    /// Returns an existing network.
    pub fn definition(&self, network: NetworkId) -> Option<&Definition> {
        self.definitions.get(network)
    }

    /// Returns the existing network with this name.
    pub fn definition_by_name(&self, name: &str) -> Option<&Definition> {
        self.definitions.networks.by_name(name)
    }

    /// Returns whether a network was deleted.
    pub fn is_deleted(&self, network: NetworkId) -> bool {
        self.sync.records.is_deleted(network)
    }

    /// Returns whether a network refuses new hosts, because the other side of a partition
    /// defined a network with the same name or pool.
    pub fn is_frozen(&self, network: NetworkId) -> bool {
        self.definitions.networks.frozen_by(network).is_some()
    }

    /// If `network` is frozen (refuses new hosts), returns the conflicting network that has
    /// priority for the name or pool.
    pub fn frozen_by(&self, network: NetworkId) -> Option<&Definition> {
        self.definitions.networks.frozen_by(network)
    }

    /// Returns whether a pending deletion blocks attachments and allocations in a network.
    pub fn is_barred(&self, network: NetworkId) -> bool {
        self.proposals.is_barred(network)
    }
}
