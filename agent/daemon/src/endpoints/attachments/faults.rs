//! Compares an attachment with its namespace and the peer table, for CNI CHECK.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::Mac;
use weft_api::control::ControlError;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::{address, link, route};
use weft_node::endpoints::{Endpoint, Sandbox};

use super::Attachments;
use crate::control::Answer;
use crate::endpoints::sandboxes::find;

/// An interface's state in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InterfaceState {
    pub(super) up: bool,
    pub(super) mac: Option<Mac>,
    pub(super) mtu: u32,
    pub(super) addresses: BTreeSet<IpNetwork>,
    /// Next hops of the interface's default routes, in all routing tables.
    pub(super) gateways: BTreeSet<IpAddr>,
}

impl Attachments {
    pub(super) async fn faults_of(&self, endpoint: &Endpoint) -> Answer<Vec<String>> {
        let Some(sandbox) = &endpoint.sandbox else {
            return Ok(vec!["its namespace no longer exists".to_owned()]);
        };
        let mut faults = match find(&sandbox.key)? {
            Ok(namespace) => {
                let seen = read_interface(&namespace, &sandbox.ifname).await.map_err(|error| {
                    ControlError::internal(format!("cannot inspect the namespace: {error}"))
                })?;
                match seen {
                    Some(seen) => differences(endpoint, sandbox, &seen),
                    None => vec![format!("interface `{}` is gone", sandbox.ifname)],
                }
            }
            Err(error) => vec![error.to_string()],
        };
        let (network, entries) = (endpoint.network, sandbox.entries.clone());
        let missing = self
            .core
            .with_node(move |node, _| {
                let own = node.id();
                let is_there = |(table, key): &(String, String)| {
                    node.db().entry(network, table, key).is_some_and(|entry| entry.owner == own)
                };
                entries.iter().filter(|entry| !is_there(entry)).count()
            })
            .await?;
        if missing > 0 {
            faults.push("the endpoint is not announced to other nodes".to_owned());
        }
        Ok(faults)
    }
}

async fn read_interface(
    namespace: &Namespace,
    ifname: &str,
) -> Result<Option<InterfaceState>, NetlinkError> {
    let mut inside = Connection::open(namespace).await?;
    let Some(link) = link::find(&mut inside, ifname).await? else { return Ok(None) };
    let addresses = address::list(&mut inside).await?;
    let routes = route::list(&mut inside).await?;
    let defaults = routes.iter().filter(|e| e.link == link.index && e.route.to.prefix() == 0);
    Ok(Some(InterfaceState {
        up: link.up,
        mac: link.mac,
        mtu: link.mtu,
        gateways: defaults.filter_map(|entry| entry.route.via).collect(),
        addresses: addresses
            .into_iter()
            .filter(|(index, _)| *index == link.index)
            .map(|(_, address)| address)
            .collect(),
    }))
}

/// Lists the deviations from the expected state. A smaller MTU or an additional address is
/// accepted, because a chained plugin may have set it.
pub(super) fn differences(
    endpoint: &Endpoint,
    sandbox: &Sandbox,
    seen: &InterfaceState,
) -> Vec<String> {
    let ifname = &sandbox.ifname;
    let mut faults = Vec::new();
    if !seen.up {
        faults.push(format!("interface `{ifname}` is down"));
    }
    for address in endpoint.address.iter().chain(&endpoint.address_ipv6) {
        if !seen.addresses.contains(address) {
            faults.push(format!("interface `{ifname}` has no address `{address}`"));
        }
    }
    if let Some(mac) = endpoint.mac
        && seen.mac != Some(mac)
    {
        let found = seen.mac.map_or_else(|| "none".to_owned(), |mac| mac.to_string());
        faults.push(format!("the MAC address of `{ifname}` is `{found}`, not `{mac}`"));
    }
    if let Some(mtu) = sandbox.mtu.filter(|mtu| seen.mtu > *mtu) {
        faults.push(format!("the MTU of `{ifname}` is {}, more than {mtu}", seen.mtu));
    }
    for gateway in sandbox.gateway.iter().chain(&sandbox.gateway_ipv6) {
        if !seen.gateways.contains(gateway) {
            faults.push(format!("there is no default route via `{gateway}`"));
        }
    }
    faults
}
