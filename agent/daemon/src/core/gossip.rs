//! The gossip transport: datagrams over UDP, streams over TCP.

pub mod noise;
pub mod redemption;
pub mod streams;
