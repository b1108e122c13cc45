//! Transit veths. Each carries one segment's fast path packets between the namespaces of the
//! network and of the host.

use std::net::IpAddr;

use weft_planner::op::Vxlan;

use super::GROUP;
use crate::kernel::connection::{Connection, Side};
use crate::kernel::endpoint::are_pair;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::traffic::{self, Flow, Traffic};
use crate::kernel::{sysctl, veth};

fn outer_name(vni: u32) -> String {
    format!("ws{vni}")
}

pub(super) fn inner_name(vni: u32) -> String {
    format!("wt{vni}")
}

pub(crate) async fn list(connection: &mut Connection) -> Result<Vec<Link>, NetlinkError> {
    let links = link::list(connection).await?.into_iter();
    Ok(links.filter(|link| link.kind == "veth" && link.group == GROUP).collect())
}

/// Removes all pairs, with one request unless another program's link is in their group.
pub(crate) async fn remove_all(host: &mut Connection) -> Result<(), NetlinkError> {
    let mut links = link::list(host).await?;
    links.retain(|link| link.group == GROUP);
    if links.iter().all(|link| link.kind == "veth") {
        return link::remove_group(host, GROUP).await;
    }
    let mut outcome = Ok(());
    for veth in links.iter().filter(|link| link.kind == "veth") {
        outcome = outcome.and(link::remove(host, &veth.name).await);
    }
    outcome
}

/// Removes a segment's pair, if it has one.
pub(crate) async fn remove(network: &mut Side<'_>, vxlan: &Vxlan) -> Result<(), NetlinkError> {
    link::remove_soon(network.connection, network.namespace, &inner_name(vxlan.vni.into())).await
}

/// Creates a pair unless it exists, and returns the host's and the network's end. A new pair is
/// down. `own` is this host's tunnel address.
pub(crate) async fn ensure(
    host: &mut Side<'_>,
    network: &mut Side<'_>,
    own: IpAddr,
    vxlan: &Vxlan,
) -> Result<(Link, Link), NetlinkError> {
    let (vni, mtu) = (u32::from(vxlan.vni), vxlan.mtu);
    let (outer, inner) = (outer_name(vni), inner_name(vni));
    let there = link::find(host.connection, &outer).await?;
    let inside = link::find(network.connection, &inner).await?;
    let existing = there.zip(inside).filter(|(a, b)| are_pair(a, b));
    if existing.is_none() {
        link::remove(host.connection, &outer).await?;
        link::remove(network.connection, &inner).await?;
        let end = |name: &str| veth::End { group: GROUP, ..veth::End::named(name) };
        let (near, far) = (end(&outer), end(&inner));
        veth::create(host.connection, &near, &far, network.namespace, mtu).await?;
    }
    // Disable IPv6, so that the transit veth sends no traffic of its own. Enable forwarding on
    // its host end, which the eBPF programs' route lookups need.
    let silent = |name: &str| (format!("ipv6/conf/{name}/disable_ipv6"), "1");
    let forwards = |family| (format!("{family}/conf/{outer}/forwarding"), "1");
    let mut settings = vec![silent(&outer), forwards("ipv4")];
    if own.is_ipv6() {
        settings.push(forwards("ipv6"));
    }
    sysctl::write_all(host.namespace, &settings)?;
    sysctl::write_all(network.namespace, &[silent(&inner)])?;
    if let Some(pair) = existing {
        return Ok(pair);
    }
    Ok((link::get(host.connection, &outer).await?, link::get(network.connection, &inner).await?))
}

/// Reads how many packets the kernel dropped on a transit veth. The other counters are zero.
pub(crate) async fn drops(
    host: &mut Connection,
    network: &mut Connection,
    vni: u32,
) -> Result<Traffic, NetlinkError> {
    let drops = |end: Traffic| Flow { dropped: end.received.dropped, ..Flow::default() };
    Ok(Traffic {
        received: drops(traffic::of(network, &inner_name(vni)).await?),
        sent: drops(traffic::of(host, &outer_name(vni)).await?),
    })
}
