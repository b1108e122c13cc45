//! One cluster node as a single state machine without I/O or a clock: replicated data (networkdb),
//! address allocation (ipam) and the local endpoints.
//!
//! The agent's core and the simulator drive [`Node`] in the same way: feed one input, drain
//! [`Node::poll_effect`] until it returns `None`, commit every [`Effect::Persist`] of the drain in
//! one transaction, then act on the other effects. A call's changes to all three parts therefore
//! become durable atomically.

// A refused write must not pass as a success. `clippy.toml` also disallows `drop`.
#![cfg_attr(
    not(test),
    deny(let_underscore_drop, clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

pub mod access;
pub mod address_reuse;
pub mod backend_reports;
pub mod capabilities;
pub mod catalog;
mod codec;
mod config;
pub mod conflicts;
mod counters;
mod definitions;
mod descriptions;
mod effect;
pub mod encryption;
pub mod endpoints;
pub mod holders;
pub mod host_routes;
mod hostnames;
mod joins;
pub mod limits;
pub mod mesh;
mod node;
mod orphans;
pub mod paths;
pub mod peers;
pub mod policies;
pub mod projects;
pub mod reachability;
pub mod readmission;
pub mod release;
mod reservations;
mod restart;
pub mod services;
mod steps;
pub mod swarm;
pub mod tunnel_ends;
mod usage;
pub mod voting;

use weft_api::Definition;

pub use config::{NodeConfig, RestoreError};
pub use definitions::first_host;
pub use effect::Effect;
pub use hostnames::is_hostname;
pub use hostnames::{HOSTNAMES_TABLE, Hostnames, SERVES_MAX};
pub use node::{AGENTS_CHANNEL, Node};
pub use reservations::{Expired, ReservationRequest};

/// The built-in driver's name, which is the type of the networks whose data path Weft itself sets
/// up.
pub const NETWORK_TYPE: &str = Definition::OVERLAY;
/// The built-in IPAM driver's name in a network's definition.
pub const IPAM: &str = "weft";
/// The table of endpoint names. Key: a name. Value: the endpoint's id as text. A new endpoint
/// cannot take a name while any node has an entry for that name.
pub const NAMES_TABLE: &str = "endpoint_names";
