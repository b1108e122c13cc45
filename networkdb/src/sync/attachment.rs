//! Attachments of nodes to networks (rule 7 in `sync.rs`). Each node records its attachments in one
//! log, which all nodes replicate.

use std::time::Instant;

use weft_api::{NetworkId, NodeId};

use super::output::Output;
use super::{ATTACHMENTS, Sync};
use crate::table::durable::{coverage_write, record_removal, record_write};
use crate::table::log::to_record;
use crate::table::record::EntryKey;
use crate::table::replica::{Effect, Replica};
use crate::table::{Cause, TableError};

/// The one table of the attachments log; its keys are network ids.
const TABLE: &str = "attachments";

impl Sync {
    /// Attaches this node to a network. This is idempotent.
    ///
    /// # Errors
    /// [`TableError`]: the zero id, too many networks, or a rolled-back disk.
    pub fn attach(&mut self, network: NetworkId, now: Instant) -> Result<(), TableError> {
        self.may_write(network)?;
        if self.is_attached(network) {
            return Ok(());
        }
        let (size, bound) = (self.attachments(self.node).len() + 1, self.limits.networks);
        if size > bound {
            return Err(TableError::TooLarge { what: "number of networks", size, bound });
        }
        self.replicas.entry(network).or_insert_with(|| Replica::new(network));
        self.forget_confirmed(|of, _| of == network);
        self.write(ATTACHMENTS, key_of(network), Some(Vec::new().into()), now)?;
        // Announce that this node is attached to the network before fetching the network's tables,
        // so that peers send this node any later changes.
        self.flush(now);
        self.fetch(network, now);
        Ok(())
    }

    /// Detaches from a network: deletes this node's entries, and drops those of its peers.
    ///
    /// # Errors
    /// [`TableError`]: not attached, or a rolled-back disk.
    pub fn detach(&mut self, network: NetworkId, now: Instant) -> Result<(), TableError> {
        self.may_write(network)?;
        if !self.is_attached(network) {
            return Err(TableError::NotAttached(network));
        }
        let held = self.log(network, self.node).into_iter().flat_map(|log| log.iter());
        let own: Vec<EntryKey> =
            held.filter(|(_, held)| held.value.is_some()).map(|(at, _)| at.clone()).collect();
        let logs = self.replicas.get(&network).into_iter().flat_map(Replica::logs);
        let others: Vec<NodeId> =
            logs.map(|(owner, _)| owner).filter(|owner| *owner != self.node).collect();
        for at in own {
            self.write(network, at, None, now)?;
        }
        self.write(ATTACHMENTS, key_of(network), None, now)?;
        self.exchanges.remove(&network);
        self.compared.remove(&network);
        self.pulls.retain(|(of, _), _| *of != network);
        self.ack_states.remove(&network);
        for owner in others {
            let replica = self.replicas.get_mut(&network);
            let effects = replica.map(|replica| replica.drop_log(owner, Cause::Detached));
            self.emit_events(network, &effects.unwrap_or_default());
        }
        self.flush(now);
        Ok(())
    }

    /// Returns whether this node is attached to a network.
    pub fn is_attached(&self, network: NetworkId) -> bool {
        self.takes_part(self.node, network)
    }

    /// Returns the nodes attached to a network, including failed ones, sorted.
    pub fn attached(&self, network: NetworkId) -> Vec<NodeId> {
        self.attached.get(&network).into_iter().flat_map(|it| it.iter()).copied().collect()
    }

    /// Returns the networks that a node is attached to, sorted.
    pub fn attachments(&self, node: NodeId) -> Vec<NetworkId> {
        self.attached
            .iter()
            .filter(|(_, nodes)| nodes.contains(&node))
            .map(|(network, _)| *network)
            .collect()
    }

    pub(crate) fn takes_part(&self, node: NodeId, network: NetworkId) -> bool {
        self.attached.get(&network).is_some_and(|nodes| nodes.contains(&node))
    }

    /// Updates the index of attached nodes from changes to the attachment logs.
    pub(crate) fn note_attachments(&mut self, network: NetworkId, effects: &[Effect]) {
        if network != ATTACHMENTS {
            return;
        }
        for Effect { by, at, .. } in effects {
            let Ok(subject) = at.key.parse::<NetworkId>() else { continue };
            let held = self.replicas[&ATTACHMENTS].log(*by).and_then(|log| log.held(at));
            let is_attached = held.is_some_and(|held| held.value.is_some());
            if is_attached == self.takes_part(*by, subject) {
                continue;
            }
            if is_attached {
                self.attached.entry(subject).or_default().insert(*by);
                if *by != self.node && self.written.contains_key(&subject) {
                    self.late.push((subject, *by));
                }
            } else if let Some(nodes) = self.attached.get_mut(&subject) {
                nodes.remove(by);
                if nodes.is_empty() {
                    self.attached.remove(&subject);
                }
            }
        }
    }

    /// Persists changes to a peer's attachments.
    pub(crate) fn persist_attachments(&mut self, owner: NodeId, keys: &[EntryKey]) {
        let Some(log) = self.replicas.get(&ATTACHMENTS).and_then(|replica| replica.log(owner))
        else {
            return;
        };
        for at in keys {
            self.outputs.push_back(Output::Persist(match log.held(at) {
                Some(held) => record_write(ATTACHMENTS, owner, &to_record(at, held)),
                None => record_removal(ATTACHMENTS, owner, at),
            }));
        }
        let lamport = if owner == self.node { self.lamport } else { 0 };
        self.outputs.push_back(Output::Persist(coverage_write(ATTACHMENTS, owner, log, lamport)));
    }

    fn may_write(&self, network: NetworkId) -> Result<(), TableError> {
        if network == ATTACHMENTS {
            return Err(TableError::Reserved(network));
        }
        if self.rolled_back {
            return Err(TableError::RolledBack(self.node));
        }
        Ok(())
    }
}

fn key_of(network: NetworkId) -> EntryKey {
    EntryKey::new(TABLE, &network.to_string())
}
