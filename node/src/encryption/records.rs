//! The cluster-wide records of encryption. Each key is a network's name, which is empty in the
//! records of [`Scope::All`].

use weft_api::Definition;

use super::Scope;
use crate::records::RecordWrite;
use crate::state::State;

/// Returns whether every overlay network with this name is encrypted, whatever its options say.
pub fn is_required(state: &State, name: &str) -> bool {
    !name.is_empty() && state.records.encryption_required.get(&name.to_owned()).is_some()
}

/// Lists the names for which [`is_required`] holds.
pub fn required_names(state: &State) -> impl Iterator<Item = &str> {
    let keys = state.records.encryption_required.iter(state).map(|(key, _)| key.as_str());
    keys.filter(|name| !name.is_empty())
}

/// Returns whether `weft network encrypt --all` has made encryption the cluster's default.
pub fn is_default(state: &State) -> bool {
    is_committed(state, &Scope::All)
}

/// Returns whether the cluster was created with encryption turned off.
pub fn is_declined(state: &State) -> bool {
    state.records.plaintext_chosen.get(&Scope::All.key().to_owned()).is_some()
}

/// Records that an unencrypted cluster is the operator's choice.
pub fn decline(state: &State) -> RecordWrite {
    state.records.plaintext_chosen.put(&Scope::All.key().to_owned(), Some(&true))
}

/// Returns whether a network is unencrypted although its name requires encryption.
pub(crate) fn is_violated_by(state: &State, network: &Definition) -> bool {
    network.driver == Definition::OVERLAY && is_required(state, &network.name)
}

/// Returns whether a command of this scope has passed the point of no return.
pub(super) fn is_committed(state: &State, scope: &Scope) -> bool {
    state.records.encryption_required.get(&scope.key().to_owned()).is_some()
}

/// Requires encryption for ever. The record's bytes are equal on all nodes.
pub(super) fn require(state: &State, key: &str) -> RecordWrite {
    state.records.encryption_required.put(&key.to_owned(), Some(&true)).at_version(1)
}

/// Lists the scopes of the commands that are running or were interrupted.
pub fn unfinished(state: &State) -> Vec<Scope> {
    state.records.encryption_unfinished.iter(state).map(|(key, _)| Scope::of_key(key)).collect()
}

pub(super) fn is_unfinished(state: &State, scope: &Scope) -> bool {
    state.records.encryption_unfinished.get(&scope.key().to_owned()).is_some()
}

pub(super) fn start(state: &State, scope: &Scope) -> Option<RecordWrite> {
    state.records.encryption_unfinished.update(&scope.key().to_owned(), Some(&true))
}

pub(super) fn finish(state: &State, scope: &Scope) -> Option<RecordWrite> {
    state.records.encryption_unfinished.update(&scope.key().to_owned(), None)
}
