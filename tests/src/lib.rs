//! Namespace testbed and end-to-end suites.

pub mod callers;
pub mod encrypted;
pub mod failover;
pub mod frames;
pub mod fuzz;
pub mod junk;
pub mod live_encryption;
pub mod policy_suite;
pub mod seeds;
pub mod testbed;
pub mod third_party;
pub mod transcript;

pub use weft_sim::{cluster, nodes, targets};
