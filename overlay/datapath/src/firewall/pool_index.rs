//! An index of the masquerade rules, of which each pool has one.
//!
//! ```text
//! chain postrouting { jump pool-index comment "weft LINK index"; … }
//! chain pool-index {                       # the same for IPv6
//!   oifgroup OURS accept
//!   iifgroup OURS ip saddr @pools4 ip daddr != @pools4 masquerade
//!   iifgroup OURS return
//!   ip saddr != @pools4 accept
//! }
//! ```
//! A network that is missing from the sets falls back to its own rule.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_collections::SortedSet;

use super::EGRESS_GROUP;
use super::expression::{Expressions, Is, Meta, Side, Verdict};
use super::gateway::POSTROUTING;
use super::message::Family;
use super::set::Set;
use super::table::Table;

const CHAIN: &str = "pool-index";
const SETS: [(Family, &str); 2] = [(Family::Ip, "pools4"), (Family::Ip6, "pools6")];

pub(super) fn add(table: &mut Table, masquerades: &SortedSet<(String, IpNetwork)>) {
    let Some((link, _)) = masquerades.first() else { return };
    for (family, name) in SETS {
        let pools = masquerades.iter().map(|(_, pool)| *pool);
        let pools = pools.filter(|pool| Family::of(pool.ip()) == family);
        table.set(name, Set::intervals(family, &intervals(pools)));
    }
    rules().for_each(|rule| table.rule(CHAIN, "weft pools", rule));
    table.rule(POSTROUTING, &format!("weft {link} index"), Expressions::default().jump(CHAIN));
}

fn rules() -> impl Iterator<Item = Expressions> {
    let group = |key| Expressions::default().group(key, Is::Equal, EGRESS_GROUP);
    let source =
        |rule: Expressions, family| rule.version(family).load_address(Side::Source, family);
    let egress = SETS.map(|(family, set)| {
        let from_pool = source(group(Meta::InGroup), family).among(set);
        from_pool.load_address(Side::Destination, family).not_among(set).masquerade()
    });
    let unrelated = SETS.map(|(family, set)| {
        source(Expressions::default(), family).not_among(set).verdict(Verdict::Accept)
    });
    let inbound = group(Meta::OutGroup).verdict(Verdict::Accept);
    let unknown = group(Meta::InGroup).verdict(Verdict::Return);
    [inbound].into_iter().chain(egress).chain([unknown]).chain(unrelated)
}

/// Converts pools to half-open intervals. The kernel refuses overlaps, so those are merged.
fn intervals(pools: impl Iterator<Item = IpNetwork>) -> Vec<(u128, u128)> {
    let number = |ip, offset: u8| match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits().saturating_add(offset.into())),
        IpAddr::V6(ip) => ip.to_bits().saturating_add(offset.into()),
    };
    let mut all: Vec<_> =
        pools.map(|pool| (number(pool.network(), 0), number(pool.broadcast(), 1))).collect();
    all.sort_unstable();
    all.dedup_by(|next, kept| {
        let touches = next.0 <= kept.1;
        if touches {
            kept.1 = kept.1.max(next.1);
        }
        touches
    });
    all
}
