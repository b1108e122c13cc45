//! The eBPF load balancer, as clients and servers observe it.

mod fixture;
mod flows;
mod restarts;
mod translation;
