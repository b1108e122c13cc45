//! The planner, which turns networks, endpoints and peers into kernel operations without any I/O.
//!
//! [`Planner`] does no I/O. After each call, drain its operations with [`Planner::poll_output`] and
//! execute them in order: on Linux with `weft-datapath`, in tests with [`fake_kernel`]. The
//! kernel state is read back as [`observed::Observed`], and [`Planner::reconcile`] returns the
//! operations that repair any drift.
//!
//! This example creates a network and joins an endpoint to a container's namespace, which emits the
//! operations that build the network:
//!
//! ```
//! use std::collections::BTreeMap;
//! use weft_api::{Definition, EndpointId, Mac, NetworkId, NodeId, Stamp, Subnet, Vni};
//! use weft_planner::op::KernelOp;
//! use weft_planner::{Addresses, DefaultRoute, Host, Planner, Sandbox};
//!
//! let node = NodeId::from_bytes([1; 16]);
//! let vtep = "192.0.2.1".parse()?;
//! let mut planner = Planner::new(Host { node, vtep, vxlan_port: 4789, uplink_mtu: 1500 });
//!
//! let (network, endpoint) = (NetworkId::from_bytes([2; 16]), EndpointId::from_bytes([3; 16]));
//! let stamp = Stamp { lamport: 1, node };
//! planner.create_network(&Definition {
//!     id: network,
//!     name: "blue".into(),
//!     driver: "overlay".into(),
//!     ipam: "weft".into(),
//!     subnets: vec![Subnet {
//!         pool: "10.1.0.0/24".parse()?,
//!         gateway: Some("10.1.0.1".parse()?),
//!         range: None,
//!         auxiliary: BTreeMap::new(),
//!         vni: Vni::new(8_388_608)?,
//!     }],
//!     options: BTreeMap::new(),
//!     mtu: None,
//!     internal: true,
//!     stamp,
//! })?;
//! planner.create_endpoint(network, endpoint, Addresses {
//!     v4: Some("10.1.0.2/24".parse()?),
//!     v6: None,
//!     mac: "02:42:0a:01:00:02".parse::<Mac>()?,
//!     stamp,
//!     replaces: None,
//! })?;
//! assert_eq!(planner.poll_output(), None, "nothing is built before the first join");
//!
//! // The result is the record to publish to other nodes.
//! let _record = planner.join(network, endpoint, Sandbox {
//!     path: "/run/netns/web".into(),
//!     ifname: "eth0".into(),
//!     routes: Vec::new(),
//!     default_route: DefaultRoute::Gateway,
//! })?;
//! let first = planner.poll_output();
//! assert!(matches!(first, Some(KernelOp::EnsureNamespace { .. })));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod access;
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

pub use endpoint::{Addresses, ContainerEnd, DefaultRoute, Sandbox};
pub use error::{PlanError, Refusal};
pub use holders::conflict_winner;
pub use network::{Network, gateway_mac};
pub use op::HandOver;
pub use peer_db::{Claimant, Conflict, Subject};
pub use planner::encryption::EncryptionPlan;
pub use planner::presence::{FailedHosts, Presence};
pub use planner::{Counters, Event, Host, LocalEndpoint, Planner};
pub use reconcile::{Drift, Kind, Repair, SyncState};
pub use record::{PEER_TABLE, PeerRecord, RECORD_BYTES_MAX, RecordError, decode_table_entry};

/// The maximum number of remote endpoints per network.
pub const PEERS_MAX: usize = 1 << 17;
