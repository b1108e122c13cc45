//! Collects the data for `weft doctor`, `trace`, `ping`, `events`, `traffic` and the metrics.
//!
//! These components read the other components, the kernel and other agents. The rules that evaluate
//! their observations are in `weft-agent-diagnostics`.

mod added_addresses;
mod directory;
mod docker_networks;
mod doctor;
mod events;
mod metrics;
mod monitor;
mod outcomes;
mod trace;
mod traffic;
mod tunnels;

pub(crate) use directory::Listings;
pub(crate) use docker_networks::EngineWaiter;
pub use doctor::kernel;
pub(crate) use doctor::{Doctor, HostPaths};
pub(crate) use events::Events;
pub(crate) use metrics::{Metrics, server::MetricsServer};
pub(crate) use monitor::Monitor;
pub(crate) use outcomes::Outcomes;
pub use trace::offline::OfflineTracer;
pub(crate) use trace::{Tracer, ends::local_endpoints};
pub(crate) use traffic::TrafficMeter;
pub(crate) use tunnels::{Prober, find_member};
