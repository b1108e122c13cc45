//! Sends and answers the probes between hosts. Failover uses their results, and `weft doctor` and
//! `weft trace` send further probes to explain a fault.

pub mod host_probe;
pub mod paths;
pub mod tunnels;
