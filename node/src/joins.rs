//! networkdb's configuration, including the merge functions for facts that other crates define.

use std::collections::BTreeMap;

use weft_api::NetworkId;
use weft_networkdb::{Config, FactKind, Join, JoinError, Joined, Limits, Timing};

use crate::NodeConfig;
use crate::access::AccessJoin;
use crate::host_routes::HostRoutesJoin;
use crate::tunnel_ends::TunnelEndJoin;

/// The kinds of facts that ipam defines. Each pair has networkdb's and ipam's value for one kind.
pub(crate) const IPAM_KINDS: [(FactKind, weft_ipam::FactKind); 2] = [
    (FactKind::RANGES, weft_ipam::FactKind::Ranges),
    (FactKind::ALLOCATION, weft_ipam::FactKind::Allocation),
];

/// Converts a fact kind to ipam's type, if it belongs to ipam.
pub(crate) fn ipam_kind(kind: FactKind) -> Option<weft_ipam::FactKind> {
    IPAM_KINDS.into_iter().find(|(theirs, _)| *theirs == kind).map(|(_, ours)| ours)
}

/// An ipam merge function. It returns the new state, or `None` if nothing changed.
type JoinStates = fn(Option<&[u8]>, &[u8]) -> Result<Option<Vec<u8>>, weft_ipam::JoinError>;

/// Adapts an ipam merge function to networkdb's interface.
struct IpamJoin(JoinStates);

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
}

pub(crate) fn db_config(config: NodeConfig) -> Config {
    let joins: BTreeMap<FactKind, Box<dyn Join>> = BTreeMap::from([
        (FactKind::RANGES, Box::new(IpamJoin(weft_ipam::join_ranges)) as Box<dyn Join>),
        (FactKind::ALLOCATION, Box::new(IpamJoin(weft_ipam::join_allocations))),
        (FactKind::HOST_ROUTES, Box::new(HostRoutesJoin)),
        (FactKind::TUNNEL_END, Box::new(TunnelEndJoin)),
        (FactKind::ACCESS, Box::new(AccessJoin)),
    ]);
    Config {
        cluster: config.cluster,
        node: config.node,
        boot: config.boot,
        name: config.name,
        advertise: config.advertise,
        keys: config.keys,
        seed: config.seed,
        joins,
        limits: Limits::default(),
        timing: Timing::default(),
    }
}
