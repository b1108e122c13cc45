//! What all components use: errors, locks, time, settings, the event journal and task supervision.

pub(crate) mod boot;
pub(crate) mod clock;
pub(crate) mod cloned;
pub(crate) mod connection_slots;
pub(crate) mod errors;
pub mod journal;
pub(crate) mod locks;
pub(crate) mod migrations;
pub mod panics;
pub(crate) mod readiness;
pub(crate) mod settings;
pub(crate) mod supervisor;
pub(crate) mod type_erasure;
