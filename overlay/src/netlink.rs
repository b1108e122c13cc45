//! Executes kernel operations and reads the kernel state.
//!
//! There is one file per kind of kernel object and one function per action. Each function documents
//! the equivalent `ip`, `bridge` or `nft` command; these programs are never run.
//!
//! A [`Connection`] is bound to one network namespace, because its socket is opened by a thread
//! inside that namespace. A connection has one request in flight at a time, so netlink dumps never
//! overlap.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "the packet libraries' enums are non-exhaustive, and most variants are irrelevant"
)]

pub mod address;
pub mod announce;
mod balancer;
pub mod blocking_routes;
mod bpf;
pub mod bridge;
mod codec;
pub mod connection;
pub mod egress;
pub mod endpoint;
pub mod error;
pub mod executor;
pub mod exempt_addresses;
pub mod fast_path;
pub mod fdb;
mod flood_lists;
#[doc(hidden)]
pub mod host_paths;
pub mod link;
pub mod namespace;
pub mod neigh;
pub mod neighbour_tables;
pub mod nft;
mod observe;
mod peer_hosts;
mod policy;
mod port_filter;
mod ports;
pub mod probe;
pub mod qdisc;
pub mod reply_routes;
mod return_path;
pub mod route;
pub mod rule;
pub mod sandbox;
pub mod sysctl;
mod tc;
pub mod traffic;
pub mod uplink;
pub mod veth;
pub mod vxlan;
pub mod watch;
pub mod wireguard;

pub use crate::compat::netlink::*;
pub use connection::Connection;
pub use error::NetlinkError;
pub use executor::Executor;
pub use namespace::Namespace;
pub use observe::observe_network;
