//! The cluster-wide limits, and the switch to the archive that keeps a cluster's past from
//! reaching them (ADR 74).

use std::time::Instant;

use weft_ipam::Space;
use weft_networkdb::{Output, RecordError, RecordKind};

use crate::capabilities::{self, Capability};
use crate::{Effect, Node, access};

/// The number of cluster-wide records at which commands are refused. Release 0.4.0 stores no more.
const RECORDS_MAX: usize = 49_152;
/// The number of records that a node stores. It leaves room for the consequences of accepted
/// commands, and for those that the sides of a partition accepted independently.
pub(crate) const STORED_MAX: usize = 2 * RECORDS_MAX;
const SWITCH_PERCENT: usize = 75;
const RECORDS: &str = "the number of cluster-wide records";

/// A node's limit on cluster-wide records, and the work that the archive has caused.
#[derive(Debug)]
pub(crate) struct RecordLimit {
    max: usize,
    /// A page of the archive has changed since the last [`maintain`].
    has_new_page: bool,
}

impl RecordLimit {
    pub(crate) const DEFAULT: Self = Self { max: RECORDS_MAX, has_new_page: true };

    pub(crate) const fn observe(&mut self, output: &Output) {
        self.has_new_page |= matches!(
            output,
            Output::Record {
                kind: RecordKind::ARCHIVED_NETWORKS | RecordKind::ARCHIVED_RECORDS,
                ..
            }
        );
    }
}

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
pub fn usage(node: &Node) -> [Usage; 5] {
    let db = node.db();
    let nodes = db.members().filter(|member| !member.state.is_gone()).count();
    let vnis = node.ipam().holdings().into_iter().filter(|it| it.space == Space::Vni);
    let vnis_max = vnis.map(|it| it.owned as usize).sum();
    let largest = db.records(RecordKind::RANGES).map(|(_, state)| state.len()).max();
    let limits = weft_networkdb::Limits::default();
    [
        (Resource::Records, (db.record_store().counted(), records_max(node))),
        (Resource::Nodes, (nodes, limits.members)),
        (Resource::FormerNodes, db.record_store().removed_nodes()),
        (Resource::Vnis, (db.vnis().count(), vnis_max)),
        (
            Resource::OwnershipRecord,
            (largest.unwrap_or_default(), limits.sync.cluster_record_bytes),
        ),
    ]
    .map(|(resource, (used, max))| Usage { resource, used, max })
}

/// Lowers the limit on records, for tests.
pub const fn set_records_max(node: &mut Node, max: usize) {
    node.record_limit.max = max;
}

/// Peers of release 0.4.0 have no room above the limit, so some is reserved while they can exist.
fn records_max(node: &Node) -> usize {
    let max = node.record_limit.max;
    if node.db().record_store().is_archiving() { max } else { max - max / 64 }
}

/// Checks that a command may add a network, a policy, an exposure or a service.
///
/// # Errors
/// The cluster has reached its limit of records.
pub fn check_room(node: &Node) -> Result<(), RecordError> {
    let (size, bound) = (node.db().record_store().counted() + 1, records_max(node));
    if size > bound {
        return Err(RecordError::TooLarge { what: RECORDS, size, bound });
    }
    Ok(())
}

/// Returns whether a record was refused because the cluster has reached its limit of records.
pub fn is_full(error: &RecordError) -> bool {
    matches!(error, RecordError::TooLarge { what: RECORDS, .. })
}

/// Switches to the archive when that is due, and frees what the archive has made unnecessary.
/// Returns whether it wrote a record.
pub(crate) fn maintain(node: &mut Node, now: Instant) -> bool {
    if !node.db.is_ready() || node.readmission.is_some() {
        return false;
    }
    let records = node.db.record_store();
    let mut writes = Vec::new();
    if records.counted() * 100 >= node.record_limit.max * SWITCH_PERCENT
        && !records.is_archiving()
        && capabilities::members_without(node, Capability::Archive).next().is_none()
    {
        writes.push((RecordKind::ARCHIVING, Vec::new(), vec![1]));
    } else if std::mem::take(&mut node.record_limit.has_new_page) && records.is_archiving() {
        let db = &node.db;
        node.ipam.retain_deleted(&|id| db.record(RecordKind::DELETED, id.as_bytes()).is_some());
        let unused = access::unused_records(node);
        writes.extend(unused.map(|(subject, state)| (RecordKind::ACCESS, subject, state)));
    }
    let mut is_written = false;
    for (kind, subject, state) in writes {
        match node.db.put_record(kind, &subject, &state, now) {
            Ok(()) => is_written = true,
            Err(error) => node.outputs.push_back(Effect::Alarm(format!("cannot archive: {error}"))),
        }
    }
    is_written
}
