//! Measures each VXLAN segment's fast path traffic to and from other hosts. That traffic crosses
//! one veth pair per segment, so the receive counters of the pair's two ends give the totals.

use std::net::IpAddr;

use weft_api::Vni;
use weft_planner::mtu;

use super::{inner_name, outer_name};
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::traffic::{self, Flow, Traffic};

/// Reads a VXLAN segment's fast path traffic to and from other hosts. `own` is this host's tunnel
/// address.
pub(crate) async fn traffic(
    host: &mut Connection,
    network: &mut Connection,
    (own, vni): (IpAddr, Vni),
) -> Result<Traffic, NetlinkError> {
    let received = traffic::of(network, &inner_name(vni.into())).await?.received;
    // The host end of the transit veth counts outgoing packets with their tunnel headers, so
    // subtract the headers.
    let out = traffic::of(host, &outer_name(vni.into())).await?.received;
    let overhead_bytes = out.packets.saturating_mul(mtu::overhead(own, false).into());
    Ok(Traffic { received, sent: Flow { bytes: out.bytes.saturating_sub(overhead_bytes), ..out } })
}
