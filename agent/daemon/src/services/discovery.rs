//! Service discovery: DNS records, services and their health checks.
//!
//! The DNS server is a separate process (`weft-agent-dns`), which also writes each container's load
//! balancing rules. These components supply its data.

mod balancing;
mod dns_sync;
mod health_checks;
mod port_checks;
mod services;
pub(crate) mod singles;
mod standby;

pub(crate) use balancing::Balancing;
pub(crate) use dns_sync::DnsSync;
pub(crate) use health_checks::HealthChecker;
pub(crate) use services::{Services, monitored, without_pending_tasks};
pub(crate) use standby::reset_standby_connections;
