//! The host's policy routing rules for pools.
//!
//! ```text
//! 7948: from all fwmark 0x1000/0x1000 lookup 7950     # admitted by our nftables rules
//! 7949: from all to POOLS lookup main suppress_prefixlength 1 suppress_ifgroup OURS
//! 7950: from all iif lo lookup 7950                   # the host's own programs
//! 7951: from all lookup 7951                          # everything else is discarded
//! ```
//! Rule 7949 lets the host's own routes, default routes aside, win over a pool. A forwarded packet
//! reaches an endpoint only with the mark, so a flushed ruleset leaves the networks closed.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use weft_collections::SortedSet;

use super::aggregate::{covers, merge};
use super::{GROUP, default_prefix_max, precedence};
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{
    DISCARD_PRIORITY, DISCARD_TABLE, MARK, MARK_PRIORITY, RULE_PRIORITY, TABLE, TABLES,
};
use crate::kernel::route::{Destination, MAIN, everything};
use crate::kernel::rule::{self, KERNELS_OWN, Lookup, Policy};

const OWN_ROUTES_PRIORITY: u32 = RULE_PRIORITY - 1;

/// The rule `from all lookup TABLE` in a pool's address family.
pub(super) fn lookup(pool: IpNetwork, table: u32, priority: u32) -> Policy {
    Policy::new(Lookup { to: everything(pool), table, priority, mark: None, suppress: None })
}

/// The rule for the packets that Weft's nftables rules admitted, in a pool's address family.
pub(super) fn marked(pool: IpNetwork, priority: u32) -> Policy {
    let mut rule = lookup(pool, TABLE, priority);
    rule.lookup.mark = Some(MARK);
    rule
}

fn is_own_routes_first(rule: &Policy) -> bool {
    *rule == own_routes_first(rule.lookup.to, OWN_ROUTES_PRIORITY)
}

/// The prefixes for which these pools need [`own_routes_first`].
///
/// Pools stay separate if another program's rule follows Weft's. Otherwise, a route that is added
/// between two pools while the agent is down would bypass that rule.
pub(super) fn own_route_prefixes(
    pools: impl Iterator<Item = IpNetwork>,
    present: &[Policy],
    routes: &[Destination],
) -> BTreeSet<IpNetwork> {
    let follows = |rule: &&Policy| {
        let Lookup { priority, table, .. } = rule.lookup;
        let is_wefts = TABLES.contains(&table) || rule.suppress_group == Some(GROUP);
        let is_initial = KERNELS_OWN.contains(&priority) && rule.is_protected;
        priority >= OWN_ROUTES_PRIORITY && !is_wefts && !is_initial
    };
    let families: SortedSet<_> =
        present.iter().filter(follows).map(|rule| everything(rule.lookup.to)).collect();
    let (separate, mergeable): (Vec<_>, Vec<_>) =
        pools.partition(|pool| families.contains(&everything(*pool)));
    merge(&mergeable, routes).into_iter().chain(separate).collect()
}

/// Merges or splits the rules 7949, of which [`add`] creates one for each pool.
pub(super) async fn merge_own_routes(
    host: &mut Connection,
    pools: &BTreeSet<IpNetwork>,
    present: &[Policy],
    routes: &[Destination],
) -> Result<(), NetlinkError> {
    let wanted = own_route_prefixes(pools.iter().copied(), present, routes);
    let present = present.iter().filter(|rule| is_own_routes_first(rule));
    let present: BTreeSet<_> = present.map(|rule| rule.lookup.to).collect();
    for prefix in wanted.difference(&present) {
        rule::ensure_policy(host, &own_routes_first(*prefix, OWN_ROUTES_PRIORITY)).await?;
    }
    for prefix in present.difference(&wanted) {
        rule::remove_policy(host, &own_routes_first(*prefix, OWN_ROUTES_PRIORITY)).await?;
    }
    Ok(())
}

/// The rule that makes the host's own routes take precedence over a pool's route. The rule ignores
/// default routes, and Weft's routes in the main table (see `blocking_routes`).
pub(super) fn own_routes_first(pool: IpNetwork, priority: u32) -> Policy {
    let suppress = Some(default_prefix_max(pool));
    let rule = Policy::new(Lookup { to: pool, table: MAIN, priority, mark: None, suppress });
    Policy { suppress_group: Some(GROUP), ..rule }
}

/// The four rules that a pool needs. Only `own_routes_first` is specific to the pool. The others
/// are shared by all pools of its address family.
fn rules(pool: IpNetwork) -> [Policy; 4] {
    let local = Policy { input: Some("lo".to_owned()), ..lookup(pool, TABLE, RULE_PRIORITY) };
    let discard = lookup(pool, DISCARD_TABLE, DISCARD_PRIORITY);
    [marked(pool, MARK_PRIORITY), own_routes_first(pool, OWN_ROUTES_PRIORITY), local, discard]
}

/// Whether Weft created the rule.
pub(super) fn is_ours(rule: &Policy) -> bool {
    let Lookup { table, priority, suppress, .. } = rule.lookup;
    match priority {
        MARK_PRIORITY | RULE_PRIORITY => table == TABLE,
        OWN_ROUTES_PRIORITY => table == MAIN && suppress.is_some(),
        DISCARD_PRIORITY => table == DISCARD_TABLE,
        _ => false,
    }
}

/// Whether the rule is one that an earlier release created for this pool and that this release does
/// not use.
fn is_outdated(rule: &Policy, pool: IpNetwork) -> bool {
    let applies = rule.lookup.to == pool || rule.lookup.to == everything(pool);
    applies && is_ours(rule) && !rules(pool).contains(rule) && !precedence::is_ours(rule)
}

/// Whether all routing rules that an address pool needs are `present`.
pub(crate) fn is_complete(present: &SortedSet<Policy>, pool: IpNetwork) -> bool {
    let [marked, _, local, discard] = rules(pool);
    [marked, local, discard].iter().all(|rule| present.contains(rule))
        && present.iter().any(|rule| covers(rule.lookup.to, pool) && is_own_routes_first(rule))
}

/// Adds the missing rules of these pools.
pub(super) async fn add(host: &mut Connection, pools: &[IpNetwork]) -> Result<(), NetlinkError> {
    for rule in pools.iter().copied().flat_map(rules) {
        rule::ensure_policy(host, &rule).await?;
    }
    Ok(())
}

/// Removes the rules that earlier releases created for these pools.
pub(crate) async fn remove_outdated(
    host: &mut Connection,
    pools: &[IpNetwork],
) -> Result<(), NetlinkError> {
    // Two passes may be needed, because the kernel deletes the first rule that has at least the
    // requested attributes. That can be the current rule. The first pass then adds the current rule
    // again, behind the outdated rule, so the second pass deletes the right one.
    for _ in 0..2 {
        let mut outdated = rule::policies(host).await?;
        outdated.retain(|rule| pools.iter().any(|pool| is_outdated(rule, *pool)));
        if outdated.is_empty() {
            break;
        }
        for rule in outdated.iter().rev() {
            rule::remove_policy(host, rule).await?;
        }
        add(host, pools).await?;
    }
    Ok(())
}

/// Removes the routing rules of `pools`, except for pools in `kept`. If `kept` has no pool of an
/// address family, all of Weft's pool rules for that family are removed.
pub(super) async fn remove(
    host: &mut Connection,
    pools: &BTreeSet<IpNetwork>,
    kept: &BTreeSet<IpNetwork>,
) -> Result<(), NetlinkError> {
    let mut outcome = Ok(());
    for rule in rule::policies(host).await?.iter().filter(|rule| is_ours(rule)) {
        let to = rule.lookup.to;
        let is_family_unused = kept.iter().all(|pool| pool.is_ipv4() != to.is_ipv4());
        if is_family_unused || pools.contains(&to) && !kept.contains(&to) {
            outcome = outcome.and(rule::remove_policy(host, rule).await);
        }
    }
    outcome
}
