//! Seeded simulators that run the production state machines in virtual time.

pub mod cluster;
pub mod nodes;
pub mod paths;
pub mod targets;
