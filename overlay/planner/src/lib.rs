//! The planner, which turns networks, endpoints and peers into kernel operations without any I/O.
//!
//! This crate is internal. `weft-overlay` re-exports its public items, and has an example.

pub mod access;
#[cfg(not(weft_program_only))]
mod compat;
mod endpoint;
mod error;
pub mod fake_kernel;
mod holders;
pub mod mesh;
pub mod mtu;
pub mod names;
mod network;
mod notify;
pub mod observed;
pub mod op;
mod peer_db;
mod planner;
pub mod publish;
mod reconcile;
mod record;
mod released_addresses;
mod segment;
pub mod wireguard;

#[cfg(not(weft_program_only))]
pub use compat::{FarEnd, Knowledge};
pub use endpoint::{Addresses, ContainerEnd, DefaultRoute, Sandbox};
pub use error::{PlanError, Refusal};
#[doc(hidden)]
pub use holders::conflict_winner;
pub use network::{Network, gateway_mac};
pub use op::HandOver;
pub use peer_db::{Claimant, Conflict, Subject};
#[doc(hidden)]
pub use planner::encryption::EncryptionPlan;
pub use planner::presence::{FailedHosts, Presence};
pub use planner::{Counters, Event, Host, LocalEndpoint, Planner};
pub use reconcile::{Drift, Kind, Repair, SyncState};
pub use record::{PEER_TABLE, PeerRecord, RECORD_BYTES_MAX, RecordError, decode_table_entry};

/// The maximum number of remote endpoints per network.
pub const PEERS_MAX: usize = 1 << 17;
