//! The CNI plugin `weft-cni` with real agents: every command, chains with the reference plugins,
//! and failures.

mod chain;
mod commands;
mod failures;
mod last_release;
