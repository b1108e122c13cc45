//! Encrypts running networks (ADR 99).
//!
//! A permanent record under a network's name makes each node give that network the encrypted
//! driver. A `command` writes the record once all members are prepared, and succeeds once each
//! `member` has found no plaintext device in its kernel.

mod command;
mod member;
mod messages;
mod records;
#[cfg(test)]
mod tests;

use std::time::Instant;

use weft_api::{Boot, Definition, NetworkId, NodeId, Space, Write};
use weft_networkdb::{NetworkDb, Output, ProposalError, RecordKind};

pub(crate) use self::command::advance;
pub use self::command::{
    COMMAND_TIMEOUT, CommandId, Failure, Outcome, StartError, has_outcome, start, take_outcome,
};
pub use self::member::{Inspection, Task, finish_inspection, has_task, poll_task};
pub use self::messages::{Obstacle, Scope, Step};
pub(crate) use self::records::has_default;
pub use self::records::{is_default, is_required, required_names, unfinished};

use self::command::Commands;
use self::member::Member;
use self::messages::Message;
use crate::{Effect, Node, release};

/// The channel of this module's messages.
pub(crate) const CHANNEL: u8 = 7;
/// The key in [`Space::Node`] that marks a new member until it has all cluster-wide records.
const UNSYNCED: &[u8] = b"unsynced";
const REFUSAL_OF_UNSYNCED: &str = "this node has not received the cluster's records since it \
    joined, so it does not know whether the network must be encrypted";

/// The meaning of the unencrypted driver in a request for a new network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plaintext {
    /// The user has disabled encryption. Only the record of the network's name overrides that.
    Requested,
    /// The request does not mention encryption.
    UnlessDefault,
}

/// A node's commands, and its part in the commands of all nodes.
#[derive(Debug)]
pub(crate) struct Encryption {
    commands: Commands,
    member: Member,
    /// An unencrypted network may have a name that requires encryption.
    has_outdated_definitions: bool,
    /// This node has joined, and may have only a part of the cluster-wide records.
    is_unsynced: bool,
}

impl Encryption {
    pub(crate) fn restore(boot: Boot, stored: &[(Space, Vec<u8>, Vec<u8>)]) -> Self {
        Self {
            commands: Commands::new(boot),
            member: Member::default(),
            has_outdated_definitions: true,
            is_unsynced: stored.iter().any(|it| it.0 == Space::Node && it.1 == UNSYNCED),
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.commands.poll_timeout()
    }
}

/// Refuses what an older release would do to undo the encryption.
pub(crate) fn add_rules(db: &mut NetworkDb) {
    db.forbid_definitions(records::is_violated_by);
    release::require_live_encryption(db);
}

/// Selects the encrypted driver if the network's name requires it.
pub(crate) fn follow_name(db: &NetworkDb, definition: &mut Definition) {
    if records::is_violated_by(db.record_store(), definition) {
        Definition::ENCRYPTED_OVERLAY.clone_into(&mut definition.driver);
    }
}

/// Applies the records of the name and of the default to a network that is about to be proposed.
pub(crate) fn choose_driver(
    node: &Node,
    definition: &mut Definition,
    plaintext: Plaintext,
) -> Result<(), ProposalError> {
    follow_name(&node.db, definition);
    if definition.driver != Definition::OVERLAY {
        return Ok(());
    }
    if plaintext == Plaintext::UnlessDefault && is_default(node) {
        Definition::ENCRYPTED_OVERLAY.clone_into(&mut definition.driver);
    } else if node.encryption.is_unsynced && !is_synced(node) {
        return Err(ProposalError::Invalid {
            name: definition.name.clone(),
            what: REFUSAL_OF_UNSYNCED,
        });
    }
    Ok(())
}

pub(crate) fn observe(node: &mut Node, output: &Output) {
    let state = &mut node.encryption;
    if let Output::Defined(definition) = output {
        state.has_outdated_definitions |=
            records::is_violated_by(node.db.record_store(), definition);
        state.member.is_outdated |= node.endpoints.usages.contains_key(&definition.id);
    } else if let Output::Deleted(network) = output {
        state.member.is_outdated |= node.endpoints.usages.contains_key(network);
    } else if let Output::Record { kind: RecordKind::ACCESS, subject, .. } = output
        && records::is_subject(subject)
    {
        (state.has_outdated_definitions, state.member.is_outdated) = (true, true);
    } else if matches!(output, Output::Joined)
        && node.db.records(RecordKind::RANGES).next().is_none()
    {
        set_unsynced(node, true);
    }
}

/// Encrypts the definitions whose names require it, and returns whether it changed any. Call it
/// before any endpoint takes a step.
pub(crate) fn follow_records(node: &mut Node, now: Instant) -> bool {
    if node.encryption.is_unsynced && is_synced(node) {
        set_unsynced(node, false);
    }
    if !std::mem::take(&mut node.encryption.has_outdated_definitions) {
        return false;
    }
    let outdated =
        node.db.definitions().filter(|it| records::is_violated_by(node.db.record_store(), it));
    let outdated: Vec<NetworkId> = outdated.map(|it| it.id).collect();
    for network in &outdated {
        if let Err(error) = node.db.encrypt_network(*network, now) {
            let alarm =
                format!("cannot encrypt network `{}`: {error}", node.network_name(*network));
            node.outputs.push_back(Effect::Alarm(alarm));
        }
    }
    !outdated.is_empty()
}

/// Returns whether this node has the records of a peer.
fn is_synced(node: &Node) -> bool {
    node.db.is_ready() && node.db.members().any(|member| node.db.records_synced(member.id))
}

fn set_unsynced(node: &mut Node, is_unsynced: bool) {
    node.encryption.is_unsynced = is_unsynced;
    let value = is_unsynced.then(|| vec![1]);
    node.persist(Write { space: Space::Node, key: UNSYNCED.to_vec(), value });
}

/// Handles a peer's message. A message of a later release may not decode, and is ignored.
pub(crate) fn handle_message(node: &mut Node, from: NodeId, bytes: &[u8], now: Instant) {
    if let Ok(message) = serde_json::from_slice(bytes) {
        receive(node, from, message, now);
    }
}

fn receive(node: &mut Node, from: NodeId, message: Message, now: Instant) {
    match message {
        Message::Request(request) => member::handle_request(node, from, request, now),
        Message::Report(report) => node.encryption.commands.handle_report(from, report, now),
    }
}

fn send(node: &mut Node, to: NodeId, message: Message, now: Instant) {
    if to == node.id {
        return receive(node, to, message, now);
    }
    let bytes = serde_json::to_vec(&message).expect("all keys are text");
    node.db.send(to, CHANNEL, bytes, now);
}
