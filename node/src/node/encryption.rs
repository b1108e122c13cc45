//! Runs the commands and the member's part of [`crate::encryption`].

#[cfg(test)]
mod tests;

use std::time::Instant;

use weft_api::{Boot, Definition, NetworkId, NodeId, Space, Write};
use weft_networkdb::{Output, ProposalError};

use super::Node;
use crate::effect::Effect;
use crate::encryption::{
    CommandId, Commands, Inspection, Member, Message, Obstacle, Outcome, Plaintext, Scope,
    StartError, Task, is_default, is_violated_by,
};
use crate::records::Change;

/// The channel of this module's messages.
pub(super) const CHANNEL: u8 = 7;

/// The key in [`Space::Node`] that marks a new member until it has all cluster-wide records.
const UNSYNCED: &[u8] = b"unsynced";
const REFUSAL_OF_UNSYNCED: &str = "this node has not received the cluster's records since it \
    joined, so it does not know whether the network must be encrypted";

/// A node's commands, and its part in the commands of all nodes.
#[derive(Debug)]
pub(super) struct Encryption {
    pub(super) commands: Commands,
    member: Member,
    /// An unencrypted network may have a name that requires encryption.
    has_outdated_definitions: bool,
    /// This node has joined, and may have only a part of the cluster-wide records.
    is_unsynced: bool,
}

impl Encryption {
    pub(super) fn restore(boot: Boot, stored: &[(Space, Vec<u8>, Vec<u8>)]) -> Self {
        Self {
            commands: Commands::new(boot),
            member: Member::default(),
            has_outdated_definitions: true,
            is_unsynced: stored.iter().any(|it| it.0 == Space::Node && it.1 == UNSYNCED),
        }
    }

    pub(super) const fn on_change(&mut self, change: &Change) {
        if let Change::EncryptionRequired(_) | Change::EncryptionUnfinished(_) = change {
            (self.has_outdated_definitions, self.member.is_outdated) = (true, true);
        }
    }
}

impl Node {
    /// Starts `weft network encrypt`. Collect its outcome with [`Self::take_encryption_outcome`].
    ///
    /// # Errors
    /// [`StartError`]. Nothing has changed.
    pub fn start_encryption(
        &mut self,
        scope: Scope,
        now: Instant,
    ) -> Result<CommandId, StartError> {
        self.encryption.commands.start(&self.state, scope, now)
    }

    /// Lists the commands that have not ended.
    pub fn running_encryptions(&self) -> Vec<CommandId> {
        self.encryption.commands.running().collect()
    }

    /// Takes the outcome of a command that has ended. Commit the node's writes before reporting it.
    pub fn take_encryption_outcome(&mut self, id: CommandId) -> Option<Outcome> {
        self.encryption.commands.take_outcome(id)
    }

    /// Returns whether [`Self::poll_encryption_task`] has a task.
    pub fn has_encryption_task(&self) -> bool {
        self.encryption.member.has_task()
    }

    /// Takes the data path's next task. Commit the node's writes before running it, and run one
    /// task at a time.
    pub fn poll_encryption_task(&mut self, now: Instant) -> Option<Task> {
        if !self.has_encryption_task() {
            return None;
        }
        let proposed = Vec::from_iter(self.drafts.values().map(|draft| draft.definition()));
        let (task, reports) = self.encryption.member.take_task(&self.state, &proposed);
        reports.into_iter().for_each(|report| self.send_encryption_message(report, now));
        self.settle(now);
        Some(task)
    }

    /// Reports what an inspection has found.
    pub(crate) fn finish_inspection(
        &mut self,
        of: &Inspection,
        obstacles: Vec<Obstacle>,
        now: Instant,
    ) {
        self.send_encryption_message(of.report(&self.state, obstacles), now);
        self.settle(now);
    }

    /// Selects the encrypted driver if the network's name requires it.
    pub(super) fn follow_name(&self, definition: &mut Definition) {
        if is_violated_by(&self.state, definition) {
            Definition::ENCRYPTED_OVERLAY.clone_into(&mut definition.driver);
        }
    }

    /// Applies the records of the name and of the default to a network that is about to be
    /// proposed.
    pub(super) fn choose_driver(
        &self,
        definition: &mut Definition,
        plaintext: Plaintext,
    ) -> Result<(), ProposalError> {
        self.follow_name(definition);
        if definition.driver != Definition::OVERLAY {
            return Ok(());
        }
        if plaintext == Plaintext::UnlessDefault && is_default(&self.state) {
            Definition::ENCRYPTED_OVERLAY.clone_into(&mut definition.driver);
        } else if self.encryption.is_unsynced && !self.has_records_of_a_peer() {
            let name = definition.name.clone();
            return Err(ProposalError::Invalid { name, what: REFUSAL_OF_UNSYNCED });
        }
        Ok(())
    }

    pub(super) fn update_encryption(&mut self, output: &Output) {
        let (encryption, usages) = (&mut self.encryption, &self.state.endpoints.usages);
        if let Output::Defined(definition) = output {
            encryption.has_outdated_definitions |= is_violated_by(&self.state, definition);
            encryption.member.is_outdated |= usages.contains_key(&definition.id);
        } else if let Output::Deleted(network) = output {
            encryption.member.is_outdated |= usages.contains_key(network);
        } else if matches!(output, Output::Joined) && !self.state.records.has_ranges {
            self.set_unsynced(true);
        }
    }

    /// Encrypts the definitions whose names require it, and returns whether it changed any. Call it
    /// before any endpoint takes a step.
    pub(super) fn encrypt_definitions(&mut self, now: Instant) -> bool {
        if self.encryption.is_unsynced && self.has_records_of_a_peer() {
            self.set_unsynced(false);
        }
        if !std::mem::take(&mut self.encryption.has_outdated_definitions) {
            return false;
        }
        let outdated = self.state.definitions().filter(|it| is_violated_by(&self.state, it));
        let outdated: Vec<NetworkId> = outdated.map(|it| it.id).collect();
        for network in &outdated {
            if let Err(error) = self.db.encrypt_network(*network, now) {
                let name = self.state.network_name(*network);
                let alarm = format!("cannot encrypt network `{name}`: {error}");
                self.outputs.push_back(Effect::Alarm(alarm));
            }
        }
        !outdated.is_empty()
    }

    /// Advances the commands that are due.
    pub(super) fn advance_encryption(&mut self, now: Instant) {
        while self.encryption.commands.poll_timeout().is_some_and(|due| due <= now) {
            self.exchange(now);
            let Some((id, actions)) = self.encryption.commands.advance(&self.state, now) else {
                return;
            };
            if let Err(error) = self.store(actions.writes, now) {
                self.exchange(now);
                let writes = self.encryption.commands.fail(&self.state, id, error);
                self.store_or_alarm("cannot end the encryption of a network", writes, now);
                continue;
            }
            actions.requests.into_iter().for_each(|it| self.send_encryption_message(it, now));
        }
    }

    /// Handles a peer's message. A message of a later release may not decode, and is ignored.
    pub(super) fn handle_encryption_message(&mut self, from: NodeId, bytes: &[u8], now: Instant) {
        if let Ok(message) = serde_json::from_slice(bytes) {
            self.receive_encryption_message(from, message, now);
        }
    }

    fn receive_encryption_message(&mut self, from: NodeId, message: Message, now: Instant) {
        match message {
            Message::Request(request) => {
                let writes = self.encryption.member.handle_request(&self.state, from, request);
                self.store_or_alarm("cannot store the encryption of a network", writes, now);
            }
            Message::Report(report) => self.encryption.commands.handle_report(from, report, now),
        }
    }

    fn send_encryption_message(&mut self, (to, message): (NodeId, Message), now: Instant) {
        if to == self.id {
            return self.receive_encryption_message(to, message, now);
        }
        let bytes = serde_json::to_vec(&message).expect("all keys are text");
        self.db.send(to, CHANNEL, bytes, now);
    }

    fn has_records_of_a_peer(&self) -> bool {
        self.db.is_ready() && self.db.members().any(|member| self.db.records_synced(member.id))
    }

    fn set_unsynced(&mut self, is_unsynced: bool) {
        self.encryption.is_unsynced = is_unsynced;
        let value = is_unsynced.then(|| vec![1]);
        self.persist(Write { space: Space::Node, key: UNSYNCED.to_vec(), value });
    }
}
