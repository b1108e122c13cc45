//! One cluster node as a single state machine without I/O or a clock: replicated data (networkdb),
//! address allocation (ipam) and the local endpoints.
//!
//! The agent's core and the simulator drive [`Node`] in the same way: feed one input, drain
//! [`Node::poll_effect`] until it returns `None`, commit every [`Effect::Persist`] of the drain in
//! one transaction, then act on the other effects. A call's changes to all three parts therefore
//! become durable atomically.
//!
//! The node decodes the replicated [`records`] into its [`State`]. The features, such as [`access`]
//! and [`policies`], are functions that read this state and return writes.

// A refused write must not pass as a success. `clippy.toml` also disallows `drop`.
#![cfg_attr(
    not(test),
    deny(let_underscore_drop, clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

pub mod access;
pub mod backend_reports;
pub mod boot;
pub mod catalog;
mod codec;
mod config;
pub mod conflicts;
mod declaration;
mod effect;
pub mod encryption;
pub mod endpoints;
pub mod host_routes;
mod hostnames;
pub mod labels;
pub mod limits;
pub mod mesh;
pub mod migrations;
mod node;
pub mod origin;
pub mod paths;
pub mod peers;
pub mod policies;
pub mod projects;
pub mod reachability;
pub mod records;
pub mod release;
mod service;
pub mod services;
mod state;
pub mod swarm;
pub mod tunnel_ends;

use weft_api::Definition;

pub use config::{NodeConfig, RestoreError};
pub use declaration::{DECLARATIONS_TABLE, STOPPING_TABLE};
pub use effect::Effect;
pub use hostnames::is_hostname;
pub use hostnames::{HOSTNAMES_TABLE, Hostnames, SERVES_MAX};
pub use node::{AGENTS_CHANNEL, Expired, Node, Observation, ReservationRequest, first_host};
pub use state::{QuorumStatus, State};

/// The built-in driver's name, which is the type of the networks whose data path Weft itself sets
/// up.
pub const NETWORK_TYPE: &str = Definition::OVERLAY;
/// The built-in IPAM driver's name in a network's definition.
pub const IPAM: &str = "weft";
/// The table of endpoint names. Key: a name. Value: the endpoint's id as text. A new endpoint
/// cannot take a name while any node has an entry for that name.
pub const NAMES_TABLE: &str = "endpoint_names";
