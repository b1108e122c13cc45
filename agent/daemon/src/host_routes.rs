//! Reads the destinations that this host reaches without Weft.

use ipnetwork::IpNetwork;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::uplink;

pub use weft_node::host_routes::*;

use weft_agent_dns::name_servers;

/// Reads this host's routes and DNS servers, in the order in which they are published to peers:
/// on-link subnets and DNS servers first.
pub async fn read() -> Vec<IpNetwork> {
    let reach = async {
        let mut connection = Connection::open(&Namespace::current()?).await?;
        uplink::reach(&mut connection).await
    };
    let uplink::Reach { mut on_link, routed } = reach.await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read host routes");
        uplink::Reach::default()
    });
    on_link.extend(name_servers::read().into_iter().map(IpNetwork::from));
    in_order(on_link, routed)
}
