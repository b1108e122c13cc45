//! The gossip transport: datagrams over UDP, streams over TCP.

mod handshakes;
pub mod noise;
pub mod redemption;
pub(crate) mod source;
pub mod streams;
