//! Makes an installed table equal to its desired value (ADR 66).
//!
//! An update leaves equal chains, rules and elements in place, because a packet can miss a base
//! chain that a transaction replaces (ADR 63). It adds a chain's rules before it deletes any, in
//! case it is too large for one transaction.

use weft_collections::SortedMap;

use super::expression::{Dependency, Verdict};
use super::installed::{self, InstalledRule, InstalledTable};
use super::message::{Attributes, Change, Family, NftMessage, Verb};
use super::rule::{self, ChainId, Place};
use super::table::{Hook, Rule, Table, TableId};
use super::{Firewall, NetlinkError, set};

/// How often an update is planned before the table is recreated.
const UPDATES_MAX: usize = 2;

/// Applies, repairs or removes a table. Returns whether the installed table differed.
pub(super) async fn reconcile(
    firewall: &mut Firewall,
    table: &Table,
) -> Result<bool, NetlinkError> {
    let mut refusal = None;
    for _ in 0..UPDATES_MAX {
        let installed = installed::read(firewall, &table.id).await?;
        if !is_updatable(table, &installed) {
            break;
        }
        let changes = updates(table, &installed);
        let differs = !changes.is_empty();
        match firewall.transact(&doing(table), changes).await {
            // Another program may have changed the table since the listing.
            Err(error @ NetlinkError::Refused { .. }) => refusal = Some(error),
            outcome => return outcome.map(|()| differs),
        }
        firewall.listings.remove(&table.id);
    }
    let Some(error) = refusal else { return recreate(firewall, table).await };
    let changes = [Vec::from(removal(&table.id)), creation(table)].concat();
    // Another refusal must not leave a part of the table.
    if !firewall.is_atomic(&changes) {
        return Err(error);
    }
    firewall.transact(&doing(table), changes).await?;
    tracing::warn!(%error, "recreated an nftables table, because its update was refused");
    Ok(true)
}

impl Firewall {
    /// Removes a table of the family `inet`, if it exists.
    pub(crate) async fn remove_table(&mut self, name: &str) -> Result<(), NetlinkError> {
        reconcile(self, &Table::new(Family::Inet, name)).await.map(drop)
    }
}

/// Replaces a table, which resets its counters. Returns `false` if the table is neither desired nor
/// installed.
pub(super) async fn recreate(firewall: &mut Firewall, table: &Table) -> Result<bool, NetlinkError> {
    let mut changes = Vec::new();
    if installed::read(firewall, &table.id).await?.flags.is_some() {
        changes.extend(removal(&table.id));
    }
    if !table.chains.is_empty() {
        changes.extend(creation(table));
    }
    let differs = !changes.is_empty();
    firewall.transact(&doing(table), changes).await.map(|()| differs)
}

fn creation(table: &Table) -> Vec<Change> {
    const OWNER: u32 = 2;
    let flags = table.id.attribute().number(2, if table.is_owned { OWNER } else { 0 });
    let mut changes = vec![NftMessage::creating(Verb::NewTable, table.id.family, flags)];
    changes.extend(updates(table, &InstalledTable::default()));
    changes
}

/// Deletes a table. Adding it first avoids an error if another program has just deleted it.
pub(super) fn removal(table: &TableId) -> [Change; 2] {
    let add = NftMessage::creating(Verb::NewTable, table.family, table.attribute());
    [add, (NftMessage::new(Verb::DelTable, table.family, table.attribute()), 0)]
}

/// Whether [`reconcile`] would change nothing.
pub(super) fn is_current(table: &Table, installed: &InstalledTable) -> bool {
    if table.chains.is_empty() {
        return installed.flags.is_none();
    }
    is_updatable(table, installed) && updates(table, installed).is_empty()
}

/// The names of the desired chains and sets that another program has evidently changed. A ruleset
/// that `nft` has saved and loaded has lost its tags, and has other interval bounds, but is intact.
pub(super) fn damaged<'a>(table: &'a Table, installed: &InstalledTable) -> Vec<&'a str> {
    let chains = table.chains.iter().filter(|(name, chain)| {
        installed.chains.get(*name).is_none_or(|found| found.hook != chain.hook || found.drops)
            || !installed.comments(name).eq(chain.rules.iter().map(|rule| rule.comment.as_str()))
    });
    let sets = table.sets.iter().filter(|(name, set)| {
        let found = installed.sets.get(*name);
        found.is_none_or(|found| !set.has_intervals() && found.elements != set.elements)
    });
    chains.map(|(name, _)| name.as_str()).chain(sets.map(|(name, _)| name.as_str())).collect()
}

fn doing(table: &Table) -> String {
    format!("set the rules of table `{}`", table.id)
}

/// The kernel cannot change the hook of a chain or the shape of a set, and cannot reliably wake a
/// dormant table in a transaction with other changes.
fn is_updatable(table: &Table, installed: &InstalledTable) -> bool {
    let (mut chains, mut sets) = (table.chains.iter(), table.sets.iter());
    installed.flags == Some(0)
        && !table.is_owned
        && !table.chains.is_empty()
        && chains.all(|(name, it)| installed.chains.get(name).is_none_or(|old| old.hook == it.hook))
        && sets.all(|(name, it)| installed.sets.get(name).is_none_or(|old| old.shape == it.shape))
}

fn updates(table: &Table, installed: &InstalledTable) -> Vec<Change> {
    let mut update = Update { table: &table.id, changes: Vec::new(), last_set_id: 0 };
    for (name, chain) in &table.chains {
        if installed.chains.get(name).is_none_or(|found| found.drops) {
            update.add_chain(name, chain.hook.as_ref());
        }
    }
    for (name, set) in &table.sets {
        match installed.sets.get(name) {
            None => _ = update.add_set(name, set),
            Some(found) => update.change_set(name, set, found),
        }
    }
    for (name, chain) in &table.chains {
        let found = installed.chains.get(name).map_or(&[][..], |found| &found.rules);
        update.change_rules(name, &chain.rules, found);
    }
    update.remove_surplus(table, installed);
    update.changes
}

/// The changes of one update.
struct Update<'a> {
    table: &'a TableId,
    changes: Vec<Change>,
    /// Each new set needs an id that is unique in the transaction.
    last_set_id: u32,
}

impl Update<'_> {
    fn chain_id(&self, name: &str) -> ChainId {
        let TableId { family, name: table } = self.table.clone();
        ChainId { family, table, chain: name.to_owned() }
    }

    fn add_chain(&mut self, name: &str, hook: Option<&Hook>) {
        let mut attributes = self.table.attribute().text(3, name);
        if let Some(Hook { kind, number, priority, device }) = hook {
            let place = Attributes::default().number(1, *number).bytes(2, &priority.to_be_bytes());
            let place = device.iter().fold(place, |place, device| place.text(3, device));
            attributes = attributes.nest(4, place).number(5, Verdict::Accept as u32).text(7, kind);
        }
        self.changes.push(NftMessage::creating(Verb::NewChain, self.table.family, attributes));
    }

    fn add_set(&mut self, name: &str, set: &set::Set) -> u32 {
        self.last_set_id += 1;
        self.changes.extend(set.creation(self.table, name, self.last_set_id));
        self.last_set_id
    }

    fn change_set(&mut self, name: &str, set: &set::Set, found: &set::Set) {
        if !set.has_intervals() {
            self.changes.extend(set.changes_since(found, self.table, name));
        } else if set.elements != found.elements {
            // The kernel refuses a single bound that overlaps an interval.
            self.changes.push(set::flush(self.table, name));
            self.changes.extend(set.changes_since(&set::Set::default(), self.table, name));
        }
    }

    /// Keeps the installed rules that have a desired tag and are in the desired order.
    fn change_rules(&mut self, name: &str, rules: &[Rule], found: &[InstalledRule]) {
        if found.iter().map(|rule| rule.tag).eq(rules.iter().map(|rule| Some(rule.tag))) {
            return;
        }
        let chain = self.chain_id(name);
        let positions: SortedMap<_, _> =
            found.iter().enumerate().filter_map(|(at, rule)| Some((rule.tag?, at))).collect();
        let (mut is_kept, mut next, mut missing) = (vec![false; found.len()], 0, Vec::new());
        for rule in rules {
            match positions.get(&rule.tag).filter(|at| **at >= next) {
                Some(&at) => {
                    let place = Place::Before(found[at].handle);
                    missing.drain(..).for_each(|rule| self.add_rule(&chain, place, rule));
                    (is_kept[at], next) = (true, at + 1);
                }
                None => missing.push(rule),
            }
        }
        missing.into_iter().for_each(|rule| self.add_rule(&chain, Place::Tail, rule));
        // Delete from the end, so that a final `drop` never outlasts the exceptions before it.
        let outdated = found.iter().zip(is_kept).rev().filter(|(_, is_kept)| !is_kept);
        self.changes.extend(outdated.map(|(found, _)| rule::delete_rule(&chain, found.handle)));
    }

    fn add_rule(&mut self, chain: &ChainId, place: Place, rule: &Rule) {
        let mut expressions = rule.expressions.encoded.clone();
        match rule.expressions.dependency.as_deref() {
            Some(Dependency::Set { set, id_offset }) => {
                expressions.overwrite(*id_offset, self.add_set(set.template(), set));
            }
            Some(Dependency::Object(object)) => {
                let object = self.table.attribute().join(object);
                self.changes.push(NftMessage::creating(Verb::NewObject, chain.family, object));
            }
            None => {}
        }
        let label = (rule.comment.as_str(), Some(rule.tag));
        self.changes.push(rule::add_rule(chain, place, label, expressions));
    }

    /// Rules refer to sets and chains, and maps refer to chains, which determines the order.
    fn remove_surplus(&mut self, table: &Table, installed: &InstalledTable) {
        let id = self.table;
        let delete = |verb, attribute, name: &str| {
            (NftMessage::new(verb, id.family, id.attribute().text(attribute, name)), 0)
        };
        let chains = installed.chains.keys().filter(|name| !table.chains.contains_key(*name));
        let chains: Vec<_> = chains.collect();
        self.changes.extend(chains.iter().map(|name| delete(Verb::DelRule, 2, name)));
        for (name, set) in installed.sets.iter().filter(|it| !table.sets.contains_key(it.0)) {
            // In older kernels, the elements of a deleted map keep their chains in use.
            if set.is_map() {
                self.changes.push(set::flush(id, name));
            }
            self.changes.push(delete(Verb::DelSet, 2, name));
        }
        self.changes.extend(chains.iter().map(|name| delete(Verb::DelChain, 3, name)));
    }
}

#[cfg(test)]
mod tests;
