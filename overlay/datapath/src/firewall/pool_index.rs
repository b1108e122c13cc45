//! An index of the masquerade rules, of which each pool has one.
//!
//! ```text
//! chain postrouting { jump pool-index comment "weft LINK index HASH"; … }
//! chain pool-index {                       # the same for IPv6
//!   oifgroup OURS accept
//!   iifgroup OURS ip saddr @pools4 ip daddr != @pools4 masquerade
//!   iifgroup OURS return
//!   ip saddr != @pools4 accept
//! }
//! ```
//! A network that is missing from the sets falls back to its own rule. Earlier releases can
//! therefore ignore the index. They delete the jump with the link that its comment names.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_core::NLM_F_CREATE;

use super::effect::Effect;
use super::expression::{Expressions, Is, Meta, Side, Verdict};
use super::message::{Attributes, Family, NftMessage, Verb};
use super::rule::{self, Change, Place};
use super::{EGRESS_GROUP, Firewall, NetlinkError, TABLE, maps, masqueraded_pool, ours};

const CHAIN: &str = "pool-index";
const SETS: [(Family, &str); 2] = [(Family::Ip, "pools4"), (Family::Ip6, "pools6")];

impl Firewall {
    /// Rebuilds the index if the masquerade rules have changed, or if it is damaged.
    pub(crate) async fn index_pools(&mut self) -> Result<(), NetlinkError> {
        let (postrouting, index) = (ours("postrouting"), ours(CHAIN));
        let present = self.rules(&postrouting).await?;
        let (links, pools): (Vec<_>, Vec<_>) =
            present.iter().filter_map(|rule| masqueraded_pool(rule.comment.as_ref()?)).unzip();
        let Some((link, first)) = links.first().zip(present.first()) else { return Ok(()) };
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&pools);
        let comment = format!("weft {link} index {hash:x}");
        let mut is_current = first.comment.as_ref() == Some(&comment)
            && self.rules(&index).await?.len() == rules().count();
        for (family, set) in SETS {
            let own = pools.iter().copied().filter(|one| one.is_ipv6() == (family == Family::Ip6));
            let bounds = intervals(own).len() * 2;
            is_current &= self.count_elements(Family::Inet, TABLE, set).await? == bounds;
        }
        if is_current {
            return Ok(());
        }
        let mut changes = vec![rule::add_called_chain(&index), rule::flush_chain(&index)];
        changes.extend(SETS.into_iter().flat_map(|(family, set)| replace_set(family, set, &pools)));
        changes.extend(rules().map(|one| rule::add_rule(&index, Place::Tail, "weft pools", one)));
        let jump = Expressions::default().jump(CHAIN);
        changes.push(rule::add_rule(&postrouting, Place::Before(first.handle), &comment, jump));
        let earlier = present.iter().filter(|rule| rule.effect == Effect::Jumps(CHAIN.to_owned()));
        changes.extend(earlier.map(rule::delete_rule));
        self.transact(|| "index the masqueraded pools".to_owned(), changes).await
    }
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

/// Recreates the interval set with the pools of one address family.
fn replace_set(family: Family, set: &str, pools: &[IpNetwork]) -> Vec<Change> {
    /// `NFT_SET_INTERVAL`.
    const INTERVAL: u32 = 4;
    /// `NFT_SET_ELEM_INTERVAL_END`, which marks the first address after an interval.
    const END: u32 = 1;
    let (kind, length) = maps::address_type(family);
    let named = || Attributes::default().text(1, TABLE).text(2, set);
    let change = |verb, attributes| (NftMessage::new(verb, Family::Inet, attributes), NLM_F_CREATE);
    let definition = named().number(3, INTERVAL).number(4, kind).number(5, length).number(10, 1);
    let add = change(Verb::NewSet, definition);
    let mut changes = vec![add.clone(), rule::delete_set(Family::Inet, TABLE, set), add];
    let pools = pools.iter().filter(|pool| pool.is_ipv6() == (family == Family::Ip6));
    for some in intervals(pools.copied()).chunks(maps::ELEMENTS_MAX) {
        let bounds = some.iter().flat_map(|(start, end)| [(start, 0), (end, END)]);
        let list = bounds.fold(Attributes::default(), |list, (bound, flags)| {
            let key = Attributes::default().bytes(1, &bound.to_be_bytes()[16 - length as usize..]);
            list.nest(maps::ELEMENT, Attributes::default().nest(1, key).number(3, flags))
        });
        changes.push(change(Verb::NewElement, named().nest(3, list)));
    }
    changes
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
