//! The daemon behind `weft agent`. [`app::App`] creates and runs its components.
//!
//! This crate is internal. `weft-agent` re-exports the items that are released.

pub mod app;
mod cluster;
pub mod control;
pub mod core;
pub mod diagnostics;
pub mod docker;
pub mod drivers;
mod endpoints;
mod engine;
mod failover;
pub mod host;
mod networks;
mod peer_calls;
mod policies;
pub mod runtime;
mod services;
