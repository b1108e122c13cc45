//! Drops forwarded traffic that does not involve Weft, while forwarding is on only for Weft.
//!
//! ```text
//! chain forward { iifgroup != OURS oifgroup != OURS jump foreign; … }
//! chain foreign {
//!   iifname "docker*" return; oifname "docker*" return    # the same for other engines' bridges
//!   iifname BRIDGE oifname BRIDGE return                  # `br_netfilter` passes bridged packets
//!   iifname LINK meta nfproto ipv4 return                 # the administrator routes from LINK
//!   meta nfproto ipv4 drop
//! }
//! ```
//! An engine that starts while the agent is down needs the first rules.

use super::expression::{Expressions, Is, Meta, Verdict};
use super::guard::{ENGINE_BRIDGES, is_exempt};
use super::message::Family;
use super::table::Table;
use crate::kernel::identifiers::EGRESS_GROUP;
use crate::kernel::link::Link;

pub(super) const CHAIN: &str = "foreign";

/// The kind and the argument of each rule, which are also its comment.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ForeignTraffic(Vec<(String, String)>);

impl ForeignTraffic {
    /// Drops IPv4, IPv6 or both on a host with these links, except IPv4 from the `routed` links.
    pub(crate) fn dropped([ipv4, ipv6]: [bool; 2], links: &[Link], routed: &[String]) -> Self {
        let mut rules = Vec::new();
        let bridges = || links.iter().filter(|it| it.kind == "bridge").map(|it| it.name.as_str());
        for prefix in ENGINE_BRIDGES {
            let is_operators = |link: &Link| is_exempt(&link.name, None);
            if links.iter().any(|link| link.name.starts_with(prefix) && is_operators(link)) {
                let engines = bridges().filter(|it| it.starts_with(prefix) && !is_exempt(it, None));
                rules.extend(engines.flat_map(|name| [("from", name), ("to", name)]));
            } else {
                rules.extend([("from", prefix), ("to", prefix)]);
            }
        }
        rules.extend(bridges().map(|name| ("within", name)));
        rules.extend(routed.iter().map(|name| ("routed", name.as_str())));
        if ipv4 {
            rules.push(("drop", "ipv4"));
        }
        if ipv6 {
            rules.push(("drop", "ipv6"));
        }
        Self(rules.into_iter().map(|(kind, name)| (kind.to_owned(), name.to_owned())).collect())
    }

    pub(super) fn decode<'a>(comments: impl Iterator<Item = &'a str>) -> Self {
        let rules = comments.filter_map(|comment| {
            let (kind, name) = comment.strip_prefix("weft ")?.split_once(' ')?;
            Some((kind.to_owned(), name.to_owned()))
        });
        Self(rules.collect())
    }

    pub(super) fn add_to(&self, table: &mut Table) {
        let new = Expressions::default;
        for (kind, name) in &self.0 {
            let (matching, verdict) = match (kind.as_str(), name.as_str()) {
                ("from", _) => (new().link_prefix(Meta::InName, name), Verdict::Return),
                ("to", _) => (new().link_prefix(Meta::OutName, name), Verdict::Return),
                ("within", _) => {
                    (new().link(Meta::InName, name).link(Meta::OutName, name), Verdict::Return)
                }
                ("routed", _) => {
                    (new().link(Meta::InName, name).version(Family::Ip), Verdict::Return)
                }
                ("drop", "ipv4") => (new().version(Family::Ip).counter(), Verdict::Drop),
                ("drop", "ipv6") => (new().version(Family::Ip6).counter(), Verdict::Drop),
                _ => continue,
            };
            table.rule(CHAIN, &format!("weft {kind} {name}"), matching.verdict(verdict));
        }
        if table.chains.contains_key(CHAIN) {
            let from = new().group(Meta::InGroup, Is::Other, EGRESS_GROUP);
            let foreign = from.group(Meta::OutGroup, Is::Other, EGRESS_GROUP);
            table.rule("forward", "weft foreign", foreign.jump(CHAIN));
        }
    }
}
