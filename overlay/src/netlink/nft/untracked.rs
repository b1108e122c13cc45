//! No connection is kept for packets of tunnels: each container's would be one of its own, which
//! takes time and fills the table that the host's other connections are in.
//!
//! ```text
//! table inet weft-tunnels {
//!   chain incoming {
//!     type filter hook prerouting priority raw; fib daddr type local udp dport PORT notrack
//!   }
//!   chain outgoing { type filter hook output priority raw; udp dport PORT notrack }
//! }
//! ```
//! A firewall that lets packets in or out by the state of their connection might drop them then.
//! Where there is such a one, or one that may translate them, or rules cannot be read, connections
//! are kept.

use std::fs;

use nix::errno::Errno;

use super::expression::Expressions;
use super::message::Family;
use super::rule::{self, Chain, ChainId, Firewall, Hook, Place};
use super::{INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK};
use crate::netlink::error::{NetlinkError, Tolerate};
use crate::netlink::namespace::{Namespace, run_in};

const TABLE: &str = "weft-tunnels";
/// Before connections are looked up.
const RAW: i32 = -300;
const UDP: u8 = 17;
/// NFTA_RULE_EXPRESSIONS (linux/netfilter/nf_tables.h).
const EXPRESSIONS: u16 = 4;
/// Expressions and matches that know the state of a connection, as the kernel names them.
const STATES: [&[u8]; 3] = [b"ct\0", b"conntrack\0", b"state\0"];
/// Those that give a packet another destination.
const TRANSLATIONS: [&[u8]; 2] = [b"\0nat\0", b"\0DNAT\0"];
/// Those that may drop a packet: the verdict `drop` as a nested attribute, rejections, and lookups,
/// which can yield a verdict.
const DROPS: [&[u8]; 4] =
    [&[12, 0, 2, 0, 8, 0, 1, 0, 0, 0, 0, 0], b"reject\0", b"REJECT\0", b"lookup\0"];

fn comment(port: u16) -> String {
    format!("weft tunnels {port}")
}

fn chain(name: &str) -> ChainId {
    ChainId { family: Family::Inet, table: TABLE.to_owned(), chain: name.to_owned() }
}

impl Firewall {
    /// Keeps no connections of tunnels that have this port, if that does no harm.
    pub(crate) async fn pass_by(
        &mut self,
        host: &Namespace,
        port: u16,
    ) -> Result<(), NetlinkError> {
        if has_older_rules(host)? || self.minds_state().await? || self.watches_tunnels(port).await?
        {
            return self.track().await;
        }
        if self.passes_by(port).await? {
            return Ok(());
        }
        let mut changes = vec![rule::add_table(Family::Inet, TABLE)];
        for (name, number) in [("incoming", PREROUTING_HOOK), ("outgoing", OUTPUT_HOOK)] {
            let chain = chain(name);
            let all = Expressions::default();
            // What the host forwards may have to be translated.
            let own = if number == PREROUTING_HOOK { all.local_destination() } else { all };
            let untracked = own.destination_port(UDP, port).untracked();
            changes.push(rule::add_chain(&chain, Hook { kind: "filter", number, priority: RAW }));
            changes.push(rule::flush_chain(&chain));
            changes.push(rule::add_rule(&chain, Place::Tail, &comment(port), untracked));
        }
        self.transact(|| "keep no connections of tunnels".to_owned(), changes).await
    }

    /// Tells whether the rules are there.
    pub(crate) async fn passes_by(&mut self, port: u16) -> Result<bool, NetlinkError> {
        let mut whole = true;
        for name in ["incoming", "outgoing"] {
            let rules = self.rules(&chain(name)).await?;
            whole &= rules.iter().any(|rule| rule.comment.as_ref() == Some(&comment(port)));
        }
        Ok(whole)
    }

    /// Keeps connections of tunnels again.
    pub(crate) async fn track(&mut self) -> Result<(), NetlinkError> {
        let changes = vec![rule::delete_table(Family::Inet, TABLE)];
        let removed = self.transact(|| "keep connections of tunnels".to_owned(), changes).await;
        removed.tolerate(&[Errno::ENOENT])
    }

    /// Tells whether the host's firewall has a rule for what tunnels of this port send.
    pub(crate) async fn watches_tunnels(&mut self, port: u16) -> Result<bool, NetlinkError> {
        // Engines translate for published ports in chains that are called; who sends all for
        // another host to its public address does so in the first.
        let is_such = |chain: &Chain, rule: &[u8]| {
            names(rule, port)
                || chain.hook == Some(OUTPUT_HOOK) && TRANSLATIONS.iter().any(|one| has(rule, one))
        };
        self.any_rule(&[OUTPUT_HOOK, POSTROUTING_HOOK], is_such).await
    }

    /// Whether the host's firewall may drop any packet that the host sends.
    pub(crate) async fn filters_output(&mut self, host: &Namespace) -> Result<bool, NetlinkError> {
        let hooks = [OUTPUT_HOOK, POSTROUTING_HOOK];
        let by_policy = |chain: &Chain| chain.drops && hooks.map(Some).contains(&chain.hook);
        let by_rule = |_: &Chain, rule: &[u8]| DROPS.iter().any(|drop| has(rule, drop));
        if has_older_rules(host)? || self.chains().await?.iter().any(by_policy) {
            return Ok(true);
        }
        self.any_rule(&hooks, by_rule).await
    }

    /// Tells whether the host's firewall lets anything in or out by the state of connections.
    async fn minds_state(&mut self) -> Result<bool, NetlinkError> {
        let minds = |_: &Chain, rule: &[u8]| STATES.iter().any(|state| has(rule, state));
        self.any_rule(&[INPUT_HOOK, OUTPUT_HOOK], minds).await
    }

    /// Looks for a rule of others among those that packets meet at some hooks of IP, by its
    /// expressions.
    async fn any_rule(
        &mut self,
        hooks: &[u32],
        is_such: impl Fn(&Chain, &[u8]) -> bool,
    ) -> Result<bool, NetlinkError> {
        let of_ip = [Family::Ip, Family::Ip6, Family::Inet];
        let mut others = self.chains().await?;
        others.retain(|chain| of_ip.contains(&chain.id.family) && !is_ours(&chain.id.table));
        let is_begun = |chain: &Chain| chain.hook.is_some_and(|hook| hooks.contains(&hook));
        let (mut met, mut called): (Vec<_>, Vec<_>) = others.into_iter().partition(is_begun);
        called.retain(|chain| chain.hook.is_none());
        while let Some(chain) = met.pop() {
            for rule in self.expressions(&chain.id).await? {
                if is_such(&chain, &rule) {
                    return Ok(true);
                }
                let (table, family) = (&chain.id.table, chain.id.family);
                let leads_to = |other: &Chain| {
                    let name = format!("{}\0", other.id.chain);
                    (&other.id.table, other.id.family) == (table, family)
                        && has(&rule, name.as_bytes())
                };
                let (next, rest) = called.into_iter().partition(leads_to);
                called = rest;
                met.extend::<Vec<Chain>>(next);
            }
        }
        Ok(false)
    }

    async fn expressions(&mut self, chain: &ChainId) -> Result<Vec<Vec<u8>>, NetlinkError> {
        let request = rule::list_rules(chain);
        match self.0.dump(|| "list nftables rules".to_owned(), request).await {
            Err(error) if error.is(Errno::ENOENT) => Ok(Vec::new()),
            found => {
                let found = found?;
                let found = found.iter().filter_map(|rule| rule.attribute(EXPRESSIONS));
                Ok(found.map(<[u8]>::to_vec).collect())
            }
        }
    }
}

fn is_ours(table: &str) -> bool {
    table == super::TABLE || table.starts_with("weft-")
}

fn has(expressions: &[u8], octets: &[u8]) -> bool {
    expressions.windows(octets.len()).any(|window| window == octets)
}

/// Tells whether expressions are about a port: by the octets that they have, so sometimes for
/// nothing.
fn names(expressions: &[u8], port: u16) -> bool {
    has(expressions, &port.to_be_bytes()) || has(expressions, &port.to_le_bytes())
}

/// Tells whether the host has rules of the kind that nftables does not show (`iptables-legacy`).
fn has_older_rules(host: &Namespace) -> Result<bool, NetlinkError> {
    run_in(host, || {
        let tables = ["ip_tables_names", "ip6_tables_names"];
        tables.iter().any(|name| {
            let found = fs::read_to_string(format!("/proc/thread-self/net/{name}"));
            found.is_ok_and(|found| !found.trim().is_empty())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_about_a_port_is_told() {
        let rule = b"\0\x0cct\0\0\0cmp\0\x12\xb5";
        assert!(names(rule, 4789) && !names(rule, 8472));
        assert!(STATES.iter().any(|state| has(rule, state)));
    }
}
