//! What an earlier start of the agent left of the shortcut, and how it is taken away.

use super::GROUP;
use crate::netlink::connection::Connection;
use crate::netlink::error::NetlinkError;
use crate::netlink::{link, tc};

/// Lets packets that come from other hosts take the plain way, whatever an earlier start left. To
/// be called before [`retire_inside`].
pub(crate) async fn retire_uplink(host: &mut Connection) -> Result<(), NetlinkError> {
    let passages = passages(host).await?;
    for link in tc::hooked(host).await? {
        if !passages.iter().any(|passage| passage.index == link) {
            tc::detach(host, link, tc::UPLINK).await?;
            tc::detach(host, link, tc::FAST_PATH).await?;
        }
    }
    Ok(())
}

/// The same for packets of endpoints, in a network's namespace.
pub(crate) async fn retire_inside(network: &mut Connection) -> Result<(), NetlinkError> {
    let passages = passages(network).await?;
    for link in tc::hooked(network).await? {
        if !passages.iter().any(|passage| passage.index == link) {
            tc::detach(network, link, tc::FAST_PATH).await?;
        }
    }
    Ok(())
}

/// Removes the passages that an earlier start left, and that nobody uses any more.
pub(crate) async fn retire_passages(host: &mut Connection) -> Result<(), NetlinkError> {
    for passage in passages(host).await? {
        link::remove(host, &passage.name).await?;
    }
    Ok(())
}

async fn passages(connection: &mut Connection) -> Result<Vec<link::Link>, NetlinkError> {
    let links = link::list(connection).await?.into_iter();
    Ok(links.filter(|link| link.kind == "veth" && link.group == GROUP).collect())
}
