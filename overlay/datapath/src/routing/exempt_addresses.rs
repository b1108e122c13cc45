//! Addresses that the host must never route into a Weft network: those of cluster members and DNS
//! servers. They need an exemption because a network's pool overrides the host's default route.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_route::route::RouteType;

use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{DISCARD_TABLE, TABLE};
use crate::kernel::route;

/// Makes exactly these addresses skip Weft's routing tables, so that the lookup continues in the
/// host's own: `ip route add throw ADDRESS table TABLE`.
///
/// # Errors
/// When the kernel refuses. Earlier changes stay.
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
