//! The merge function of each kind of record, and the records of the address allocator.

use std::collections::BTreeMap;

use weft_api::NetworkId;
use weft_ipam::{is_released, join_allocations};
use weft_networkdb::{Join, JoinError, Joined, NetworkDb, RecordKind};

use super::host_routes::HostRoutesJoin;
use super::policy::PolicyJoin;
use super::table::TableJoin;
use super::tunnel::TunnelJoin;

/// The kinds of cluster-wide records that belong to the address allocator. Each pair holds the
/// identifier of one kind in `weft_networkdb` and in `weft_ipam`.
const IPAM_KINDS: [(RecordKind, weft_ipam::RecordKind); 2] = [
    (RecordKind::RANGES, weft_ipam::RecordKind::Ranges),
    (RecordKind::ALLOCATION, weft_ipam::RecordKind::Allocation),
];

/// Converts a kind of cluster-wide record to the address allocator's own type. Returns `None` if
/// records of that kind do not belong to the allocator.
pub(crate) fn for_ipam(kind: RecordKind) -> Option<weft_ipam::RecordKind> {
    IPAM_KINDS.into_iter().find(|(theirs, _)| *theirs == kind).map(|(_, ours)| ours)
}

/// A function of the address allocator that merges a received version of a record into the stored
/// version. It returns the merged record, or `None` if nothing changed.
type JoinStates = fn(Option<&[u8]>, &[u8]) -> Result<Option<Vec<u8>>, weft_ipam::JoinError>;

/// Wraps one of the address allocator's merge functions, so that the replicated database can call
/// it. The second function recognises removal markers.
struct IpamJoin(JoinStates, fn(&[u8]) -> bool);

impl Join for IpamJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        match (self.0)(current, incoming) {
            Ok(Some(changed)) => Ok(Joined::Changed(changed)),
            Ok(None) => Ok(Joined::Unchanged),
            Err(error) => Err(JoinError(error.to_string())),
        }
    }

    fn network(&self, subject: &[u8]) -> Option<NetworkId> {
        weft_ipam::Space::network_of(subject)
    }

    fn parts(&self, network: NetworkId) -> Option<Vec<u8>> {
        Some(weft_ipam::Space::subjects_of(network))
    }

    fn is_removal(&self, state: &[u8]) -> bool {
        (self.1)(state)
    }
}

/// Lists all records of the address allocator, with their subjects and states.
pub(crate) fn ipam_records(db: &NetworkDb) -> Vec<(weft_ipam::RecordKind, Vec<u8>, Vec<u8>)> {
    let all = IPAM_KINDS.into_iter().flat_map(|(kind, ours)| {
        db.records(kind).map(move |(subject, state)| (ours, subject.to_vec(), state.to_vec()))
    });
    all.collect()
}

/// Returns the record of the owners of an address space, with its kind.
pub(crate) fn ipam_ranges<'a>(
    db: &'a NetworkDb,
    subject: &[u8],
) -> Option<(weft_ipam::RecordKind, &'a [u8])> {
    Some((weft_ipam::RecordKind::Ranges, db.record(RecordKind::RANGES, subject)?))
}

/// Returns the merge function of each kind that `networkdb` does not own.
pub fn all_joins() -> BTreeMap<RecordKind, Box<dyn Join>> {
    let ranges: Box<dyn Join> = Box::new(IpamJoin(weft_ipam::join_ranges, |_| false));
    BTreeMap::from([
        (RecordKind::RANGES, ranges),
        (RecordKind::ALLOCATION, Box::new(IpamJoin(join_allocations, is_released))),
        (RecordKind::HOST_ROUTES, Box::new(HostRoutesJoin)),
        (RecordKind::TUNNEL_END, Box::new(TunnelJoin)),
        (RecordKind::ACCESS, Box::new(TableJoin)),
        (RecordKind::POLICY, Box::new(PolicyJoin)),
    ])
}
