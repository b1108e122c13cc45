//! The schema of the cluster-wide records, and their decoded state.
//!
//! No other module names a record's kind or tag, or reads its bytes. Peers hash those bytes, so
//! each codec keeps writing the released form, and reads every earlier one.
//!
//! | Kind | Key | Value | Written by |
//! | --- | --- | --- | --- |
//! | `DEFINITION`, `DELETED` | Network | A network, or its deletion | `networkdb` |
//! | `LEFT`, `FORGOTTEN` | Node | A node's departure | `networkdb` |
//! | `KEYS`, `KEY_USE` | None; node | Key rotations, and each node's keys | `networkdb` |
//! | `ARCHIVING` | None | The switch to the archive | Any node |
//! | `ARCHIVED_NETWORKS`, `ARCHIVED_RECORDS` | Page | Old removals | `networkdb` |
//! | `RANGES`, `ALLOCATION` | Address space | Its owners, and reserved addresses | `ipam` |
//! | `HOST_ROUTES` | Node | [`HostRoutes`] | That node |
//! | `TUNNEL_END` | Node | [`TunnelRecord`] | That node |
//! | `POLICY` | Network and name | [`PolicyRecord`] | Any node |
//! | `ACCESS` | Network, tag and key | One [`Table`] of [`Records`] for each tag | See the table |
//!
//! A new kind of record is one line in the list of tables below. Peers that do not know its tag
//! store and forward the record without reading it.

mod access;
mod endpoint;
mod host_routes;
mod joins;
mod key;
mod policy;
mod services;
mod table;
#[cfg(test)]
mod tests;
mod tunnel;
mod write;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{Definition, NetworkId, NodeId, Stamp};
use weft_collections::{Shared, SortedMap};
use weft_names::{Project, ProjectNames};
use weft_networkdb::{NetworkDb, RecordKind, RecordStore};

pub use self::access::{
    ClosedPorts, ContainerPorts, Exposure, NamedExposure, PortEdit, PortRefusal, Published,
};
pub(crate) use self::endpoint::{DIALLED_MAX, ENDPOINTS_MAX, LOCAL_MAX};
pub use self::endpoint::{Endpoint, Origin};
pub use self::host_routes::{HostRoutes, Reach};
pub use self::joins::all_joins;
pub(crate) use self::joins::{for_ipam, ipam_ranges, ipam_records};
pub use self::key::{BY_NAME, Key};
pub use self::policy::{PolicyRecord, Version};
pub use self::services::{
    Assignment, ModeRecord, NamesSource, Ownership, ServiceHashes, Settings, SingleId, SwarmService,
};
pub use self::table::Table;
pub use self::tunnel::{
    Announcement, Declaration, EncryptedEnd, EngineRole, EngineStatus, Extension, TunnelOverflow,
    TunnelRecord,
};
pub use self::write::{RecordWrite, Writes};

/// Whose removal drops a record on every node.
///
/// All nodes must drop the same records, or their hashes differ for ever. So a kind that the
/// previous release does not know must not have the owner [`Self::Node`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The node in the key, and the network in the key if there is one.
    Node,
    /// The network in the key. A record under [`BY_NAME`] stays until a write removes it.
    Network,
    /// Nobody. The record stays until a write removes it.
    Cluster,
}

/// Declares each table as `FIELD, CHANGE = TAG: KEY => VALUE, OWNER;`. The tags are the values of
/// an enum, so a repeated tag does not compile.
macro_rules! schema {
    ($($(#[doc = $doc:literal])+
        $field:ident, $name:ident = $tag:literal: $key:ty => $value:ty, $owner:ident;)+
    ) => {
        #[repr(u8)]
        enum Tag {
            $($name = $tag,)+
        }

        /// The decoded records. A clone is a snapshot.
        #[derive(Debug, Clone, PartialEq)]
        pub struct Records {
            /// Each node's tunnel ports, key and declaration.
            pub tunnels: Shared<SortedMap<NodeId, Arc<TunnelRecord>>>,
            /// Each host's routes.
            pub host_routes: Shared<SortedMap<NodeId, Arc<HostRoutes>>>,
            /// The policies, including removed ones, by network and name.
            pub policies: Shared<SortedMap<(NetworkId, String), PolicyRecord>>,
            /// Whether any address range has an owner. A node that is about to join knows none.
            pub has_ranges: bool,
            $($(#[doc = $doc])+ pub $field: Table<$key, $value>,)+
        }

        /// The key of a record that was written or dropped.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Change {
            /// A node has left or was removed.
            Departure,
            /// A page of the archive.
            Archive,
            /// The owners of a network's addresses, or with `None` of the VNIs and default pools.
            Ranges(Option<NetworkId>),
            /// A network's reserved addresses.
            Allocation(Option<NetworkId>),
            /// See [`Records::tunnels`].
            Tunnel(NodeId),
            /// See [`Records::host_routes`].
            HostRoutes(NodeId),
            /// See [`Records::policies`].
            Policy((NetworkId, String)),
            $($(#[doc = $doc])+ $name($key),)+
        }

        impl Default for Records {
            fn default() -> Self {
                Self {
                    tunnels: Shared::default(),
                    host_routes: Shared::default(),
                    policies: Shared::default(),
                    has_ranges: false,
                    $($field: Table::new(Tag::$name as u8),)+
                }
            }
        }

        impl Records {
            fn follow_table(&mut self, subject: &[u8], state: Option<&[u8]>) -> Option<Change> {
                let (network, tag, key) = key::split(subject)?;
                match tag {
                    $($tag => self.$field.follow(network, key, state).map(Change::$name),)+
                    _ => None,
                }
            }
        }

        impl Change {
            /// Returns the network of a record in a [`Table`], which can be [`BY_NAME`].
            pub fn network_of_table(&self) -> Option<NetworkId> {
                match self {
                    Self::Departure
                    | Self::Archive
                    | Self::Ranges(_)
                    | Self::Allocation(_)
                    | Self::Tunnel(_)
                    | Self::HostRoutes(_)
                    | Self::Policy(_) => None,
                    $(Self::$name(key) => Some(key.network()),)+
                }
            }
        }

        const fn owner_of(tag: u8) -> Option<Owner> {
            match tag {
                $($tag => Some(Owner::$owner),)+
                _ => None,
            }
        }
    };
}

schema! {
    /// The hosts on which a network is exposed (ADR 41).
    exposures, Exposure = b'h': (NetworkId, NodeId) => Exposure, Node;
    /// A host's exposure under the network's name, for the next network of that name (ADR 50).
    named_exposures, NamedExposure = b'w': (NodeId, String) => NamedExposure, Node;
    /// The networks that their Swarm has removed.
    removed_by_swarm, RemovedBySwarm = b'r': NetworkId => bool, Network;
    /// The networks to which `--docker` was added after their creation (ADR 61).
    added_docker, AddedDocker = b'd': NetworkId => bool, Network;

    /// The published ports, by [`record_key`](crate::access::record_key).
    published, Published = b's': (NetworkId, String) => Published, Network;
    /// Each node's last command that changed a record of published ports.
    port_edits, PortEdit = b'e': (NetworkId, NodeId, String) => PortEdit, Node;
    /// The refusals of labels' ports, by the service's name and its containers' origin (ADR 73).
    port_refusals, PortRefusal = b'u': (NetworkId, String) => PortRefusal, Network;
    /// The published ports that a node could not open.
    closed_ports, ClosedPorts = b'c': (NetworkId, NodeId, String) => ClosedPorts, Node;
    /// The ports that a node's containers publish themselves, in numbered parts (ADR 53).
    container_ports, ContainerPorts = b'p': (NetworkId, NodeId, u16) => ContainerPorts, Node;
    /// The addresses of each host.
    host_addresses, HostAddresses = b'a': NodeId => BTreeSet<IpAddr>, Node;
    /// What does not fit into a node's tunnel record.
    tunnel_overflow, TunnelOverflow = b't': NodeId => TunnelOverflow, Cluster;

    /// The services that labels have created, by [key](crate::services::scoped::Scope::key).
    service_settings, ServiceSettings = b'l': (NetworkId, String) => Settings, Network;
    /// Whether a command has made a service prefer the backends on the client's host.
    local_first, LocalFirst = b'n': (NetworkId, String) => bool, Network;
    /// The project that has taken a service from the time when the network shared its names.
    assignments, Assignment = b'o': (NetworkId, String) => Assignment, Network;
    /// The owner of each single service (ADR 94).
    single_owners, SingleOwner = b'i': (NetworkId, SingleId) => Ownership, Network;
    /// The name of each node that has become a single service's owner since the last command.
    single_claims, SingleClaim = b'j': (NetworkId, NodeId, SingleId) => String, Network;
    /// A Swarm's services, in numbered buckets (ADR 52).
    swarm_services, SwarmServices = b'v': (NetworkId, u8) => Vec<SwarmService>, Network;
    /// The hashes of the labels in a bucket of Swarm services (ADR 95).
    swarm_label_hashes, SwarmLabelHashes = b'V': (NetworkId, u8) => ServiceHashes, Network;

    /// The mode of each network name, and under the empty name the cluster's default (ADR 93).
    name_modes, NameMode = b'm': String => ModeRecord, Cluster;
    /// The names that each project has.
    project_names, ProjectNames = b'P': (NamesSource, Project) => ProjectNames, Network;

    /// The stamp of a policy's edit that was lost with its network, by the key of its copy.
    lost_policies, LostPolicy = b'x': String => Stamp, Cluster;
    /// The network names that have policies, and that Weft has derived from an id in Docker.
    generated_names, GeneratedName = b'g': String => bool, Cluster;

    /// The network names that require encryption. The empty name makes it the default (ADR 99).
    encryption_required, EncryptionRequired = b'E': String => bool, Cluster;
    /// The names of the unfinished `weft network encrypt` commands, or the empty name for `--all`.
    encryption_unfinished, EncryptionUnfinished = b'U': String => bool, Cluster;
    /// Under the empty name, the operator's choice of an unencrypted cluster (ADR 106).
    plaintext_chosen, PlaintextChosen = b'C': String => bool, Cluster;
}

impl Records {
    /// Decodes all records of a database.
    pub fn load(db: &NetworkDb) -> Self {
        use RecordKind as Kind;
        let mut records = Self::default();
        for kind in [Kind::RANGES, Kind::HOST_ROUTES, Kind::TUNNEL_END, Kind::POLICY, Kind::ACCESS]
        {
            for (subject, _) in db.records(kind) {
                records.follow(db, kind, subject);
            }
        }
        records
    }

    /// Decodes the record that one of the database's disk writes has changed.
    pub(crate) fn follow_write(
        records: &mut Shared<Self>,
        db: &NetworkDb,
        write: &weft_api::Write,
    ) -> Option<Change> {
        let (kind, subject) = RecordStore::changed_by(write)?;
        records.follow(db, kind, subject)
    }

    fn follow(&mut self, db: &NetworkDb, kind: RecordKind, subject: &[u8]) -> Option<Change> {
        let state = db.record(kind, subject);
        let node = || subject.try_into().ok().map(NodeId::from_bytes);
        match kind {
            RecordKind::LEFT | RecordKind::FORGOTTEN => Some(Change::Departure),
            RecordKind::ARCHIVED_NETWORKS | RecordKind::ARCHIVED_RECORDS => Some(Change::Archive),
            RecordKind::RANGES => {
                self.has_ranges = db.records(kind).next().is_some();
                Some(Change::Ranges(weft_ipam::Space::network_of(subject)))
            }
            RecordKind::ALLOCATION => {
                Some(Change::Allocation(weft_ipam::Space::network_of(subject)))
            }
            RecordKind::HOST_ROUTES => {
                let routes = state.and_then(|bytes| HostRoutes::decode(bytes).ok());
                replace(&mut self.host_routes, node()?, routes.map(Arc::new));
                node().map(Change::HostRoutes)
            }
            RecordKind::TUNNEL_END => {
                let tunnel = state.and_then(TunnelRecord::decode);
                replace(&mut self.tunnels, node()?, tunnel.map(Arc::new));
                node().map(Change::Tunnel)
            }
            RecordKind::POLICY => {
                let key = policy::parse_subject(subject)?;
                let policy = state.and_then(|bytes| PolicyRecord::decode(bytes).ok());
                replace(&mut self.policies, key.clone(), policy);
                Some(Change::Policy(key))
            }
            RecordKind::ACCESS => self.follow_table(subject, state),
            _ => None,
        }
    }
}

fn replace<K: Ord, V>(map: &mut SortedMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

/// Returns whether a network is unencrypted although its name requires encryption. `networkdb`
/// applies this rule to proposals, so it reads the stored bytes.
pub(crate) fn violates_encryption(store: &RecordStore, network: &Definition) -> bool {
    let subject = || key::subject(Tag::EncryptionRequired as u8, &network.name);
    network.driver == Definition::OVERLAY && store.has_value(RecordKind::ACCESS, &subject())
}

/// Lists the deleted networks that are not archived yet.
pub(crate) fn recently_deleted(db: &NetworkDb) -> impl Iterator<Item = NetworkId> {
    let ids = db.records(RecordKind::DELETED).filter_map(|(id, _)| id.try_into().ok());
    ids.map(NetworkId::from_bytes)
}

/// Returns whether [`recently_deleted`] lists a network.
pub(crate) fn is_recently_deleted(db: &NetworkDb, network: NetworkId) -> bool {
    db.record(RecordKind::DELETED, network.as_bytes()).is_some()
}

/// Returns the size of the largest record of address ranges, in bytes.
pub(crate) fn largest_ranges(db: &NetworkDb) -> usize {
    db.records(RecordKind::RANGES).map(|(_, state)| state.len()).max().unwrap_or_default()
}
