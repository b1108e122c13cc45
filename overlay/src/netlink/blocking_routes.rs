//! Pools that a route of the host's main table bars: `blackhole`, `unreachable` or `prohibit`, as
//! routers have for private prefixes. It leads nowhere, so a pool takes nothing away from the host;
//! but the kernel's search ends with it, before it comes to our table.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteAttribute;
use nix::errno::Errno;

use super::connection::Connection;
use super::egress::TABLE;
use super::error::{NetlinkError, Tolerate};
use super::route::{self, Entry, MAIN};

/// Behind all that anybody else has for the same destination.
const METRIC: u32 = u32::MAX - 1;

/// Routes each such pool in the main table as well, and no other pool.
///
/// # Errors
/// When the kernel refuses. What was done until then stays.
pub async fn open(connection: &mut Connection) -> Result<(), NetlinkError> {
    let routes = route::list(connection).await?;
    let pools: Vec<&Entry> = routes.iter().filter(|entry| entry.table == TABLE).collect();
    if pools.is_empty() {
        return Ok(());
    }
    let barring = route::barring(connection, MAIN).await?;
    for pool in pools {
        let copy = Entry { table: MAIN, ..pool.clone() };
        let others = routes.iter().filter(|entry| entry.table == MAIN && **entry != copy);
        let leading = others.map(|entry| entry.route.to).collect();
        // One of the pool's own prefix could be replaced only: it stays as it is.
        let barred = closest(&barring, pool.route.to).filter(|bits| *bits < pool.route.to.prefix());
        let is_barred = barred > closest(&leading, pool.route.to);
        let mut message = route::message(&copy);
        message.attributes.push(RouteAttribute::Priority(METRIC));
        let to = pool.route.to;
        match (is_barred, routes.contains(&copy)) {
            (true, false) => {
                let request = RouteNetlinkMessage::NewRoute(message);
                let doing = || format!("lead to {to} in spite of a route that bars it");
                connection.change(doing, (request, NLM_F_CREATE)).await?;
            }
            (false, true) => {
                let request = RouteNetlinkMessage::DelRoute(message);
                let doing = || format!("leave {to} to the host's own routes");
                connection.change(doing, (request, 0)).await.tolerate(&[Errno::ESRCH])?;
            }
            (true, true) | (false, false) => {}
        }
    }
    Ok(())
}

/// The longest prefix that covers a pool: the kernel takes that.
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
