//! Configures the replicated database (networkdb), including the functions that merge two versions
//! of the cluster-wide records that other crates define.

use std::collections::BTreeMap;

use weft_api::NetworkId;
use weft_ipam::{is_released, join_allocations};
use weft_networkdb::{Config, Join, JoinError, Joined, Limits, RecordKind, Timing};

use crate::NodeConfig;
use crate::access::AccessJoin;
use crate::host_routes::HostRoutesJoin;
use crate::policies::PolicyJoin;
use crate::tunnel_ends::TunnelEndJoin;

/// The kinds of cluster-wide records that belong to the address allocator. Each pair holds the
/// identifier of one kind in `weft_networkdb` and in `weft_ipam`.
pub(crate) const IPAM_KINDS: [(RecordKind, weft_ipam::RecordKind); 2] = [
    (RecordKind::RANGES, weft_ipam::RecordKind::Ranges),
    (RecordKind::ALLOCATION, weft_ipam::RecordKind::Allocation),
];

/// Converts a kind of cluster-wide record to the address allocator's own type. Returns `None` if
/// records of that kind do not belong to the allocator.
pub(crate) fn ipam_kind(kind: RecordKind) -> Option<weft_ipam::RecordKind> {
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

pub(crate) fn db_config(config: NodeConfig) -> Config {
    let joins: BTreeMap<RecordKind, Box<dyn Join>> = BTreeMap::from([
        (
            RecordKind::RANGES,
            Box::new(IpamJoin(weft_ipam::join_ranges, |_| false)) as Box<dyn Join>,
        ),
        (RecordKind::ALLOCATION, Box::new(IpamJoin(join_allocations, is_released))),
        (RecordKind::HOST_ROUTES, Box::new(HostRoutesJoin)),
        (RecordKind::TUNNEL_END, Box::new(TunnelEndJoin)),
        (RecordKind::ACCESS, Box::new(AccessJoin)),
        (RecordKind::POLICY, Box::new(PolicyJoin)),
    ]);
    let mut limits = Limits::default();
    limits.sync.cluster_records = crate::limits::STORED_MAX;
    Config {
        cluster: config.cluster,
        node: config.node,
        boot: config.boot,
        name: config.name,
        advertise: config.advertise,
        keys: config.keys,
        seed: config.seed,
        joins,
        limits,
        timing: Timing::default(),
    }
}
