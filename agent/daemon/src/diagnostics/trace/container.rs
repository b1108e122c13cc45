//! Inspects a container's network namespace from the host.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use weft_agent_diagnostics::trace::side::{ContainerState, Interface};
use weft_api::Mac;
use weft_overlay::netlink::link::Link;
use weft_overlay::netlink::{Connection, Namespace, NetlinkError, address, link, neigh, route};

/// Identifies an endpoint's interface in its namespace.
pub(super) struct InterfaceId {
    pub(super) mac: Option<Mac>,
    /// The interface's name, if Weft assigned it.
    pub(super) ifname: Option<String>,
}

/// Inspects a namespace without changing it.
pub(super) async fn look(
    namespace: &Namespace,
    placed: &InterfaceId,
    to: &[IpAddr],
) -> ContainerState {
    match try_inspect(namespace, placed, to).await {
        Ok(Some(interface)) => ContainerState::Interface(interface),
        Ok(None) => ContainerState::Bare,
        Err(error) => ContainerState::Hidden(error.to_string()),
    }
}

/// Opens the namespace of a container.
pub(super) fn open(path: &str) -> Result<Namespace, ContainerState> {
    Namespace::open(Path::new(path)).map_err(|error| {
        let is_gone =
            matches!(error, NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_));
        if is_gone { ContainerState::Gone } else { ContainerState::Hidden(error.to_string()) }
    })
}

async fn try_inspect(
    namespace: &Namespace,
    placed: &InterfaceId,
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
