//! Reads the destinations that this host reaches without Weft.

use ipnetwork::IpNetwork;
use weft_agent_dns::name_servers;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::uplink;
use weft_node::host_routes::OwnRoutes;

/// Lists this host's routes and DNS servers, or none after an error.
pub async fn read() -> Vec<IpNetwork> {
    try_read().await.map(|routes| routes.iter().collect()).unwrap_or_default()
}

/// Reads this host's routes and DNS servers. Returns the error that it logs.
pub(crate) async fn try_read() -> Result<OwnRoutes, NetlinkError> {
    let reach = async { uplink::reach(&mut Connection::open(&Namespace::current()?).await?).await };
    let uplink::Reach { mut on_link, routed } =
        reach.await.inspect_err(|error| tracing::warn!(%error, "cannot read host routes"))?;
    on_link.extend(name_servers::read().into_iter().map(IpNetwork::from));
    Ok(OwnRoutes { on_link: on_link.into_iter().collect(), routed: routed.into_iter().collect() })
}
