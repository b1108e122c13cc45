//! Networks that belong to a Docker Swarm.
//!
//! If the Swarm uses its own IPAM driver, its leader allocates without Weft's knowledge. Weft then
//! allocates nothing in that network, because two independent allocators could assign the same
//! address (ADR 39).

use weft_api::control::AgentError;
use weft_api::{Definition, Stamp};
use weft_networkdb::SWARM_NETWORK_OPTION;

use crate::endpoints::Endpoint;

/// The network option that marks a network whose addresses the Swarm allocates.
pub const SWARM_IPAM_OPTION: &str = "weft.swarm.ipam";

/// The endpoint option that stores the result of [`replaced_stamp`].
pub(crate) const REPLACES_OPTION: &str = "weft.endpoint.replaces";

/// Returns the stamp of the failed node's endpoint whose address the Swarm gave to `endpoint`.
pub fn replaced_stamp(endpoint: &Endpoint) -> Option<Stamp> {
    serde_json::from_str(endpoint.options.get(REPLACES_OPTION)?).ok()
}

/// Returns the Swarm's id of a network that was created for a Swarm.
pub fn swarm_network_id(definition: &Definition) -> Option<&str> {
    definition.options.get(SWARM_NETWORK_OPTION).map(String::as_str)
}

/// Returns whether the Swarm allocates a network's addresses without Weft's IPAM driver.
pub fn has_swarm_ipam(definition: &Definition) -> bool {
    definition.options.contains_key(SWARM_IPAM_OPTION)
}

/// Checks that Weft may allocate addresses in a network.
///
/// # Errors
/// The Swarm allocates them.
pub fn check_allocator(definition: &Definition) -> Result<(), AgentError> {
    if has_swarm_ipam(definition) { Err(allocator_error(definition)) } else { Ok(()) }
}

pub(crate) fn allocator_error(definition: &Definition) -> AgentError {
    AgentError::forbidden(format!(
        "the Swarm allocates the addresses of network `{}`, so only the Swarm's containers can \
         use the network",
        definition.name
    ))
    .with_hint(
        "to share a Swarm network with other containers, create it with `--ipam-driver \
         weft:latest`",
    )
}
