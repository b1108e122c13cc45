//! The evaluation logic of `weft doctor` and `weft trace`, and the probes that these commands send.
//!
//! This crate is internal. `weft-agent` re-exports the items that are released.

pub mod doctor;
pub mod health;
pub mod name_rules;
pub mod other_clusters;
pub mod outcomes;
pub mod peer_messages;
pub mod ping;
pub mod probe;
pub mod stall;
pub mod terms;
pub mod trace;
