//! The Prometheus metrics: their definitions (`families`), the scrape response (`exposition`), and
//! the latency of Docker and CNI calls (`calls`). `diagnostics/metrics.rs` collects the values for
//! each scrape.

mod calls;
mod exposition;
pub mod families;

pub(crate) use calls::Calls;
pub(crate) use exposition::Page;
