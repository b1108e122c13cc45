//! Keeps a copy of each policy under its network's name, for the next network of that name
//! (ADR 50).
//!
//! A network's policy is the merge of its own record and that copy.

use std::time::Instant;

use weft_api::{Definition, NetworkId, Stamp};
use weft_networkdb::{RecordError, RecordKind};

use super::record::Record;
use super::{Version, archived_until, stored, stored_in, subject, write};
use crate::access::{self, BY_NAME, is_docker_id};
use crate::{Node, conflicts};

/// The tag of the access record with the stamp of an edit that was lost with its network.
const LOST: u8 = b'x';

/// A record's kind, subject and new state.
type Repair = (RecordKind, Vec<u8>, Vec<u8>);
/// Decides whether the copy with this key applies to a network.
type CanWait = fn(&Node, &str, &Record<'_>) -> bool;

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
    /// The policy does not wait, because release 0.3.0 lost it or the name cannot recur.
    pub is_lost: bool,
}

/// Returns the key of a policy's copy in the pseudo-network [`BY_NAME`].
pub fn key(network: &str, name: &str) -> String {
    format!("{network}/{name}")
}

/// Lists the copies, with the names of their network and policy. Removals can be numerous, so those
/// without any effect are not decoded.
pub(super) fn copies(node: &Node) -> impl Iterator<Item = (&str, &str, Record<'_>)> {
    stored(node).filter(|(id, _)| *id == BY_NAME).filter_map(|(_, key)| {
        let (network, name) = key.split_once('/')?;
        let has_effect =
            node.db().record_store().has_value(RecordKind::POLICY, &subject(BY_NAME, key))
                || target(node, network).is_some()
                || lost_edit(node, key).is_some();
        Some((network, name, has_effect.then(|| stored_in(node, BY_NAME, key))??))
    })
}

/// Lists the networks that the copies of this name apply to.
pub(super) fn targets<'a>(node: &'a Node, network: &str) -> impl Iterator<Item = &'a Definition> {
    conflicts::all_named(node, network).filter(|one| Definition::is_built_in(&one.driver))
}

/// Returns the target whose own records update the copies. Two would overwrite each other forever.
fn target<'a>(node: &'a Node, network: &str) -> Option<&'a Definition> {
    targets(node, network).min_by_key(|one| (one.stamp, one.id))
}

/// Returns the name of a network that can have policies.
pub(super) fn name_of(node: &Node, network: NetworkId) -> Option<&str> {
    let network = node.db().definition(network)?;
    Definition::is_built_in(&network.driver).then_some(network.name.as_str())
}

fn lost_edit(node: &Node, key: &str) -> Option<Stamp> {
    access::read(node, (BY_NAME, LOST, key.as_bytes()))
}

fn can_wait(node: &Node, key: &str, copy: &Record<'_>) -> bool {
    lost_edit(node, key) != Some(copy.version().stamp)
}

/// Returns the record that is in force in a network.
pub(super) fn effective<'a>(node: &'a Node, network: NetworkId, name: &str) -> Option<Record<'a>> {
    effective_with(node, (network, name), can_wait)
}

fn effective_with<'a>(
    node: &'a Node,
    (network, name): (NetworkId, &str),
    can_wait: CanWait,
) -> Option<Record<'a>> {
    let key = name_of(node, network).map(|network| key(network, name));
    let copy = key
        .as_ref()
        .and_then(|key| stored_in(node, BY_NAME, key).filter(|copy| can_wait(node, key, copy)));
    // An archived removal of the copy overrides earlier edits, as its marker did.
    let removed = key.map_or(0, |key| archived_until(node, BY_NAME, &key));
    let own = stored_in(node, network, name);
    match (own.filter(|own| removed == 0 || own.version().stamp.lamport >= removed), copy) {
        (Some(own), Some(copy)) => Some(own.merge(copy)),
        (own, copy) => own.or(copy.filter(|copy| copy.value().is_some())),
    }
}

/// Lists the waiting and the lost policies.
pub fn unbound(node: &Node) -> Vec<Unbound> {
    let all = copies(node).filter(|(network, name, _)| {
        target(node, network).and_then(|one| effective(node, one.id, name)).is_none()
    });
    let all = all.filter_map(|(network, name, copy)| {
        Some(Unbound {
            json: copy.value()?.to_vec(),
            network: network.to_owned(),
            name: name.to_owned(),
            version: copy.version(),
            is_lost: is_docker_id(network) || !can_wait(node, &key(network, name), &copy),
        })
    });
    all.collect()
}

/// Returns whether an edit of the copy with this [`key`], or a later edit, has arrived.
pub fn has_edit(node: &Node, key: &str, stamp: Stamp) -> bool {
    stored_in(node, BY_NAME, key).is_some_and(|copy| copy.version().stamp >= stamp)
        || archived_until(node, BY_NAME, key) >= stamp.lamport
}

/// Removes the waiting and the lost policies of a network name.
///
/// # Errors
/// The replicated database refused a record.
pub fn remove_all(node: &mut Node, network: &str, now: Instant) -> Result<(), RecordError> {
    for one in unbound(node).into_iter().filter(|one| one.network == network) {
        write(node, (BY_NAME, &key(network, &one.name)), None, now)?;
    }
    Ok(())
}

/// Returns whether a change of this record can call for [`repairs`].
pub(crate) fn depends_on(kind: RecordKind, subject: &[u8]) -> bool {
    let tag = subject.strip_prefix(&BY_NAME.as_bytes()[..]).and_then(<[u8]>::first);
    kind == RecordKind::POLICY || (kind == RecordKind::ACCESS && tag == Some(&LOST))
}

/// Ends the waiting of policies and of this host's exposures. Call it before the first input if the
/// previous agent's release is unsupported: it may have changed them without their copies.
///
/// # Errors
/// The replicated database refused a record.
pub fn end_after_rollback(node: &mut Node, now: Instant) -> Result<(), RecordError> {
    let mut writes = repairs_with(node, |_, _, _| false);
    // New copies must wait for the sync, because their network may have been deleted.
    writes.retain(|(kind, key, _)| {
        *kind != RecordKind::POLICY || node.db().record(*kind, key).is_some()
    });
    node.with_db(now, |db| {
        writes.iter().try_for_each(|(kind, key, state)| db.put_record(*kind, key, state, now))
    })?;
    let own = node.id();
    for (network, ..) in access::waiting::list(node) {
        access::waiting::remove(node, &network, |host| host == own, now)?;
    }
    Ok(())
}

/// Returns the writes that bring the copies and the networks' own records up to date with each
/// other, and that mark lost policies. They depend only on the records, so nodes write the same.
pub(crate) fn repairs(node: &Node) -> Vec<Repair> {
    repairs_with(node, can_wait)
}

fn repairs_with(node: &Node, can_wait: CanWait) -> Vec<Repair> {
    let mut writes = Vec::new();
    for (id, name) in stored(node).filter(|(id, _)| !node.db().is_barred(*id)) {
        let Some((network, own)) = name_of(node, id).zip(stored_in(node, id, name)) else {
            continue;
        };
        if target(node, network).is_none_or(|one| one.id != id) {
            continue;
        }
        let key = key(network, name);
        let copy = stored_in(node, BY_NAME, &key);
        let wanted = match copy.clone() {
            Some(copy) if can_wait(node, &key, &copy) => own.merge(copy),
            Some(copy) => own.overriding(copy),
            None => own,
        };
        if copy.as_ref() != Some(&wanted) {
            writes.push((RecordKind::POLICY, subject(BY_NAME, &key), wanted.encode()));
        }
    }
    for (network, name, copy) in copies(node) {
        let key = key(network, name);
        let effective_in = |one: &Definition| effective_with(node, (one.id, name), can_wait);
        let current = target(node, network).and_then(effective_in);
        let is_lost = current.is_none() && copy.value().is_some() && !can_wait(node, &key, &copy);
        let lost = is_lost.then(|| copy.version().stamp);
        if lost != lost_edit(node, &key) {
            let marker = access::next_version(node, (BY_NAME, LOST, key.as_bytes()), lost);
            writes.extend(marker.map(|(subject, state)| (RecordKind::ACCESS, subject, state)));
        }
        // After a rollback, only the network's own record applies. One writer suffices.
        for network in targets(node, network).filter(|one| stands_for_creator(node, one)) {
            if let Some(current) = effective_in(network)
                && stored_in(node, network.id, name).as_ref() != Some(&current)
            {
                writes.push((RecordKind::POLICY, subject(network.id, name), current.encode()));
            }
        }
    }
    writes
}

fn stands_for_creator(node: &Node, network: &Definition) -> bool {
    let creator = node.db().member(network.stamp.node);
    creator.is_none_or(|creator| creator.id == node.id() || !creator.state.is_live())
}
