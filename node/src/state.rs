//! Everything that features read about the cluster and about this node.

pub(crate) mod descriptions;
pub(crate) mod entries;
pub(crate) mod mesh;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use weft_api::{NetworkId, NodeId};
use weft_collections::{Shared, SortedMap};
use weft_ipam::Purpose;
use weft_networkdb::{Member, Snapshot};

use self::entries::Entries;
use self::mesh::Mesh;
use crate::catalog::{Catalog, Tracker};
use crate::endpoints::Endpoints;
use crate::peers::PeerTable;
use crate::records::{Declaration, Records};

/// The typed state of one node. It dereferences to the [`Snapshot`] of the members and networks.
///
/// Only the [`Node`](crate::Node) changes it. A feature is a function that reads the state, and
/// returns [`Writes`](crate::records::Writes). A clone is an immutable snapshot that shares its
/// memory with the original, so the agent's tasks read clones.
#[derive(Debug, Clone)]
pub struct State {
    /// The cluster-wide records.
    pub records: Shared<Records>,
    pub(crate) cluster: Snapshot,
    pub(crate) entries: Entries,
    pub(crate) tracker: Tracker,
    pub(crate) endpoints: Endpoints,
    pub(crate) mesh: Shared<Mesh>,
    pub(crate) virtual_ips: Shared<SortedMap<NetworkId, VirtualIps>>,
    pub(crate) quorum: Shared<QuorumStatus>,
    /// The number of records at which commands are refused.
    pub(crate) records_max: usize,
    /// See [`crate::access::revision`].
    pub(crate) revision: u64,
}

/// The addresses that the allocator has reserved for a network's services.
pub(crate) type VirtualIps = Arc<[(IpAddr, Purpose)]>;

/// The state of the quorum, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuorumStatus {
    /// `None` until the quorum is enabled.
    pub voters: Option<BTreeSet<NodeId>>,
    /// Whether more than half of the voters are live.
    pub has_majority: bool,
    /// Whether this disposable node allocates nothing, because the cluster may soon remove it.
    pub is_allocation_paused: bool,
}

impl Deref for State {
    type Target = Snapshot;

    fn deref(&self) -> &Snapshot {
        &self.cluster
    }
}

impl State {
    /// Returns the decoded containers and services.
    pub const fn catalog(&self) -> &Catalog {
        &self.tracker.catalog
    }

    /// Returns the table of peers.
    pub const fn peers(&self) -> &PeerTable {
        &self.tracker.peers
    }

    /// Returns this node's endpoints.
    pub const fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    /// Returns the state of the quorum.
    pub fn quorum_status(&self) -> QuorumStatus {
        QuorumStatus::clone(&self.quorum)
    }

    /// Returns the declaration that a node has published.
    pub fn declaration_of(&self, node: NodeId) -> Declaration {
        self.records.declaration(node).cloned().unwrap_or_default()
    }

    /// Returns whether a member's declaration is that of its agent's current run.
    pub fn has_current_record(&self, member: &Member) -> bool {
        member.id == self.id()
            || self.records.tunnel(member.id).is_some_and(|it| it.boot == Some(member.boot))
    }
}
