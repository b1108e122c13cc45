//! Replaces the rules of a NAT table so that no new connection misses them (ADR 63).
//!
//! A packet that is in a chain during a commit can see the old rules with emptied maps. So each
//! hook has two base chains, which are never replaced. The second one sees only the packets that
//! the first one did not translate.
//!
//! ```text
//! chain output-first { type nat hook output priority -110; jump output }
//! chain output-second { type nat hook output priority -109; jump output }
//! ```

use nix::errno::Errno;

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

impl Firewall {
    /// Replaces everything in a table with what `contents` creates. Without contents, the table is
    /// deleted.
    pub(super) async fn replace_nat_table(
        &mut self,
        family: Family,
        table: &str,
        contents: Vec<Change>,
    ) -> Result<(), NetlinkError> {
        let doing = || format!("set the rules of table `{table}`");
        let add = || rule::add_table(family, table);
        // Add the table first, so that the deletion cannot fail.
        let mut recreation = vec![add(), rule::delete_table(family, table)];
        if !contents.is_empty() {
            let mut changes = self.emptying_changes(family, table).await?;
            changes.extend(contents.iter().cloned());
            match self.transact(doing, changes).await {
                // Another program may have changed the table.
                Err(error @ NetlinkError::Refused { .. }) => {
                    tracing::debug!(%error, table, "recreating the table");
                }
                result => return result,
            }
            recreation.push(add());
            recreation.extend(contents);
        }
        self.transact(doing, recreation).await
    }

    /// The changes that leave a table with only the base chains of [`add_chain`], without rules.
    async fn emptying_changes(
        &mut self,
        family: Family,
        table: &str,
    ) -> Result<Vec<Change>, NetlinkError> {
        let message = |verb| NftMessage::new(verb, family, Attributes::default().text(1, table));
        let mut changes = vec![rule::add_table(family, table), (message(Verb::DelRule), 0)];
        let sets = self.0.dump(|| "list nftables sets".to_owned(), message(Verb::GetSet)).await;
        let sets = match sets {
            Err(error) if error.is(Errno::ENOENT) => return Ok(changes),
            sets => sets?,
        };
        for set in &sets {
            let flags = set.attribute(3).and_then(|flags| flags.try_into().ok());
            let flags = flags.map_or(0, u32::from_be_bytes);
            let Some(name) = set.text(2).filter(|_| flags & maps::ANONYMOUS == 0) else { continue };
            // In older kernels, the elements of a deleted map keep their chains in use.
            if flags & maps::MAP != 0 {
                changes.push(rule::flush_set(family, table, name));
            }
            changes.push(rule::delete_set(family, table, name));
        }
        for chain in self.chains().await? {
            let id = &chain.id;
            let stays = chain.hook.is_some()
                && !chain.drops
                && PASSES.iter().any(|suffix| id.chain.ends_with(suffix));
            if id.family == family && id.table == table && !stays {
                changes.push(rule::delete_chain(id));
            }
        }
        Ok(changes)
    }
}
