//! Single addresses that pools never take from the host, though no route of its own but the
//! default one leads to them: other members of the cluster, name servers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_route::route::RouteType;

use super::connection::Connection;
use super::egress::{DISCARD_TABLE, TABLE};
use super::error::NetlinkError;
use super::route;

/// Makes these addresses, and no others, pass our tables over: `ip route add throw ADDRESS table
/// TABLE`. The host goes on looking in its own tables for them.
///
/// # Errors
/// When the kernel refuses. What was done until then stays.
pub async fn set(
    connection: &mut Connection,
    addresses: &BTreeSet<IpAddr>,
) -> Result<(), NetlinkError> {
    let wanted: BTreeSet<IpNetwork> = addresses.iter().copied().map(IpNetwork::from).collect();
    for table in [TABLE, DISCARD_TABLE] {
        route::set_all(connection, table, RouteType::Throw, &wanted).await?;
    }
    Ok(())
}
