//! Keeps a copy of each policy under its network's name, for the next network of that name
//! (ADR 50).
//!
//! A network's policy is the merge of its own record and that copy.

use weft_api::{Definition, NetworkId, Stamp};

use super::{Version, edit, stored, stored_in};
use crate::conflicts;
use crate::origin::has_generated_name;
use crate::records::{BY_NAME, PolicyRecord, RecordWrite, Writes};
use crate::state::State;

/// A policy that is in force in no network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unbound {
    /// The network's name.
    pub network: String,
    /// The policy's name.
    pub name: String,
    /// The last edit.
    pub version: Version,
    /// The policy as JSON.
    pub json: Vec<u8>,
    /// The policy does not wait, because it was lost with its network, or the name cannot recur.
    pub is_lost: bool,
}

/// Returns the key of a policy's copy in the pseudo-network [`BY_NAME`].
pub fn key(network: &str, name: &str) -> String {
    format!("{network}/{name}")
}

/// Lists the copies that have an effect, with the names of their network and policy.
pub(super) fn copies(state: &State) -> impl Iterator<Item = (&str, &str, &PolicyRecord)> {
    stored(state).filter(|(id, ..)| *id == BY_NAME).filter_map(|(_, key, copy)| {
        let (network, name) = key.split_once('/')?;
        let has_effect = copy.value().is_some()
            || target(state, network).is_some()
            || lost_edit(state, key).is_some();
        has_effect.then_some((network, name, copy))
    })
}

/// Lists the networks that the copies of this name apply to.
pub(super) fn targets<'a>(state: &'a State, network: &str) -> impl Iterator<Item = &'a Definition> {
    conflicts::all_named(state, network).filter(|one| Definition::is_built_in(&one.driver))
}

/// Returns the target whose own records update the copies. Two would overwrite each other forever.
fn target<'a>(state: &'a State, network: &str) -> Option<&'a Definition> {
    targets(state, network).min_by_key(|one| (one.stamp, one.id))
}

/// Returns the name of a network that can have policies.
pub(super) fn name_of(state: &State, network: NetworkId) -> Option<&str> {
    let network = state.definition(network)?;
    Definition::is_built_in(&network.driver).then_some(network.name.as_str())
}

fn lost_edit(state: &State, key: &str) -> Option<Stamp> {
    state.records.lost_policies.get(&key.to_owned()).copied()
}

fn can_wait(state: &State, key: &str, copy: &PolicyRecord) -> bool {
    lost_edit(state, key) != Some(copy.version().stamp)
}

/// Returns the record that is in force in a network.
pub(super) fn effective(state: &State, network: NetworkId, name: &str) -> Option<PolicyRecord> {
    let key = name_of(state, network).map(|network| key(network, name));
    let copy = key
        .as_ref()
        .and_then(|key| stored_in(state, BY_NAME, key).filter(|copy| can_wait(state, key, copy)));
    // An archived removal of the copy overrides earlier edits, as its marker did.
    let removed = key.map_or(0, |key| PolicyRecord::archived_until(state, BY_NAME, &key));
    let own = stored_in(state, network, name);
    match (own.filter(|own| removed == 0 || own.version().stamp.lamport >= removed), copy) {
        (Some(own), Some(copy)) => Some(own.clone().merge(copy.clone())),
        (own, copy) => own.or(copy.filter(|copy| copy.value().is_some())).cloned(),
    }
}

/// Returns whether a name belonged to a network whose name Weft had generated.
pub fn is_generated(state: &State, network: &str) -> bool {
    state.records.generated_names.get(&network.to_owned()).is_some()
}

/// Removes the mark of a generated name together with the name's last copy, which has this key.
pub(super) fn unmark_name(state: &State, removed: &str) -> Option<RecordWrite> {
    let (network, name) = removed.split_once('/')?;
    let mut others = copies(state).filter(|it| it.0 == network && it.1 != name);
    let is_last = others.all(|(.., copy)| copy.value().is_none());
    is_last.then(|| state.records.generated_names.update(&network.to_owned(), None))?
}

/// Lists the waiting and the lost policies.
pub fn unbound(state: &State) -> Vec<Unbound> {
    let all = copies(state).filter(|(network, name, _)| {
        target(state, network).and_then(|one| effective(state, one.id, name)).is_none()
    });
    let all = all.filter_map(|(network, name, copy)| {
        Some(Unbound {
            json: copy.value()?.to_vec(),
            network: network.to_owned(),
            name: name.to_owned(),
            version: copy.version(),
            is_lost: is_generated(state, network) || !can_wait(state, &key(network, name), copy),
        })
    });
    all.collect()
}

/// Returns whether an edit of the copy with this [`key`], or a later edit, has arrived.
pub fn has_edit(state: &State, key: &str, stamp: Stamp) -> bool {
    stored_in(state, BY_NAME, key).is_some_and(|copy| copy.version().stamp >= stamp)
        || PolicyRecord::archived_until(state, BY_NAME, key) >= stamp.lamport
}

/// Removes the waiting and the lost policies of a network name.
pub fn remove_all(state: &State, network: &str) -> Writes {
    let all = unbound(state).into_iter().filter(|one| one.network == network);
    let removals = all.flat_map(|one| edit(state, (BY_NAME, &key(network, &one.name)), None).1);
    removals.chain(state.records.generated_names.update(&network.to_owned(), None)).collect()
}

/// Returns the writes that bring the copies and the networks' own records up to date with each
/// other, and that mark lost policies. They depend only on the records, so nodes write the same.
pub(crate) fn repairs(state: &State) -> Writes {
    let (records, mut writes) = (&*state.records, Writes::new());
    for (id, name, own) in stored(state).filter(|(id, ..)| !state.is_barred(*id)) {
        let Some(network) = name_of(state, id) else { continue };
        if target(state, network).is_none_or(|one| one.id != id) {
            continue;
        }
        let key = key(network, name);
        let copy = stored_in(state, BY_NAME, &key);
        let wanted = match copy {
            Some(copy) if can_wait(state, &key, copy) => own.clone().merge(copy.clone()),
            Some(copy) => own.clone().overriding(copy.clone()),
            None => own.clone(),
        };
        writes.extend((copy != Some(&wanted)).then(|| wanted.write(BY_NAME, &key)));
    }
    for (network, name, copy) in copies(state) {
        let (key, first) = (key(network, name), target(state, network));
        let current = first.and_then(|one| effective(state, one.id, name));
        let is_lost = current.is_none() && copy.value().is_some() && !can_wait(state, &key, copy);
        let lost = is_lost.then(|| copy.version().stamp);
        writes.extend(records.lost_policies.update(&key, lost.as_ref()));
        if copy.value().is_some() && first.is_some_and(has_generated_name) {
            writes.extend(records.generated_names.update(&network.to_owned(), Some(&true)));
        }
        // One writer suffices.
        for network in targets(state, network).filter(|one| stands_for_creator(state, one)) {
            if let Some(current) = effective(state, network.id, name)
                && stored_in(state, network.id, name) != Some(&current)
            {
                writes.push(current.write(network.id, name));
            }
        }
    }
    writes
}

fn stands_for_creator(state: &State, network: &Definition) -> bool {
    let creator = state.member(network.stamp.node);
    creator.is_none_or(|creator| creator.id == state.id() || !creator.state.is_live())
}
