//! Finds routing rules that take packets away from the networks.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_route::rule::RuleAction;

use super::{EgressUse, INTERNET, middle, pools};
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::GATEWAY_BRIDGE;
use crate::kernel::identifiers::{EGRESS_GROUP, MARK, RULE_PRIORITY, TRANSIT_GROUP};
use crate::kernel::link;
use crate::kernel::namespace::Namespace;
use crate::kernel::route::{self, Arrival, Destination, Resolved, everything};
use crate::kernel::rule::{self, ThirdPartyRule};

/// The packets whose route is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// From the host to a container.
    FromHost,
    /// Replies to a container, and requests for its published ports.
    FromOutside,
    /// From a container to the outside.
    Egress,
}

/// A routing rule of another program that blocks a pool's packets or sends them elsewhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diversion {
    /// The affected pool.
    pub pool: IpNetwork,
    /// The affected packets.
    pub traffic: Traffic,
    /// The rule's priority.
    pub priority: u32,
    /// The rule's action, as `ip rule` prints it.
    pub action: String,
}

/// Looks up the routes of each pool's traffic: `ip route get`.
///
/// # Errors
/// When a kernel query fails.
pub async fn check_routing(
    host: &Namespace,
    used: &EgressUse,
) -> Result<Vec<Diversion>, NetlinkError> {
    let host = &mut Connection::open(host).await?;
    let (_, rules) = rule::with_third_party(host).await?;
    let routes = route::of_others(host).await?;
    let mut found = Vec::new();
    for pool in pools(host, used).await? {
        let container = middle(pool.subnet);
        let mut lookups = vec![(Traffic::FromHost, container, "lo", None)];
        if let Some(outside) = &pool.outside {
            let reply = Arrival { from: outside.address, link: outside.link.index, mark: MARK };
            let request = Arrival { from: container, link: pool.link, mark: 0 };
            lookups.push((Traffic::FromOutside, container, &outside.link.name, Some(reply)));
            lookups.push((Traffic::Egress, outside.address, "", Some(request)));
        }
        lookups.retain(|(traffic, ..)| match traffic {
            Traffic::Egress => pool.has_egress,
            Traffic::FromHost | Traffic::FromOutside => !pool.is_dockers,
        });
        for (traffic, to, input, arrival) in lookups {
            let result = route::resolve(host, to, arrival).await?;
            let is_egress = traffic == Traffic::Egress;
            if result.is_some_and(|route| is_egress || route.link == pool.link) {
                continue;
            }
            let own_packet = (everything(pool.subnet).ip(), 0);
            let (from, mark) = arrival.map_or(own_packet, |arrival| (arrival.from, arrival.mark));
            // If no such rule matches, the pool overlaps a route in the main table.
            let rules =
                rules.iter().filter(|rule| is_egress || rule.lookup.priority <= RULE_PRIORITY);
            let mut rules = rules.filter(|rule| rule.matches(from, to, input, mark));
            found.extend(rules.find(|rule| yields(rule, to, result, &routes)).map(|rule| {
                let (priority, action) = (rule.lookup.priority, rule.action_text());
                Diversion { pool: pool.subnet, traffic, priority, action }
            }));
        }
    }
    Ok(found)
}

/// Names the link of Weft or of Docker's gateway bridge that has the host's preferred IPv4 default
/// route. Network managers add such routes to links on which DHCP fails.
///
/// # Errors
/// When a kernel query fails.
pub async fn misplaced_default_route(host: &Namespace) -> Result<Option<String>, NetlinkError> {
    let host = &mut Connection::open(host).await?;
    let Some(found) = route::resolve(host, INTERNET[0], None).await? else { return Ok(None) };
    let Some(link) = link::find_by_index(host, found.link).await? else { return Ok(None) };
    let bridge = link::find(host, GATEWAY_BRIDGE).await?.map(|bridge| bridge.index);
    let is_internal = [EGRESS_GROUP, TRANSIT_GROUP].contains(&link.group)
        || bridge == Some(link.master.unwrap_or(link.index));
    let is_default =
        |entry: &route::Entry| entry.table == found.table && entry.route.to.prefix() == 0;
    let is_misplaced =
        is_internal && route::list_on(host, link.index).await?.iter().any(is_default);
    Ok(is_misplaced.then_some(link.name))
}

/// Whether a matching rule gives the result of a lookup. The kernel returns only the table,
/// and not the rule.
fn yields(
    rule: &ThirdPartyRule,
    to: IpAddr,
    result: Option<Resolved>,
    routes: &[Destination],
) -> bool {
    let routes =
        routes.iter().filter(|route| route.table == rule.lookup.table && route.to.contains(to));
    let best = routes.max_by_key(|route| route.to.prefix());
    match (rule.action, result) {
        (RuleAction::ToTable, Some(found)) => best.is_some_and(|route| {
            route.table == found.table && Some(route.to.prefix()) > rule.lookup.suppress
        }),
        (RuleAction::ToTable, None) => best.is_some_and(Destination::blocks),
        (_, result) => result.is_none(),
    }
}
