//! The host's side of the underlay: its address at startup, uplink, routes, firewall and WireGuard.

pub(crate) mod encryption;
pub(crate) mod firewalld;
pub mod host_routes;
mod paths;
mod routing;
pub mod startup;
mod uplink;
pub(crate) mod vxlan_guard;
mod wireguard;

pub(crate) use paths::TunnelPaths;
pub(crate) use routing::HostRouting;
pub(crate) use uplink::Uplink;
pub(crate) use wireguard::{WireGuard, kernel_release};
