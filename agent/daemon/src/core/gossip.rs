//! The gossip transport: datagrams over UDP, streams over TCP.

pub(crate) mod address_probe;
pub mod noise;
pub mod redemption;
pub(crate) mod routes;
pub mod streams;
