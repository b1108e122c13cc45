//! The eBPF load balancer, as clients and servers observe it.

mod fixture;
mod flows;
mod outages;
mod restarts;
mod retries;
mod translation;
