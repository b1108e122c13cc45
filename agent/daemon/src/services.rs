//! DNS records, load balancing and health checks, and the access of hosts to networks and services.

pub(crate) mod access;
pub(crate) mod discovery;
