//! The note about the advertised address that `weft init` and `weft join` print.

use std::net::IpAddr;

use weft_agent_client::config::{SystemHost, is_reachable};

use crate::commands::output;

/// Name prefixes of container runtimes' bridges, whose addresses no peer can use.
const CONTAINER_BRIDGES: [&str; 4] = ["docker", "br-", "podman", "cni"];

/// Prints the advertised address if the host has another address that peers might use.
pub(super) fn print_if_ambiguous(advertised: IpAddr) {
    let addresses = SystemHost::addresses().unwrap_or_default();
    // If the address is missing, the user has configured it for NAT, or this command runs outside
    // the agent's network namespace.
    let Some((uplink, _)) = addresses.iter().find(|(_, own)| *own == advertised) else { return };
    let is_alternative = |(interface, address): &(String, IpAddr)| {
        let is_bridge = CONTAINER_BRIDGES.iter().any(|prefix| interface.starts_with(prefix));
        let is_dual_stack = interface == uplink && address.is_ipv4() != advertised.is_ipv4();
        *address != advertised && is_reachable(*address) && !is_bridge && !is_dual_stack
    };
    if addresses.iter().any(is_alternative) {
        output::say(&format!(
            "this host has several addresses, and advertises {advertised} on `{}`\n\
             hint: if other nodes cannot reach that address, set `advertise` and restart the agent",
            output::printable(uplink)
        ));
    }
}
