//! Policy routing in a container whose default route uses another interface, such as
//! `docker_gwbridge`. Replies to clients outside the network must leave through the network.
//!
//! ```text
//! 32760: from all lookup main suppress_prefixlength 0   # only the default route is overridden
//! 32761: from ADDRESS lookup TABLE                      # default via the network's gateway
//! 32761: ipproto udp sport PORT lookup TABLE
//! 32761: ipproto udp to HOST lookup TABLE               # except from ports that Docker publishes
//! ```
//! The UDP rules are needed because a UDP server that is bound to all addresses has no source
//! address yet when its reply is routed, so the rule `from ADDRESS` does not match.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use netlink_packet_route::{IpProtocol, RouteNetlinkMessage};
use nix::errno::Errno;
use weft_api::Mac;
use weft_planner::op::Route;

use crate::kernel::address::family;
use crate::kernel::connection::Connection;
use crate::kernel::error::{NetlinkError, Tolerate};
use crate::kernel::identifiers::reply_table;
use crate::kernel::link;
use crate::kernel::namespace::Namespace;
use crate::kernel::route::{self, Entry, MAIN, Onlink, everything};
use crate::kernel::rule::{self, Lookup};

const MAIN_FIRST_PRIORITY: u32 = 32760;
const PRIORITY: u32 = 32761;

/// Selects the replies that must leave through one interface of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplyRoutes {
    /// The interface's addresses, each with its gateway. If the list is empty, the routing rules
    /// are removed.
    pub addresses: Vec<(IpAddr, IpAddr)>,
    /// The container's published UDP ports.
    pub udp_ports: BTreeSet<u16>,
    /// The addresses of the hosts whose own programs can connect to the network's containers.
    pub hosts: BTreeSet<IpAddr>,
    /// The UDP ports that the container engine publishes, whose replies keep the default route.
    /// While they are unknown, the existing rules for `hosts` stay.
    pub engine_ports: Option<BTreeSet<u16>>,
}

/// Sets the rules and routes of the interface with this MAC address. Returns `false` if the
/// container engine has not set up the interface yet. Also removes the rules of interfaces that no
/// longer exist.
///
/// # Errors
/// When the kernel refuses.
pub async fn ensure(
    sandbox: &Namespace,
    mac: Mac,
    wanted: &ReplyRoutes,
) -> Result<bool, NetlinkError> {
    let connection = &mut Connection::open(sandbox).await?;
    let links = link::list(connection).await?;
    let is_removal = wanted.addresses.is_empty();
    let found = links.iter().find(|link| link.mac == Some(mac) && link.kind == "veth");
    if !is_removal && !found.is_some_and(|link| link.up) {
        return Ok(false);
    }
    // No link has the index 0.
    let link = found.map_or(0, |link| link.index);
    let table = reply_table(link);
    let (of_others, present): (Vec<_>, Vec<_>) =
        present(connection).await?.into_iter().partition(|rule| {
            links.iter().any(|other| other.index != link && link_of(rule) == Some(other.index))
        });
    let mut rules = Vec::<RuleMessage>::new();
    for (address, gateway) in wanted.addresses.iter().copied() {
        let to = everything(address.into());
        let route = Route { to, via: Some(gateway) };
        route::replace(connection, &Entry { route, link, table, onlink: Onlink::Yes }).await?;
        rule::ensure_lookup(connection, &main_first(to)).await?;
        rules.extend(selectors(address, wanted).map(|selector| message(address, table, selector)));
    }
    if wanted.engine_ports.is_none() {
        for host in wanted.hosts.iter().copied().map(RuleAttribute::Destination) {
            let own = present.iter().filter(|rule| link_of(rule) == Some(link));
            let kept: Vec<_> = own.filter(|rule| rule.attributes.contains(&host)).collect();
            rules.retain(|rule| kept.is_empty() || !rule.attributes.contains(&host));
            rules.extend(kept.into_iter().cloned());
        }
    }
    for rule in present.iter().filter(|rule| !rules.iter().any(|other| is_same(rule, other))) {
        let request = (RouteNetlinkMessage::DelRule(rule.clone()), 0);
        let removed = connection
            .change(|| "remove a routing rule for reply packets".to_owned(), request)
            .await;
        removed.tolerate(&[Errno::ENOENT])?;
    }
    for rule in rules.into_iter().filter(|rule| !present.iter().any(|other| is_same(other, rule))) {
        let request = (RouteNetlinkMessage::NewRule(rule), NLM_F_CREATE | NLM_F_EXCL);
        let added =
            connection.change(|| "add a routing rule for reply packets".to_owned(), request).await;
        added.tolerate(&[Errno::EEXIST])?;
    }
    if is_removal && of_others.is_empty() {
        let all = rule::policies(connection).await?;
        for rule in all.iter().filter(|rule| rule.lookup == main_first(rule.lookup.to)) {
            rule::remove_policy(connection, rule).await?;
        }
    }
    Ok(found.is_some())
}

fn main_first(family_of: IpNetwork) -> Lookup {
    let to = everything(family_of);
    Lookup { to, table: MAIN, priority: MAIN_FIRST_PRIORITY, mark: None, suppress: Some(0) }
}

/// Returns the ranges around these ports. The kernel accepts neither 0 nor 65535 in a range.
fn ranges_without(ports: &BTreeSet<u16>) -> impl Iterator<Item = RulePortRange> {
    let starts = [0].iter().chain(ports).map(|port| port.saturating_add(1));
    let ends = ports.iter().chain(&[u16::MAX]).map(|port| port.saturating_sub(1));
    starts
        .zip(ends)
        .filter(|(start, end)| start <= end)
        .map(|(start, end)| RulePortRange::new(start, end))
}

fn selectors(address: IpAddr, wanted: &ReplyRoutes) -> impl Iterator<Item = Vec<RuleAttribute>> {
    let udp = |selector| vec![RuleAttribute::IpProtocol(IpProtocol::Udp), selector];
    let ports = wanted.udp_ports.iter().map(|port| RulePortRange::new(*port, *port));
    let hosts = wanted.hosts.iter().filter(move |host| host.is_ipv4() == address.is_ipv4());
    let hosts = hosts.flat_map(move |host| {
        let to_host = udp(RuleAttribute::Destination(*host));
        let from = |range| [&to_host[..], &[RuleAttribute::SourcePortRange(range)]].concat();
        match wanted.engine_ports.as_ref().filter(|ports| !ports.is_empty()) {
            Some(ports) => ranges_without(ports).map(from).collect(),
            None => vec![to_host],
        }
    });
    let of_udp = ports.map(RuleAttribute::SourcePortRange).map(udp).chain(hosts);
    of_udp.chain([vec![RuleAttribute::Source(address)]])
}

fn message(address: IpAddr, table: u32, selector: Vec<RuleAttribute>) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family(address);
    message.header.action = RuleAction::ToTable;
    let length = if address.is_ipv4() { 32 } else { 128 };
    for attribute in &selector {
        match attribute {
            RuleAttribute::Source(_) => message.header.src_len = length,
            RuleAttribute::Destination(_) => message.header.dst_len = length,
            _ => {}
        }
    }
    message.attributes = selector;
    message.attributes.extend([RuleAttribute::Table(table), RuleAttribute::Priority(PRIORITY)]);
    message
}

/// Whether two rules are equivalent. The kernel reports more attributes than were set, so `==`
/// would not work.
fn is_same(present: &RuleMessage, wanted: &RuleMessage) -> bool {
    let has_ports = |rule: &RuleMessage| {
        rule.attributes.iter().any(|one| matches!(one, RuleAttribute::SourcePortRange(_)))
    };
    present.header.family == wanted.header.family
        && present.header.dst_len == wanted.header.dst_len
        && has_ports(present) == has_ports(wanted)
        && wanted.attributes.iter().all(|attribute| present.attributes.contains(attribute))
}

/// Returns the index of the link to which one of Weft's rules routes.
fn link_of(rule: &RuleMessage) -> Option<u32> {
    let link = rule.attributes.iter().find_map(|attribute| {
        let RuleAttribute::Table(table) = attribute else { return None };
        table.checked_sub(reply_table(0))
    });
    link.filter(|_| rule.attributes.contains(&RuleAttribute::Priority(PRIORITY)))
}

async fn present(connection: &mut Connection) -> Result<Vec<RuleMessage>, NetlinkError> {
    let request = RouteNetlinkMessage::GetRule(RuleMessage::default());
    let found = connection.dump(|| "list routing rules".to_owned(), request).await?;
    let rules = found.into_iter().filter_map(|answer| match answer {
        RouteNetlinkMessage::NewRule(rule) => Some(rule),
        _ => None,
    });
    Ok(rules.filter(|rule| link_of(rule).is_some()).collect())
}
