//! Tests of the agent's overlay driver on the real kernel.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bed;
mod handover;
mod published;
mod repair;
