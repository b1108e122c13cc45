//! Operations for a Docker Engine on this host: network holds, address reservations, and endpoints
//! whose interface the engine moves into the container.
//!
//! A hold keeps this node attached to a network that the engine uses. Engines repeat calls, so each
//! operation is idempotent, and durable before it returns.

#[path = "engine/endpoints.rs"]
mod endpoints;
#[path = "engine/holds.rs"]
mod holds;
#[path = "definitions.rs"]
mod networks;
#[path = "addresses.rs"]
mod reservations;

pub(crate) use endpoints::{EngineEndpointRequest, Handed, PORT_MAP};
pub(crate) use holds::only_built_in;
pub(crate) use networks::AttachedMember;
pub(crate) use reservations::{LINGERING_S_MAX, RequestedAddress, now_s, since_s};
pub(crate) use weft_node::first_host;
