//! The daemon behind `weft agent`. [`app::App`] creates and runs its components.
//!
//! This crate is internal. `weft-agent` re-exports the items that are released.

mod access;
mod api;
pub mod app;
mod boot;
#[doc(hidden)]
pub mod compat;
pub mod control;
pub mod controller;
pub mod core;
pub mod diagnostics;
mod discovery;
mod dns_state;
pub mod docker;
mod enforcer;
mod engine_api;
mod errors;
mod firewalld;
pub mod gossip;
pub mod host_routes;
pub mod identity;
pub mod ipam_driver;
pub mod journal;
mod locks;
pub mod metrics;
pub mod overlay_driver;
pub mod panics;
pub mod plugins;
mod policies;
pub mod registry;
pub mod state_guard;
pub mod store;
mod supervisor;
mod third_party;
pub mod tunnel_keys;
