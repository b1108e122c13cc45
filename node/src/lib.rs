//! One node of a cluster as one machine: what is replicated (networkdb), the addresses (ipam) and
//! the endpoints here, without I/O and without a clock.
//!
//! The agent's core and the simulator drive the same [`Node`]: one input, drain
//! [`Node::poll_effect`] to `None`, commit every [`Effect::Persist`] of the drain in one
//! transaction, then carry out the rest. What a call changes in all three parts is thus durable at
//! once or not at all.

mod codec;
mod compat;
mod counters;
mod definitions;
mod descriptions;
pub mod dns_updates;
mod effect;
pub mod endpoints;
pub mod holders;
pub mod host_routes;
mod hostnames;
mod joins;
mod node;
mod orphans;
mod reservations;
mod restart;
pub mod services;
mod steps;
pub mod tunnel_ends;
mod usage;

use weft_api::Definition;

pub use compat::Output;
pub use definitions::first_host;
pub use effect::Effect;
pub use hostnames::{HOSTNAMES_TABLE, Hostnames, SERVES_MAX};
pub use node::{AGENTS_CHANNEL, Node, NodeConfig, RestoreError};
pub use reservations::{Book, Expired};

/// The type of networks that the planner serves: the built-in driver's name.
pub const NETWORK_TYPE: &str = Definition::OVERLAY;
/// The built-in IPAM driver's name in a network's definition.
pub const IPAM: &str = "weft";
/// The table of endpoint names. Key: a name; value: the endpoint's id in text. A name is refused
/// while an entry of any node has it.
pub const NAMES_TABLE: &str = "endpoint_names";
