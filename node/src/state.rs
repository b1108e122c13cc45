//! Everything that features read about the cluster and about this node.

pub(crate) mod descriptions;
pub(crate) mod entries;
pub(crate) mod mesh;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;

use weft_api::{NetworkId, NodeId};
use weft_collections::{Shared, SortedMap};
use weft_ipam::Purpose;
use weft_networkdb::{Member, MemberState, Snapshot};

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
    /// The peers that have announced that they are leaving.
    pub(crate) leaving: Vec<NodeId>,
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
    /// Returns `true` only if all features read the same as from an earlier clone.
    pub fn is_unchanged_since(&self, earlier: &Self) -> bool {
        // A field that is missing here causes a compile error.
        let Self {
            records,
            cluster,
            entries,
            tracker,
            endpoints,
            mesh,
            virtual_ips,
            quorum,
            leaving,
            records_max,
            revision,
        } = earlier;
        (self.records_max, self.revision, &self.leaving) == (*records_max, *revision, leaving)
            && self.records.is_unchanged_since(records)
            && self.cluster.is_unchanged_since(cluster)
            && self.entries.is_unchanged_since(entries)
            && self.catalog().is_unchanged_since(&tracker.catalog)
            && self.peers().is_unchanged_since(&tracker.peers)
            && self.endpoints.is_unchanged_since(endpoints)
            && self.mesh.is_unchanged_since(mesh)
            && self.virtual_ips.is_unchanged_since(virtual_ips)
            && self.quorum.is_unchanged_since(quorum)
    }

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

    /// Whether at least one peer is unreachable, and no peer is available to take over this node's
    /// data. If this node left in that state, the data that only it has would be lost.
    pub fn is_cut_off(&self) -> bool {
        let others = || self.members().filter(|member| member.id != self.id());
        let is_unreachable = |member: &Member| match member.state {
            MemberState::Suspect | MemberState::Failed => true,
            MemberState::Alive | MemberState::Left | MemberState::Forgotten => false,
        };
        // A peer cannot take over this node's data if the peer is leaving too, or has not synced
        // the cluster-wide records since it became reachable again.
        let is_available = |member: &Member| {
            member.state == MemberState::Alive
                && self.records_synced(member.id)
                && !self.leaving.contains(&member.id)
        };
        others().any(is_unreachable) && !others().any(is_available)
    }

    /// Returns whether no current member has this address. The node connects to such an address
    /// only if it is explicitly given as a join address.
    pub fn is_unknown_address(&self, address: SocketAddr) -> bool {
        self.members().all(|member| member.addr != address || member.state == MemberState::Left)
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
