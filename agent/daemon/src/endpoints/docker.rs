//! Operations for a Docker Engine on this host: network holds, and endpoints whose interface the
//! engine moves into the container.
//!
//! A hold keeps this node attached to a network that the engine uses. Engines repeat calls, so each
//! operation is idempotent, and durable before it returns.

mod endpoints;
mod holds;

pub(crate) use endpoints::{
    EngineEndpointRequest, EngineEndpoints, EngineInterface, PORT_MAP, awaits_name,
};
pub(crate) use holds::{Holds, only_built_in};
