//! The daemon behind `weft agent`. [`app::App`] creates and runs its components.
//!
//! This crate is internal. `weft-agent` re-exports the items that are released.

mod access;
mod addresses;
mod api;
pub mod app;
mod attachments;
mod boot;
mod capacities;
mod catalog;
mod clock;
mod cluster;
#[cfg(not(weft_program_only))]
#[doc(hidden)]
pub mod compat;
mod containers;
pub mod control;
pub mod controller;
pub mod core;
mod definitions;
pub mod diagnostics;
mod discovery;
mod dispatch;
mod dns_state;
pub mod docker;
mod endpoints;
mod enforcer;
mod engine;
mod engine_api;
mod errors;
mod failed_nodes;
mod firewalld;
pub mod gossip;
mod host;
pub mod host_routes;
pub mod identity;
pub mod invitations;
pub mod ipam_driver;
pub mod journal;
mod locks;
pub mod metrics;
mod networks;
mod operations;
pub mod overlay_driver;
pub mod panics;
mod peer_calls;
pub mod plugins;
mod policies;
mod quorum;
mod readiness;
pub mod registry;
mod requests;
mod restore;
mod settings;
pub mod startup;
mod state_guard;
pub mod store;
mod subscriptions;
mod supervisor;
mod tables;
mod third_party;
pub mod tunnel_keys;
mod type_erasure;
