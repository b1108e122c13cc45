//! Reads the destinations that this host reaches without Weft.

use ipnetwork::IpNetwork;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::uplink;

pub use weft_node::host_routes::*;

use weft_agent_dns::name_servers;

/// Reads this host's routes and DNS servers, in the order in which they are published to peers:
/// on-link subnets and DNS servers first.
pub async fn read() -> Vec<IpNetwork> {
    try_read().await.unwrap_or_default()
}

/// Like [`read`], but returns the error that it logs.
pub(crate) async fn try_read() -> Result<Vec<IpNetwork>, NetlinkError> {
    let reach = async { uplink::reach(&mut Connection::open(&Namespace::current()?).await?).await };
    let uplink::Reach { mut on_link, routed } =
        reach.await.inspect_err(|error| tracing::warn!(%error, "cannot read host routes"))?;
    on_link.extend(name_servers::read().into_iter().map(IpNetwork::from));
    Ok(in_order(on_link, routed))
}
