//! What engines on this host ask of the controller: networks held, addresses booked ahead of their
//! endpoints, endpoints whose interface the engine places itself.
//!
//! Engines repeat calls, so each of these is idempotent, and durable before it is answered.

mod endpoints;
mod holds;
mod networks;
mod reservations;

pub(crate) use endpoints::{EndpointWanted, Handed, PORT_MAP};
pub(crate) use holds::only_built_in;
pub(crate) use reservations::{AddressWanted, LINGERING_S_MAX, now_s, since_s};
pub(crate) use weft_node::first_host;
