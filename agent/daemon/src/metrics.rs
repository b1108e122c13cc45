//! Metrics for Prometheus.
//!
//! What the agent counts anyway is read when somebody asks (`controller/metrics.rs`); only how long
//! calls of engines and CNI runtimes take is noted as they come (`calls.rs`). `families` has every
//! metric there is.

mod calls;
pub mod families;
mod page;

pub(crate) use calls::Calls;
pub(crate) use page::Page;
