//! Cluster-wide allocation of addresses, pool blocks and VNIs, without a coordinator.
//!
//! Each address of a space ([`Space`]) is owned by one node at a time, and only that node allocates
//! or transfers the address. [`Ipam`] is a pure state machine: call one `handle_*`, `on_*` or
//! request method, call [`Ipam::poll_output`] until it returns `None` (a drain), then sleep until
//! [`Ipam::poll_timeout`].
//!
//! Durability rule: [`Output::Persist`] and [`Output::Record`] precede the outputs that depend on
//! them. During the drain, the caller merges
//! each emitted record into its copy of these records, and commits all writes of the drain,
//! including the records, in one transaction. Only then does the caller act on [`Output::Message`],
//! [`Output::Done`] and the other outputs.
//!
//! The first node of a cluster creates a network and allocates an address for an endpoint:
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::time::Instant;
//! use weft_api::{Definition, EndpointId, NetworkId, NodeId, Stamp, Subnet, Vni};
//! use weft_ipam::{Config, Granted, Ipam, Output, Purpose, Request, Space, Ticket, Want};
//!
//! let (node, now) = (NodeId::from_bytes([1; 16]), Instant::now());
//! let mut ipam = Ipam::new(Config::new(node, [7; 32]), [], [], now)?;
//! ipam.on_ready(now);
//!
//! let pool = "10.1.0.0/24".parse()?;
//! let network = NetworkId::from_bytes([2; 16]);
//! let subnet = Subnet {
//!     pool,
//!     gateway: Some("10.1.0.1".parse()?),
//!     range: None,
//!     auxiliary: BTreeMap::new(),
//!     vni: Vni::new(8_388_608)?,
//! };
//! let definition = Definition {
//!     id: network,
//!     name: "blue".into(),
//!     driver: "overlay".into(),
//!     ipam: "weft".into(),
//!     subnets: vec![subnet],
//!     options: BTreeMap::new(),
//!     mtu: None,
//!     internal: false,
//!     stamp: Stamp { lamport: 1, node },
//! };
//! ipam.on_definition(&definition, now);
//!
//! let purpose = Purpose::Endpoint(EndpointId::from_bytes([3; 16]));
//! let space = Space::Subnet { network, pool };
//! let request = Request { space, want: Want::Serial, within: None, purpose };
//! ipam.request(Ticket(1), request, now);
//! let mut done = None;
//! while let Some(output) = ipam.poll_output() {
//!     if let Output::Done { result, .. } = output {
//!         done = Some(result);
//!     }
//! }
//! assert_eq!(done, Some(Ok(Granted::Address("10.1.0.2/24".parse()?))));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

// A refused write must not pass as a success. `clippy.toml` also disallows `drop`.
#![cfg_attr(
    not(test),
    deny(let_underscore_drop, clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

mod allocation;
mod codec;
mod error;
mod interval;
mod machine;
mod message;
mod output;
mod pool;
mod ranges;
mod record;
mod request;
mod space;

pub use allocation::is_released;
pub use allocation::join_allocations;
pub use error::{Error, RestoreError, Shortage};
pub use machine::{Config, Counters, Holding, Ipam, Local};
pub use output::{Alarm, Output, Reason, RecordKind};
pub use ranges::{JoinError, Span, join_ranges, read_ranges};
pub use record::is_own_record;
pub use request::{Block, BlockWant, Granted, Purpose, Request, ReturnReason, Ticket, Want};
pub use space::{BlockPool, ClusterPools, Space};
