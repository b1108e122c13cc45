//! The cluster-wide records of encryption. Each key is [`BY_NAME`], a tag, and a network's name.
//! The name is empty in the records of [`Scope::All`].

use std::time::Instant;

use weft_api::Definition;
use weft_networkdb::{RecordError, RecordKind, RecordStore};

use super::Scope;
use crate::Node;
use crate::access::{self, BY_NAME};

/// The tag of a name that requires encryption, and of the default. It is never removed.
const REQUIRED: u8 = b'E';
/// The tag of a command that has started and not finished.
const UNFINISHED: u8 = b'U';

fn has(records: &RecordStore, tag: u8, key: &str) -> bool {
    let subject = [BY_NAME.as_bytes(), &[tag][..], key.as_bytes()].concat();
    records.has_value(RecordKind::ACCESS, &subject)
}

pub(super) fn is_subject(subject: &[u8]) -> bool {
    matches!(subject.strip_prefix(BY_NAME.as_bytes()), Some([REQUIRED | UNFINISHED, ..]))
}

/// Returns whether every overlay network with this name is encrypted, whatever its options say.
pub fn is_required(node: &Node, name: &str) -> bool {
    !name.is_empty() && has(node.db.record_store(), REQUIRED, name)
}

/// Lists the names for which [`is_required`] holds.
pub fn required_names(node: &Node) -> impl Iterator<Item = &str> {
    let keys = access::records::<bool>(node, REQUIRED).map(|(_, key, _)| key);
    keys.filter_map(|key| std::str::from_utf8(key).ok()).filter(|name| !name.is_empty())
}

/// Returns whether `weft network encrypt --all` has made encryption the cluster's default.
pub fn is_default(node: &Node) -> bool {
    has_default(node.db.record_store())
}

pub(crate) fn has_default(records: &RecordStore) -> bool {
    has(records, REQUIRED, Scope::All.key())
}

/// Returns whether a network is unencrypted although its name requires encryption.
pub(super) fn is_violated_by(records: &RecordStore, network: &Definition) -> bool {
    network.driver == Definition::OVERLAY && has(records, REQUIRED, &network.name)
}

/// Returns whether a command of this scope has passed the point of no return.
pub(super) fn is_committed(node: &Node, scope: &Scope) -> bool {
    has(node.db.record_store(), REQUIRED, scope.key())
}

/// Returns the subject and the state of a [`REQUIRED`] record, which are equal on all nodes.
pub(super) fn requirement(key: &str) -> (Vec<u8>, Vec<u8>) {
    access::with_version((BY_NAME, REQUIRED, key.as_bytes()), 1, true)
}

/// Lists the scopes of the commands that are running or were interrupted.
pub fn unfinished(node: &Node) -> Vec<Scope> {
    let records = access::records::<bool>(node, UNFINISHED);
    records.filter_map(|(_, key, _)| Some(Scope::of_key(std::str::from_utf8(key).ok()?))).collect()
}

pub(super) fn is_unfinished(node: &Node, scope: &Scope) -> bool {
    has(node.db.record_store(), UNFINISHED, scope.key())
}

pub(super) fn set_unfinished(
    node: &mut Node,
    scope: &Scope,
    value: bool,
    now: Instant,
) -> Result<(), RecordError> {
    if is_unfinished(node, scope) == value {
        return Ok(());
    }
    let key = (BY_NAME, UNFINISHED, scope.key().as_bytes());
    let Some((subject, state)) = access::next_version(node, key, value.then_some(true)) else {
        return Ok(());
    };
    node.db.put_record(RecordKind::ACCESS, &subject, &state, now)
}
