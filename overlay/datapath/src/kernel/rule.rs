//! Policy routing rules.

mod third_party;

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use nix::errno::Errno;
pub(crate) use third_party::ThirdPartyRule;

use super::address::family;
use super::connection::Connection;
use super::error::{NetlinkError, Tolerate};
use super::identifiers::PRIORITIES;

/// Priorities of each namespace's initial rules, for the tables `local`, `main` and `default`.
pub(crate) const KERNELS_OWN: [u32; 3] = [0, 32766, 32767];

/// A policy routing rule that looks up a table, optionally with `fwmark` and
/// `suppress_prefixlength`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lookup {
    /// The destination prefix. A length of 0 matches the whole address family.
    pub to: IpNetwork,
    /// The routing table.
    pub table: u32,
    /// Rules with lower numbers come first.
    pub priority: u32,
    /// Only packets whose mark has these bits: `fwmark BITS/BITS`.
    pub mark: Option<u32>,
    /// Ignore routes with this prefix length or less: `suppress_prefixlength NUMBER`.
    pub suppress: Option<u8>,
}

/// A [`Lookup`] with the attributes that only the host's rules use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Policy {
    pub(crate) lookup: Lookup,
    /// `iif NAME`; `lo` selects locally generated packets.
    pub(crate) input: Option<String>,
    /// `suppress_ifgroup NUMBER`.
    pub(crate) suppress_group: Option<u32>,
    /// Whether the rule has `protocol kernel`, which protects it from systemd-networkd. That
    /// service deletes all other rules that it did not create.
    pub(crate) is_protected: bool,
}

impl Policy {
    pub(crate) const fn new(lookup: Lookup) -> Self {
        Self { lookup, input: None, suppress_group: None, is_protected: true }
    }

    fn unprotected(lookup: &Lookup) -> Self {
        Self { is_protected: false, ..Self::new(lookup.clone()) }
    }
}

fn message(policy: &Policy) -> RuleMessage {
    let rule = &policy.lookup;
    let mut message = RuleMessage::default();
    message.header.family = family(rule.to.ip());
    message.header.dst_len = rule.to.prefix();
    message.header.action = RuleAction::ToTable;
    if rule.to.prefix() > 0 {
        message.attributes.push(RuleAttribute::Destination(rule.to.network()));
    }
    message.attributes.push(RuleAttribute::Table(rule.table));
    message.attributes.push(RuleAttribute::Priority(rule.priority));
    if let Some(bits) = rule.mark {
        message.attributes.extend([RuleAttribute::FwMark(bits), RuleAttribute::FwMask(bits)]);
    }
    if let Some(length) = rule.suppress {
        message.attributes.push(RuleAttribute::SuppressPrefixLen(length.into()));
    }
    message.attributes.extend(policy.input.clone().map(RuleAttribute::IifName));
    message.attributes.extend(policy.suppress_group.map(RuleAttribute::SuppressIfGroup));
    if policy.is_protected {
        message.attributes.push(RuleAttribute::Protocol(RouteProtocol::Kernel));
    }
    message
}

/// Adds a rule if it is missing: `ip rule add`.
///
/// # Errors
/// When the kernel refuses.
pub async fn ensure_lookup(connection: &mut Connection, rule: &Lookup) -> Result<(), NetlinkError> {
    ensure_policy(connection, &Policy::unprotected(rule)).await
}

pub(crate) async fn ensure_policy(
    connection: &mut Connection,
    rule: &Policy,
) -> Result<(), NetlinkError> {
    let request = RouteNetlinkMessage::NewRule(message(rule));
    let doing = || format!("add the rule for {}", rule.lookup.to);
    let added = connection.change(doing, (request, NLM_F_CREATE | NLM_F_EXCL)).await;
    added.tolerate(&[Errno::EEXIST])
}

/// Removes a rule if it exists: `ip rule delete`.
///
/// # Errors
/// When the kernel refuses.
pub async fn remove_lookup(connection: &mut Connection, rule: &Lookup) -> Result<(), NetlinkError> {
    remove_policy(connection, &Policy::unprotected(rule)).await
}

pub(crate) async fn remove_policy(
    connection: &mut Connection,
    rule: &Policy,
) -> Result<(), NetlinkError> {
    let request = RouteNetlinkMessage::DelRule(message(rule));
    let removed =
        connection.change(|| format!("remove the rule for {}", rule.lookup.to), (request, 0));
    removed.await.tolerate(&[Errno::ENOENT])
}

/// Reads all rules that look up a table: `ip rule show`.
///
/// # Errors
/// When the kernel refuses.
pub async fn lookups(connection: &mut Connection) -> Result<Vec<Lookup>, NetlinkError> {
    Ok(policies(connection).await?.into_iter().map(|rule| rule.lookup).collect())
}

pub(crate) async fn policies(connection: &mut Connection) -> Result<Vec<Policy>, NetlinkError> {
    Ok(dump(connection).await?.iter().filter_map(decode).collect())
}

/// Reads all rules, and separately the details of other programs' rules. Both are in order.
pub(crate) async fn with_third_party(
    connection: &mut Connection,
) -> Result<(Vec<Policy>, Vec<ThirdPartyRule>), NetlinkError> {
    let found = dump(connection).await?;
    let others = found.iter().filter_map(ThirdPartyRule::decode).collect();
    Ok((found.iter().filter_map(decode).collect(), others))
}

async fn dump(connection: &mut Connection) -> Result<Vec<RouteNetlinkMessage>, NetlinkError> {
    let request = RouteNetlinkMessage::GetRule(RuleMessage::default());
    connection.dump(|| "list rules".to_owned(), request).await
}

/// Whether there are routing rules other than the kernel's and Weft's.
pub(crate) async fn has_others(connection: &mut Connection) -> Result<bool, NetlinkError> {
    let is_known =
        |rule: &Lookup| KERNELS_OWN.contains(&rule.priority) || PRIORITIES.contains(&rule.priority);
    Ok(!lookups(connection).await?.iter().all(is_known))
}

fn decode(message: &RouteNetlinkMessage) -> Option<Policy> {
    let RouteNetlinkMessage::NewRule(message) = message else { return None };
    let mut to = super::route::unspecified(message.header.family)?;
    let (mut table, mut priority) = (u32::from(message.header.table), 0);
    let (mut mark, mut suppress) = (None, None);
    let (mut input, mut suppress_group, mut is_protected) = (None, None, false);
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Destination(ip) => to = *ip,
            RuleAttribute::Table(number) => table = *number,
            RuleAttribute::Priority(number) => priority = *number,
            RuleAttribute::FwMark(bits) if *bits > 0 => mark = Some(*bits),
            // The kernel reports an unset `suppress_prefixlength` as all bits set, which does not
            // fit a `u8` and so becomes `None`.
            RuleAttribute::SuppressPrefixLen(length) => suppress = u8::try_from(*length).ok(),
            RuleAttribute::SuppressIfGroup(group) if *group != u32::MAX => {
                suppress_group = Some(*group)
            }
            RuleAttribute::IifName(name) => input = Some(name.clone()),
            RuleAttribute::Protocol(RouteProtocol::Kernel) => is_protected = true,
            _ => {}
        }
    }
    let to = IpNetwork::new(to, message.header.dst_len).ok()?;
    let lookup = Lookup { to, table, priority, mark, suppress };
    Some(Policy { lookup, input, suppress_group, is_protected })
}
