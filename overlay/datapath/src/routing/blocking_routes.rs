//! Keeps address pools reachable when a `blackhole`, `unreachable` or `prohibit` route in the
//! host's main table covers them.
//!
//! Routers often have such routes for private prefixes. A blocking route carries no traffic, so a
//! pool does not conflict with it. But the route ends the lookup before Weft's routing table is
//! reached, so the pool's route is copied into the main table.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteAttribute;
use nix::errno::Errno;

use crate::kernel::connection::Connection;
use crate::kernel::error::{NetlinkError, Tolerate};
use crate::kernel::identifiers::{POOL_METRIC, TABLE};
use crate::kernel::route::{self, Entry, MAIN};

/// Copies the routes of blocked pools into the main table, and removes copies that are no longer
/// needed.
///
/// # Errors
/// When the kernel refuses. Earlier changes stay.
pub async fn open(connection: &mut Connection) -> Result<(), NetlinkError> {
    let routes = route::list(connection).await?;
    let pools: Vec<&Entry> = routes.iter().filter(|entry| entry.table == TABLE).collect();
    if pools.is_empty() {
        return Ok(());
    }
    let blocking = route::blocking(connection, MAIN).await?;
    for pool in pools {
        let copy = Entry { table: MAIN, ..pool.clone() };
        let others = routes.iter().filter(|entry| entry.table == MAIN && **entry != copy);
        let forwarding = others.map(|entry| entry.route.to).collect();
        // Only a blocking route with a shorter prefix than the pool's can be overridden. A route
        // with the same prefix would have to be replaced, and is left alone.
        let blocked =
            closest(&blocking, pool.route.to).filter(|bits| *bits < pool.route.to.prefix());
        let is_blocked = blocked > closest(&forwarding, pool.route.to);
        let mut message = route::message(&copy);
        message.attributes.push(RouteAttribute::Priority(POOL_METRIC));
        let to = pool.route.to;
        match (is_blocked, routes.contains(&copy)) {
            (true, false) => {
                let request = RouteNetlinkMessage::NewRoute(message);
                let doing = || format!("add a route to {to} that overrides a blocking route");
                connection.change(doing, (request, NLM_F_CREATE)).await?;
            }
            (false, true) => {
                let request = RouteNetlinkMessage::DelRoute(message);
                let doing = || format!("remove the route to {to} from the main table");
                connection.change(doing, (request, 0)).await.tolerate(&[Errno::ESRCH])?;
            }
            (true, true) | (false, false) => {}
        }
    }
    Ok(())
}

/// The length of the longest prefix that covers a pool, which is the one the kernel selects.
fn closest(prefixes: &BTreeSet<IpNetwork>, pool: IpNetwork) -> Option<u8> {
    let covers = |prefix: &&IpNetwork| {
        prefix.prefix() <= pool.prefix()
            && prefix.is_ipv4() == pool.is_ipv4()
            && prefix.contains(pool.ip())
    };
    prefixes.iter().filter(covers).map(|prefix| prefix.prefix()).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_prefix_around_a_pool_is_found() {
        let prefixes = ["0.0.0.0/0", "10.0.0.0/8", "10.64.0.0/24", "::/0"]
            .map(|prefix| prefix.parse().unwrap());
        let closest = |pool: &str| closest(&prefixes.into(), pool.parse().unwrap());
        assert_eq!(closest("10.64.0.0/20"), Some(8));
        assert_eq!(closest("10.64.0.0/24"), Some(24));
        assert_eq!(closest("192.0.2.0/24"), Some(0));
        assert_eq!(closest("fd00::/64"), Some(0));
    }
}
