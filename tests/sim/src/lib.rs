//! Seeded simulators that run the production state machines in virtual time.

pub mod cluster;
pub mod nodes;
pub mod paths;
pub mod targets;

// Cargo would report it as unused, because only the benchmark needs it.
#[cfg(feature = "criterion")]
use criterion as _;
