//! Weft's shared types and traits: ids, drivers, IPAM, discovery, control messages and errors.
//!
//! This crate performs no I/O. The crates `networkdb`, `ipam`, `overlay` and `agent` communicate
//! only through these types:
//!
//! - [`id`] and [`definition`]: identifiers and network definitions;
//! - [`driver`] and [`ipam`]: libnetwork's interfaces for network and IPAM drivers;
//! - [`control`]: the messages on the agent's control socket;
//! - [`plugin`]: Docker's plugin protocol;
//! - [`store`]: durable writes, represented as data;
//! - [`error`]: the error kinds that all interfaces share.
//!
//! To receive a table's events, a driver registers the table while it creates a network. This works
//! only for drivers with global data scope:
//!
//! ```
//! use weft_api::NetworkId;
//! use weft_api::driver::{NetworkInfo, NetworkRegistration, ObjectType, Scope};
//!
//! let network: NetworkId = "1356c2ad2989e0d745e94f183a7cf136".parse()?;
//! assert_eq!(network.to_string(), "1356c2ad2989e0d745e94f183a7cf136");
//!
//! let mut registration = NetworkRegistration::new(Scope::Global);
//! registration.table_event_register("overlay_peer_table", ObjectType::Endpoint)?;
//! assert!(registration.tables().contains_key("overlay_peer_table"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod access;
pub mod cidr;
pub mod control;
pub mod definition;
pub mod discovery;
pub mod driver;
pub mod error;
pub mod id;
pub mod ipam;
pub mod mesh;
pub mod plugin;
pub mod ranking;
pub mod store;

pub use definition::{Definition, Stamp, Subnet};
pub use error::{Error, Kind};
pub use id::{Boot, ClusterId, EndpointId, Mac, NetworkId, NodeId, ParseIdError, Vni};
pub use store::{Space, Write};
