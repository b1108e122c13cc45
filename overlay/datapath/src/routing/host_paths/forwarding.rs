//! Checks the host's forwarding. Probes between the host's own interfaces must not pass if only
//! Weft needs forwarding.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{EgressUse, Probe, Subject, middle, pools};
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{EGRESS_GROUP, TRANSIT_GROUP};
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::Namespace;
use crate::kernel::{address, route, sysctl};
use crate::routing::forwarding::{FOR_WEFT, is_off_on};
use crate::routing::uplink;

/// The maximum number of interfaces that are probed in each address family.
const INTERFACES_MAX: usize = 8;

/// Returns the interface on which the replies to egress arrive, if it does not forward IPv4.
///
/// # Errors
/// When a kernel query fails.
pub async fn closed_uplink(
    host: &Namespace,
    used: &EgressUse,
) -> Result<Option<String>, NetlinkError> {
    let pools = pools(&mut Connection::open(host).await?, used).await?;
    let outside = pools.into_iter().filter(|pool| pool.subnet.is_ipv4()).find_map(|it| it.outside);
    let Some(name) = outside.map(|outside| outside.link.name) else { return Ok(None) };
    Ok(is_off_on(host, &name)?.then_some(name))
}

/// Returns a probe for each pair of interfaces, in the families whose forwarding Weft enabled.
/// `own` is the host's address on the underlay.
pub(super) async fn plan(
    host: &Namespace,
    connection: &mut Connection,
    own: IpAddr,
) -> Result<Vec<Probe>, NetlinkError> {
    let mut probes = Vec::new();
    for (key, is_ipv4) in [("ipv4/ip_forward", true), ("ipv6/conf/all/forwarding", false)] {
        if sysctl::read(host, key)?.as_deref() != Some(FOR_WEFT) {
            continue;
        }
        let all = neighbours(connection, own, is_ipv4).await?;
        for (input, from) in &all {
            for (output, to) in all.iter().filter(|(output, _)| output.index != input.index) {
                let subject = Subject::Between(input.name.clone(), output.name.clone());
                probes.push(Probe::request(subject, input.index, *from, *to));
            }
        }
    }
    Ok(probes)
}

/// Returns the host's own interfaces, each with an address that the host routes through it.
async fn neighbours(
    host: &mut Connection,
    own: IpAddr,
    is_ipv4: bool,
) -> Result<Vec<(Link, IpAddr)>, NetlinkError> {
    let (links, addresses) = (link::list(host).await?, address::list(host).await?);
    let is_uplink = |link: &Link| addresses.iter().any(|it| (it.0, it.1.ip()) == (link.index, own));
    let mut found = Vec::new();
    for link in links.iter().filter(|link| is_uplink(link) || !serves_guests(link, &links)) {
        let subnets = addresses.iter().filter(|(index, subnet)| {
            *index == link.index && subnet.is_ipv4() == is_ipv4 && !uplink::is_local(subnet.ip())
        });
        // The first address can be the host's own, and always is in a /32.
        for address in subnets.flat_map(|(_, subnet)| [middle(*subnet), next(middle(*subnet))]) {
            if route::resolve(host, address, None).await?.is_some_and(|it| it.link == link.index) {
                found.push((link.clone(), address));
                break;
            }
        }
    }
    found.truncate(INTERFACES_MAX);
    Ok(found)
}

/// Whether a link belongs to Weft, or leads only to local containers and virtual machines.
fn serves_guests(link: &Link, links: &[Link]) -> bool {
    let mut ports = links.iter().filter(|port| port.master == Some(link.index));
    [EGRESS_GROUP, TRANSIT_GROUP].contains(&link.group)
        || link.name.starts_with("veth")
        || link.kind == "bridge" && ports.all(|port| matches!(&*port.kind, "veth" | "tun"))
}

fn next(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(ip) => Ipv4Addr::from(ip.to_bits().wrapping_add(1)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from(ip.to_bits().wrapping_add(1)).into(),
    }
}
