//! The health of services and address pools, and the events for its changes. No I/O.

pub mod pools;
pub mod services;
pub mod tracker;
