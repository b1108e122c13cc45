//! The routing rules of other programs, with the selectors and actions that Weft's rules lack.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags};

use super::Lookup;
use crate::kernel::identifiers::{EGRESS_GROUP, TABLES};
use crate::kernel::route::{LOCAL, MAIN, everything};

/// A routing rule that looks up a table other than `local`, or blocks packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ThirdPartyRule {
    pub(crate) lookup: Lookup,
    pub(crate) action: RuleAction,
    from: IpNetwork,
    input: Option<String>,
    mask: u32,
    is_inverted: bool,
    /// The rule also selects by protocol, port, TOS or output interface.
    has_other_selectors: bool,
    /// The rule's range of users, if it has one, includes root, as which packets are forwarded.
    includes_root: bool,
}

impl ThirdPartyRule {
    pub(crate) fn decode(message: &RouteNetlinkMessage) -> Option<Self> {
        let policy = super::decode(message)?;
        let RouteNetlinkMessage::NewRule(message) = message else { return None };
        let (header, table) = (&message.header, policy.lookup.table);
        let is_ours = TABLES.contains(&table) || policy.suppress_group == Some(EGRESS_GROUP);
        let mut rule = Self {
            from: everything(policy.lookup.to),
            lookup: policy.lookup,
            action: header.action,
            input: policy.input,
            mask: 0,
            is_inverted: header.flags.contains(RuleFlags::Invert),
            has_other_selectors: header.tos != 0,
            includes_root: true,
        };
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Source(ip) => {
                    rule.from = IpNetwork::new(*ip, header.src_len).ok()?
                }
                RuleAttribute::FwMask(mask) => rule.mask = *mask,
                RuleAttribute::UidRange(users) => rule.includes_root = users.start == 0,
                RuleAttribute::OifName(_)
                | RuleAttribute::TunId(_)
                | RuleAttribute::IpProtocol(_)
                | RuleAttribute::SourcePortRange(_)
                | RuleAttribute::DestinationPortRange(_) => rule.has_other_selectors = true,
                _ => {}
            }
        }
        let is_lookup = rule.action == RuleAction::ToTable && table != LOCAL && !is_ours;
        (is_lookup || rule.blocks()).then_some(rule)
    }

    pub(crate) fn blocks(&self) -> bool {
        matches!(
            self.action,
            RuleAction::BlackHole | RuleAction::Unreachable | RuleAction::Prohibit
        )
    }

    /// The prefix that contains all destinations to which the rule can apply.
    pub(crate) fn destinations(&self) -> IpNetwork {
        if self.is_inverted { everything(self.lookup.to) } else { self.lookup.to }
    }

    /// Whether the rule applies to unmarked packets, whatever their source is.
    pub(crate) fn is_general(&self) -> bool {
        let any = everything(self.from).ip();
        let to = self.destinations().ip();
        self.matches(any, to, "", 0) || self.matches(any, to, "lo", 0)
    }

    /// Whether the rule applies to a packet. `input` is `lo` for the host's own packets.
    pub(crate) fn matches(&self, from: IpAddr, to: IpAddr, input: &str, mark: u32) -> bool {
        let is_selected = self.from.contains(from)
            && self.lookup.to.contains(to)
            && self.input.as_deref().is_none_or(|name| name == input)
            && (mark ^ self.lookup.mark.unwrap_or(0)) & self.mask == 0
            && self.includes_root
            && !self.has_other_selectors;
        self.from.is_ipv4() == to.is_ipv4() && is_selected != self.is_inverted
    }

    /// The action in the notation of `ip rule`.
    pub(crate) fn action_text(&self) -> String {
        match (self.action, self.lookup.table) {
            (RuleAction::BlackHole, _) => "blackhole".to_owned(),
            (RuleAction::Unreachable, _) => "unreachable".to_owned(),
            (RuleAction::Prohibit, _) => "prohibit".to_owned(),
            (_, MAIN) => "lookup main".to_owned(),
            (_, table) => format!("lookup {table}"),
        }
    }
}
