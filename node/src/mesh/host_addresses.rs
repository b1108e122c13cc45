//! Decides which of a peer's addresses identify its host, for the policies' selector `host`.
//!
//! Two sites can use the same private addresses. A machine at this site must not pass for a node
//! at another one.

use std::net::IpAddr;

use weft_api::NodeId;
use weft_api::mesh::{is_global, is_mesh_address};

use super::{is_mesh_member, is_mesh_node};
use crate::state::State;

/// Returns whether traffic with one of a member's addresses counts as that of a host.
///
/// A mesh node's connections have its mesh address as their source, so its private addresses never
/// count on other nodes. A direct node's do count, except in a mesh node's own subnets.
pub(crate) fn identifies_host(state: &State, member: NodeId, address: IpAddr) -> bool {
    // Unique local IPv6 prefixes are random, and so differ between sites.
    let is_unique = address.is_ipv6() || is_global(address) || is_mesh_address(address);
    let is_on_link = || state.mesh.subnets.iter().any(|subnet| subnet.contains(address));
    is_unique
        || member == state.id()
        || !(is_mesh_member(state, member) || (is_mesh_node(state) && is_on_link()))
}
