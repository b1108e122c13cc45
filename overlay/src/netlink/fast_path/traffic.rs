//! What took the shortcut between hosts, by segment: what came in at the ends of its passage.

use std::net::IpAddr;

use weft_api::Vni;

use super::{inner_name, outer_name};
use crate::mtu;
use crate::netlink::connection::Connection;
use crate::netlink::error::NetlinkError;
use crate::netlink::traffic::{self, Flow, Traffic};

/// Reads what a segment sent to other hosts and got from them past its VXLAN device. `own` is this
/// host's address there.
pub(crate) async fn traffic(
    host: &mut Connection,
    network: &mut Connection,
    (own, vni): (IpAddr, Vni),
) -> Result<Traffic, NetlinkError> {
    let received = traffic::of(network, &inner_name(vni.into())).await?.received;
    // These have their outer headers already.
    let out = traffic::of(host, &outer_name(vni.into())).await?.received;
    let around = out.packets.saturating_mul(mtu::overhead(own, false).into());
    Ok(Traffic { received, sent: Flow { bytes: out.bytes.saturating_sub(around), ..out } })
}
