//! The network side of an agent: datagrams over UDP, streams over TCP.

pub(crate) mod foreign;
mod handshakes;
pub mod noise;
pub mod streams;
