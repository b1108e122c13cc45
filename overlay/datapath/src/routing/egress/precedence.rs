//! Keeps default routes from taking the packets for pools, when a rule of another program precedes
//! the rules in `rules`. These rules go directly ahead of that rule:
//!
//! ```text
//! 5269: from all fwmark 0x1000/0x1000 lookup 7950
//! 5269: from all to POOLS iif lo lookup 7950    # except pools that a route of the host overlaps
//! 5269: from all to POOLS lookup 7951           # likewise
//! 5270: from all lookup 52                      # the VPN's rule
//! ```
//! Both tables have routes only to pools, so no packet leaves the host around a VPN.

use std::collections::BTreeSet;
use std::time::Duration;

use ipnetwork::IpNetwork;
use netlink_packet_route::route::RouteType;
use tokio::time::Instant;
use weft_api::cidr::overlap;

use super::aggregate::{covers, merge};
use super::{GROUP, rules, stands_for_default};
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{DISCARD_TABLE, MARK_PRIORITY, TABLE};
use crate::kernel::route::{self, Destination, LOCAL, MAIN};
use crate::kernel::rule::{self, Lookup, Policy, ThirdPartyRule};

/// The kernel gives a rule without a priority the number below the lowest one in use. wg-quick
/// relies on getting two different numbers.
const PRIORITY_MIN: u32 = 2;
/// The number of times that the rules move ahead without a pause. A start of wg-quick can need two.
const FREE_MOVES: u32 = 10;
/// The pause before the next move. It doubles with each further move, and has no limit.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
/// A rule that returns to an earlier priority after this time is a reconnect, and not a reaction.
const REACTION_MAX: Duration = Duration::from_secs(5);
/// After this time without a need to move, earlier moves no longer count.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// The owner of the rules.
#[derive(Debug, Default)]
pub(crate) struct Precedence {
    ipv4: MoveLimit,
    ipv6: MoveLimit,
}

impl Precedence {
    /// Adds, moves and removes the rules, as the host's current rules and routes require.
    pub(crate) async fn reconcile(&mut self, host: &mut Connection) -> Result<(), NetlinkError> {
        let (rules, mut others) = rule::with_third_party(host).await?;
        others.retain(|rule| (PRIORITY_MIN + 1..MARK_PRIORITY).contains(&rule.lookup.priority));
        let is_used = rules.iter().any(rules::is_ours);
        let (own, mut routes) =
            if is_used { route::by_owner(host).await? } else { Default::default() };
        let own = own.iter().filter(|route| route.kind == RouteType::Unicast);
        let all_pools: BTreeSet<_> = own.map(|route| route.to).collect();
        routes.retain(|Destination { table, .. }| {
            [MAIN, LOCAL].contains(table) || others.iter().any(|rule| rule.lookup.table == *table)
        });
        for (is_ipv6, limit) in [(false, &mut self.ipv4), (true, &mut self.ipv6)] {
            let pools: Vec<_> =
                all_pools.iter().copied().filter(|to| to.is_ipv6() == is_ipv6).collect();
            let present = rules.iter().filter(|rule| rule.lookup.to.is_ipv6() == is_ipv6);
            let present: Vec<_> = present.filter(|rule| is_ours(rule)).collect();
            let current = present.first().map(|rule| rule.lookup.priority);
            let needed = first_diverting(&pools, &others, &routes).map(|priority| priority - 1);
            if pools.is_empty() {
                *limit = MoveLimit::default();
            }
            let priority =
                limit.select(current.filter(|at| *at < MARK_PRIORITY), needed, Instant::now());
            replace(host, &present, &wanted(&pools, &routes, priority)).await?;
        }
        rules::merge_own_routes(host, &all_pools, &rules, &routes).await
    }
}

/// Whether this module created the rule.
pub(super) fn is_ours(rule: &Policy) -> bool {
    let Lookup { table, priority, .. } = rule.lookup;
    let is_ahead = priority < MARK_PRIORITY || rule.suppress_group.is_some();
    is_ahead && rule.is_protected && [TABLE, DISCARD_TABLE].contains(&table)
}

/// Returns the priority of the first rule that Weft must precede. Weft overtakes a blocking rule
/// only if packets for a Docker bridge would not reach that rule either.
fn first_diverting(
    pools: &[IpNetwork],
    rules: &[ThirdPartyRule],
    routes: &[Destination],
) -> Option<u32> {
    let overlaps_some = |to| pools.iter().any(|pool| overlap(to, *pool));
    let covers_all = |to| pools.iter().all(|pool| covers(to, *pool));
    let (mut first, mut is_blocked) = (None, false);
    for rule in rules.iter().rev().filter(|rule| overlaps_some(rule.destinations())) {
        // The main table would have the route of a bridge.
        let is_main = rule.lookup.table == MAIN;
        let found = routes
            .iter()
            .filter(|route| route.table == rule.lookup.table && overlaps_some(route.to));
        let (blocking, routed): (Vec<&Destination>, Vec<_>) =
            found.filter(|route| route.kind != RouteType::Throw).partition(|route| route.blocks());
        if rule.blocks() || !is_main && routed.is_empty() && !blocking.is_empty() {
            is_blocked = true;
            continue;
        }
        let takes_some = is_main || rule.is_general() && !routed.is_empty();
        let takes_all = rule.is_general()
            && covers_all(rule.destinations())
            && (is_main || routed.iter().any(|route| covers_all(route.to)));
        if takes_all || takes_some && !is_blocked {
            (first, is_blocked) = (Some(rule.lookup.priority), false);
        }
    }
    first
}

/// Whether a route of the host takes precedence over a part of a pool (ADR 19).
fn wins_over(route: &Destination, pool: IpNetwork) -> bool {
    let is_specific = match route.kind {
        RouteType::Throw => false,
        RouteType::Unicast | RouteType::Local => !stands_for_default(route.to),
        _ => route.to.prefix() >= pool.prefix(),
    };
    is_specific && overlap(route.to, pool)
}

/// The rules for the pools of one address family, in order.
fn wanted(pools: &[IpNetwork], routes: &[Destination], priority: Option<u32>) -> Vec<Policy> {
    let clear = pools.iter().filter(|pool| !routes.iter().any(|route| wins_over(route, **pool)));
    let clear = merge(&clear.copied().collect::<Vec<_>>(), routes).into_iter();
    let Some((pool, priority)) = pools.first().zip(priority) else {
        // Routing never uses this rule, because it suppresses each route that it finds. But the
        // IPv6 `fib` expression of recent kernels ignores suppression. Without the rule, it would
        // find the default route through `rules::own_routes_first`.
        let for_fib = |pool| Policy { suppress_group: Some(GROUP), ..local(pool, MARK_PRIORITY) };
        return clear.filter(IpNetwork::is_ipv6).map(for_fib).collect();
    };
    let unmarked =
        clear.flat_map(|pool| [local(pool, priority), to(pool, DISCARD_TABLE, priority)]);
    [rules::marked(*pool, priority)].into_iter().chain(unmarked).collect()
}

fn to(pool: IpNetwork, table: u32, priority: u32) -> Policy {
    Policy::new(Lookup { to: pool, table, priority, mark: None, suppress: None })
}

fn local(pool: IpNetwork, priority: u32) -> Policy {
    Policy { input: Some("lo".to_owned()), ..to(pool, TABLE, priority) }
}

/// Replaces the rules that differ. The kernel appends a rule to those of the same priority.
async fn replace(
    host: &mut Connection,
    present: &[&Policy],
    wanted: &[Policy],
) -> Result<(), NetlinkError> {
    let mut kept = Vec::new();
    let mut outdated = Vec::new();
    for rule in present.iter().copied() {
        let Lookup { to, table, priority, .. } = rule.lookup;
        let earlier = [rules::marked(to, priority), local(to, priority)];
        let is_in_order = table == TABLE || earlier.iter().all(|rule| kept.contains(&rule));
        if is_in_order && wanted.contains(rule) { kept.push(rule) } else { outdated.push(rule) }
    }
    let (misplaced, unwanted): (Vec<_>, Vec<_>) =
        outdated.into_iter().partition(|rule| wanted.contains(rule));
    for rule in misplaced {
        rule::remove_policy(host, rule).await?;
    }
    for rule in wanted.iter().filter(|rule| !kept.contains(rule)) {
        rule::ensure_policy(host, rule).await?;
    }
    // In reverse order, so that a rule that discards never matches an admitted packet.
    for rule in unwanted.into_iter().rev() {
        rule::remove_policy(host, rule).await?;
    }
    Ok(())
}

/// Leaves the first place to a program that keeps taking it.
#[derive(Debug, Default)]
struct MoveLimit {
    moves: u32,
    moved_at: Option<Instant>,
    lowest: Option<u32>,
    is_paused: bool,
}

impl MoveLimit {
    /// Returns the priority to use.
    fn select(&mut self, current: Option<u32>, needed: Option<u32>, now: Instant) -> Option<u32> {
        let elapsed = self.moved_at.map_or(Duration::MAX, |at| now - at);
        if needed.unwrap_or(MARK_PRIORITY) >= current.unwrap_or(MARK_PRIORITY) {
            if elapsed >= RESET_AFTER {
                *self = Self::default();
            }
            return needed;
        }
        if !self.is_paused && elapsed >= REACTION_MAX && needed >= self.lowest {
            self.moves = 0;
        }
        let factor = self.moves.checked_sub(FREE_MOVES).map_or(0, |more| 2u32.saturating_pow(more));
        if elapsed >= FIRST_PAUSE * factor {
            let lowest = needed.min(self.lowest.or(needed));
            *self = Self { moves: self.moves + 1, moved_at: Some(now), lowest, is_paused: false };
            return needed;
        }
        if !std::mem::replace(&mut self.is_paused, true) {
            tracing::warn!("another program keeps adding routing rules ahead of Weft's");
        }
        current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnects_are_followed_without_limit() {
        let (mut limit, start) = (MoveLimit::default(), Instant::now());
        for now in (0..100).map(|round| start + REACTION_MAX * round) {
            for (current, needed) in [(None, Some(99)), (Some(99), Some(97)), (Some(97), None)] {
                assert_eq!(limit.select(current, needed, now), needed);
            }
        }
    }

    #[test]
    fn a_contest_dies_down_and_is_forgotten_once_it_ends() {
        let (mut limit, start) = (MoveLimit::default(), Instant::now());
        let at = |minute: u64| start + Duration::from_secs(minute * 60);
        let mut moves =
            |minute: &u64| limit.select(None, Some(5000 - *minute as u32), at(*minute)).is_some();
        let moved: Vec<_> = (0..1440).filter(&mut moves).skip(FREE_MOVES as usize).collect();
        assert_eq!(moved, [10, 12, 16, 24, 40, 72, 136, 264, 520, 1032]);
        assert_eq!(limit.select(None, None, at(1440)), None);
        assert_eq!(limit.select(None, Some(99), at(1440)), Some(99));
    }
}
