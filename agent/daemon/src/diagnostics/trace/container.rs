//! What a container's own namespace has, as seen from outside of it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use weft_agent_diagnostics::trace::side::{Inside, Interface};
use weft_api::Mac;
use weft_overlay::netlink::link::Link;
use weft_overlay::netlink::{Connection, Namespace, NetlinkError, address, link, neigh, route};

/// An endpoint's interface, as it was placed.
pub(super) struct Placed {
    pub(super) mac: Option<Mac>,
    /// Its name, where we gave it.
    pub(super) ifname: Option<String>,
}

/// Looks into a namespace. Nothing there is changed.
pub(super) async fn look(namespace: &Namespace, placed: &Placed, to: &[IpAddr]) -> Inside {
    match try_look(namespace, placed, to).await {
        Ok(Some(interface)) => Inside::Interface(interface),
        Ok(None) => Inside::Bare,
        Err(error) => Inside::Hidden(error.to_string()),
    }
}

/// Opens the namespace of a container.
pub(super) fn open(path: &str) -> Result<Namespace, Inside> {
    Namespace::open(Path::new(path)).map_err(|error| {
        let is_gone =
            matches!(error, NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_));
        if is_gone { Inside::Gone } else { Inside::Hidden(error.to_string()) }
    })
}

async fn try_look(
    namespace: &Namespace,
    placed: &Placed,
    to: &[IpAddr],
) -> Result<Option<Interface>, NetlinkError> {
    let mut connection = Connection::open(namespace).await?;
    let links = link::list(&mut connection).await?;
    let has_mac = |link: &&Link| placed.mac.is_some() && link.mac == placed.mac;
    let has_name = |link: &&Link| Some(&link.name) == placed.ifname.as_ref();
    let found = links.iter().find(has_mac).or_else(|| links.iter().find(has_name));
    let Some(Link { index, name, up, mtu, .. }) = found.cloned() else { return Ok(None) };
    let addresses = address::list(&mut connection).await?;
    let own = addresses.into_iter().filter(|(link, _)| *link == index);
    let mut ways = BTreeMap::new();
    for ip in to {
        ways.insert(*ip, route::way_to(&mut connection, *ip).await?);
    }
    let memory = neigh::remembered(&mut connection, index).await?;
    let addresses = own.map(|(_, address)| address.ip()).collect();
    Ok(Some(Interface { name, index, up, mtu, addresses, ways, memory }))
}
