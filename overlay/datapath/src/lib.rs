//! The data path: executes the planner's operations, runs the eBPF programs, and reads the kernel
//! state.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "the packet libraries' enums are non-exhaustive, and most variants are irrelevant"
)]

mod bpf;
mod connections;
pub mod executor;
pub mod filters;
pub mod firewall;
pub mod kernel;
mod observe;
pub mod programs;
pub mod routing;
pub mod watch;

pub use observe::observe_network;
