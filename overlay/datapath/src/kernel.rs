//! Kernel objects, and the netlink sockets that change them.
//!
//! There is one file per kind of kernel object and one function per action. Each function documents
//! the equivalent `ip`, `bridge` or `nft` command; these programs are never run.
//!
//! A connection is bound to one network namespace, because its socket is opened by a thread
//! inside that namespace. A connection has one request in flight at a time, so netlink dumps never
//! overlap.

pub mod address;
pub mod announce;
pub mod bridge;
pub(crate) mod cache;
pub(crate) mod codec;
pub mod connection;
pub mod endpoint;
pub mod error;
pub mod fdb;
pub(crate) mod flood_lists;
pub(crate) mod identifiers;
pub mod link;
pub mod listeners;
pub(crate) mod message;
pub mod multicast_routes;
pub mod namespace;
pub mod neigh;
pub mod neighbour_tables;
pub(crate) mod offloads;
pub(crate) mod peer_hosts;
pub(crate) mod ports;
pub mod probe;
pub mod qdisc;
mod request_socket;
pub mod resets;
pub mod route;
pub mod rule;
pub mod sandbox;
pub mod sysctl;
pub(crate) mod tc;
pub mod traffic;
pub mod veth;
pub mod vxlan;
pub mod wireguard;
