//! The coordination with a Docker Engine, without I/O or a clock (ADR 69).
//!
//! [`engine::Follower`] turns the engine's events and responses into a [`engine::Snapshot`]. All
//! decisions read a snapshot and the node's `State`, so the order in which they start does not
//! matter. A decision that needs a reading newer than something it saw in the cluster requests one.
//! Only [`coordinator`] and [`labels`] apply the decisions' results to the `Node`.

// A refused write must not pass as a success. `clippy.toml` also disallows `drop`.
#![cfg_attr(
    not(test),
    deny(let_underscore_drop, clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

pub mod coordinator;
pub mod engine;
pub mod identity;
pub mod labels;
pub mod names;
pub mod orphans;
pub mod plan;
mod project_names;
pub mod provisioning;
pub mod swarm;
