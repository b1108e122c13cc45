//! The gossip-replicated table store: a state machine without sockets, clocks, files or tasks.
//!
//! To drive it, call one `handle_*` method (or any other method that takes `now`), call
//! [`NetworkDb::poll_output`] until it returns `None`, then sleep until
//! [`NetworkDb::poll_timeout`]. Commit every [`Output::Persist`] of that batch in one fsynced
//! transaction before executing any of its other outputs.
//!
//! Nodes replicate two kinds of state. **Records** (network definitions, address ranges, removed
//! nodes) are stored on disk by all nodes. **Entries** of tables belong to the node that wrote
//! them, and are replicated to the nodes attached to their network. Anything that must be unique in
//! the cluster is created by a proposal that all nodes must accept ([`NetworkDb::define`]).
//! `docs/design/protocol.md` specifies the messages.
//!
//! A single node attaches to a network, writes an entry and reads it back:
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::time::Instant;
//! use weft_api::{Boot, ClusterId, NetworkId, NodeId};
//! use weft_networkdb::{Config, Key, KeyRing, Limits, NetworkDb, Output, Timing};
//!
//! let now = Instant::now();
//! let config = Config {
//!     cluster: ClusterId::from_bytes([1; 16]),
//!     node: NodeId::from_bytes([2; 16]),
//!     boot: Boot { counter: 1, nonce: 77 },
//!     name: "one".to_owned(),
//!     advertise: "192.0.2.1:7950".parse()?,
//!     keys: KeyRing::new(1, Key::from_bytes([3; 32])),
//!     seed: [4; 32],
//!     joins: BTreeMap::new(),
//!     limits: Limits::default(),
//!     timing: Timing::default(),
//! };
//! let mut db = NetworkDb::new(config, Vec::new(), now)?;
//! let network = NetworkId::from_bytes([5; 16]);
//! db.attach(network, now)?;
//! db.create_entry(network, "names", "www", b"10.1.0.2".to_vec(), now)?;
//!
//! let (mut writes, mut rest) = (Vec::new(), Vec::new());
//! while let Some(output) = db.poll_output() {
//!     match output {
//!         Output::Persist(write) => writes.push(write),
//!         other => rest.push(other),
//!     }
//! }
//! // Commit `writes` here, then execute `rest`.
//! assert!(!writes.is_empty());
//! let entry = db.entry(network, "names", "www").expect("it was just written");
//! assert_eq!(&*entry.value, b"10.1.0.2");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

// A refused write must not pass as a success. `clippy.toml` also disallows `drop`.
#![cfg_attr(
    not(test),
    deny(let_underscore_drop, clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

mod config;
mod db;
mod keys;
mod membership;
mod output;
mod proposals;
pub mod quorum;
pub mod records;
pub mod sync;
pub mod table;
mod times;
pub mod watch;
mod wire;

pub use config::{Config, Limits, Timing};
pub use db::History;
pub use db::Symptoms;
pub use db::{KeyRole, KeyStatus, NetworkDb, RetireError, Snapshot};
pub use db::{is_own_record, readmission_key, report_rejected_keys};
pub use keys::{Fingerprint, Key, KeyRing};
pub use membership::eviction::{Eviction, EvictionStep};
pub use membership::identity::FIRST_RENEWAL;
pub use membership::markers::{Markers, ProbeReply};
pub use membership::probing::Probing;
pub use membership::roster::stored_member;
pub use output::{
    Bound, Counters, JoinRefusal, Member, MemberEvent, MemberState, Outdated, Output, Reason,
    RestoreError, RolledBackBy, StreamId, StreamInput,
};
pub use proposals::{Origin, Outcome, ProposalBody, ProposalError, ProposalId, Reach};
pub use records::store::Store as RecordStore;
pub use records::{Join, JoinError, Joined, RecordError, RecordKind};
pub use table::{Cause, Change, Entry, TableError, TableEvent};
pub use times::DurationHistogram;
pub use watch::{WatchFilter, WatchId};

/// The network option that holds the id of the Swarm network for which a network was created.
/// Attached nodes do not block the deletion of such a network (ADR 39).
pub const SWARM_NETWORK_OPTION: &str = "weft.swarm.network";

/// The option that marks a network that is created and deleted on behalf of container engines.
pub const MADE_BY_OPTION: &str = "weft.made_by";
