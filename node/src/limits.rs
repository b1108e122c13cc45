//! The cluster-wide limits, and the switch to the archive that keeps a cluster's past from
//! reaching them (ADR 74).

use weft_ipam::{Ipam, Space};
use weft_networkdb::{NetworkDb, RecordError};

use crate::records::{self, RecordWrite};
use crate::state::State;

/// The number of cluster-wide records at which commands are refused.
pub(crate) const RECORDS_MAX: usize = 49_152;
/// The number of records that a node stores. It leaves room for the consequences of accepted
/// commands, and for those that the sides of a partition accepted independently.
pub(crate) const STORED_MAX: usize = 2 * RECORDS_MAX;
const SWITCH_PERCENT: usize = 75;

/// A resource with a cluster-wide limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// Cluster-wide records.
    Records,
    /// Current members.
    Nodes,
    /// The nodes that ever left or were removed.
    FormerNodes,
    /// The VNIs that networks ever had.
    Vnis,
    /// The bytes of the largest record of which node owns which addresses or VNIs. The nodes that
    /// join and leave split its ranges.
    OwnershipRecord,
}

/// The use of one resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The resource.
    pub resource: Resource,
    /// The amount in use.
    pub used: usize,
    /// The limit, or 0 while it is unknown.
    pub max: usize,
}

/// Returns the use of each cluster-wide limit.
pub(crate) fn usage(state: &State, db: &NetworkDb, ipam: &Ipam) -> [Usage; 5] {
    let nodes = db.members().filter(|member| !member.state.is_gone()).count();
    let vnis = ipam.holdings().into_iter().filter(|it| it.space == Space::Vni);
    let vnis_max = vnis.map(|it| it.owned as usize).sum();
    let limits = weft_networkdb::Limits::default();
    [
        (Resource::Records, (db.record_store().counted(), state.records_max)),
        (Resource::Nodes, (nodes, limits.members)),
        (Resource::FormerNodes, db.record_store().removed_nodes()),
        (Resource::Vnis, (db.vnis().count(), vnis_max)),
        (
            Resource::OwnershipRecord,
            (records::largest_ranges(db), limits.sync.cluster_record_bytes),
        ),
    ]
    .map(|(resource, (used, max))| Usage { resource, used, max })
}

/// Checks that a command may add a network, a policy, an exposure or a service.
///
/// # Errors
/// The cluster has reached its limit of records.
pub fn check_room(state: &State) -> Result<(), RecordError> {
    let (size, bound) = (state.record_count() + 1, state.records_max);
    (size <= bound).ok_or(RecordError::ClusterFull { size, bound })
}

/// Switches to the archive if that is due.
pub(crate) fn start_archiving(state: &State, db: &NetworkDb) -> Option<RecordWrite> {
    let is_due = state.record_count() * 100 >= state.records_max * SWITCH_PERCENT;
    (is_due && !db.record_store().is_archiving()).then(RecordWrite::archiving)
}
