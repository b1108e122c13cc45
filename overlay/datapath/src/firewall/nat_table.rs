//! Replaces the rules of a NAT table so that no new connection misses them (ADR 63).
//!
//! A packet that is in a chain during a commit can see the old rules with emptied maps. So each
//! hook has two base chains, which an update keeps. The second one sees only the packets that
//! the first one did not translate.
//!
//! ```text
//! chain output-first { type nat hook output priority -110; jump output }
//! chain output-second { type nat hook output priority -109; jump output }
//! ```

use super::expression::Expressions;
use super::message::{Attributes, Family, NftMessage, Verb};
use super::rule::{self, ChainId, Change, Hook, Place};
use super::{Firewall, NetlinkError, maps};

/// The name suffixes of a hook's base chains. Each of these chains has one rule.
pub(super) const PASSES: [&str; 2] = ["-first", "-second"];

/// Creates a regular chain, and the base chains that jump to it from the hook `number`.
pub(super) fn add_chain(id: &ChainId, number: u32, priority: i32) -> Vec<Change> {
    let passes = PASSES.into_iter().zip(priority..).flat_map(|(suffix, priority)| {
        let base = ChainId { chain: format!("{}{suffix}", id.chain), ..id.clone() };
        let jump = Expressions::default().jump(&id.chain);
        [
            rule::add_chain(&base, Hook { kind: "nat", number, priority }),
            rule::add_rule(&base, Place::Tail, "weft nat", jump),
        ]
    });
    [rule::add_called_chain(id)].into_iter().chain(passes).collect()
}

/// A table whose NAT chains come from [`add_chain`].
#[derive(Debug, Clone, Copy)]
pub(super) struct NatTable {
    pub(super) family: Family,
    pub(super) table: &'static str,
}

impl NatTable {
    /// Replaces everything in a table with what `contents` creates. Without contents, the table is
    /// deleted.
    pub(super) async fn replace(
        self,
        firewall: &mut Firewall,
        contents: Vec<Change>,
    ) -> Result<(), NetlinkError> {
        let Self { family, table } = self;
        let doing = || format!("set the rules of table `{} {table}`", family.name());
        if !contents.is_empty() && self.is_active(firewall).await? {
            let update = async {
                let mut changes = self.emptying_changes(firewall).await?;
                changes.extend(contents.iter().cloned());
                firewall.transact(doing, changes).await
            };
            match update.await {
                // Another program may have changed the table.
                Err(error @ NetlinkError::Refused { .. }) => {
                    tracing::warn!(%error, table, "recreating an nftables table");
                }
                result => return result,
            }
        }
        // Add the table first, so that the deletion cannot fail.
        let mut changes = vec![rule::add_table(family, table), rule::delete_table(family, table)];
        changes.extend((!contents.is_empty()).then(|| rule::add_table(family, table)));
        changes.extend(contents);
        firewall.transact(doing, changes).await
    }

    /// Whether the table exists, and has no flag such as `dormant`.
    pub(super) async fn is_active(self, firewall: &mut Firewall) -> Result<bool, NetlinkError> {
        let Self { family, table } = self;
        let request = NftMessage::new(Verb::GetTable, family, Attributes::default());
        let tables = firewall.0.dump(|| "list nftables tables".to_owned(), request).await?;
        Ok(tables.iter().any(|one| one.text(1) == Some(table) && flags(one, 2) == 0))
    }

    /// The changes that leave a table with only the base chains of [`add_chain`], without rules.
    async fn emptying_changes(self, firewall: &mut Firewall) -> Result<Vec<Change>, NetlinkError> {
        let Self { family, table } = self;
        let message = |verb| NftMessage::new(verb, family, Attributes::default().text(1, table));
        let mut changes = vec![(message(Verb::DelRule), 0)];
        for set in
            firewall.0.dump(|| "list nftables sets".to_owned(), message(Verb::GetSet)).await?
        {
            let flags = flags(&set, 3);
            let Some(name) = set.text(2).filter(|_| flags & maps::ANONYMOUS == 0) else { continue };
            // In older kernels, the elements of a deleted map keep their chains in use.
            if flags & maps::MAP != 0 {
                changes.push(rule::flush_set(family, table, name));
            }
            changes.push(rule::delete_set(family, table, name));
        }
        let doing = || "list nftables chains".to_owned();
        let chains = firewall.0.dump(doing, message(Verb::GetChain)).await?;
        for chain in chains.iter().filter_map(rule::decode_chain) {
            let id = &chain.id;
            let stays = chain.hook.is_some()
                && !chain.drops
                && PASSES.iter().any(|suffix| id.chain.ends_with(suffix));
            if id.table == table && !stays {
                changes.push(rule::delete_chain(id));
            }
        }
        Ok(changes)
    }
}

fn flags(message: &NftMessage, attribute: u16) -> u32 {
    let bytes = message.attribute(attribute).and_then(|bytes| bytes.try_into().ok());
    bytes.map_or(0, u32::from_be_bytes)
}
