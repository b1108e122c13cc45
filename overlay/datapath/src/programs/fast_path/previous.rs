//! Removes the fast path that an earlier run of the agent left behind.

use super::GROUP;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::{link, tc};

/// Detaches the eBPF programs that receive packets from other hosts. Call it before
/// [`detach_from_network`].
pub(crate) async fn detach_from_host(host: &mut Connection) -> Result<(), NetlinkError> {
    let transit_veths = transit_veths(host).await?;
    for link in tc::hooked(host).await? {
        if !transit_veths.iter().any(|veth| veth.index == link) {
            tc::detach(host, link, tc::UPLINK).await?;
            tc::detach(host, link, tc::FAST_PATH).await?;
        }
    }
    Ok(())
}

/// Detaches the programs for endpoints' packets in a network's namespace.
pub(crate) async fn detach_from_network(network: &mut Connection) -> Result<(), NetlinkError> {
    let transit_veths = transit_veths(network).await?;
    for link in tc::hooked(network).await? {
        if !transit_veths.iter().any(|veth| veth.index == link) {
            tc::detach(network, link, tc::FAST_PATH).await?;
        }
    }
    Ok(())
}

/// Removes the fast path's veth pairs that an earlier run of the agent created. Call it once they
/// are unused.
pub(crate) async fn remove_transit_veths(host: &mut Connection) -> Result<(), NetlinkError> {
    for veth in transit_veths(host).await? {
        link::remove(host, &veth.name).await?;
    }
    Ok(())
}

async fn transit_veths(connection: &mut Connection) -> Result<Vec<link::Link>, NetlinkError> {
    let links = link::list(connection).await?.into_iter();
    Ok(links.filter(|link| link.kind == "veth" && link.group == GROUP).collect())
}
