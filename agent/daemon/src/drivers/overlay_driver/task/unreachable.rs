//! Tracks the hosts whose agents do not respond. This node may lack the records of their
//! containers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// How long a peer's tables may take to sync after the peer becomes reachable again.
const SYNC_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(in super::super) struct UnreachableHosts {
    current: BTreeSet<IpAddr>,
    returned: Vec<(IpAddr, Instant)>,
}

impl UnreachableHosts {
    /// Replaces the set of unreachable hosts. A host that leaves the set has recovered if it is in
    /// `alive`; otherwise it was removed from the cluster.
    pub(in super::super) fn set(
        &mut self,
        unreachable: BTreeSet<IpAddr>,
        alive: &BTreeSet<IpAddr>,
    ) {
        self.returned.retain(|(_, at)| at.elapsed() < SYNC_DELAY);
        self.returned.extend(self.current.intersection(alive).map(|host| (*host, Instant::now())));
        self.current = &unreachable - alive;
    }

    pub(super) fn all(&self) -> BTreeSet<IpAddr> {
        let returned = self.returned.iter().filter(|(_, at)| at.elapsed() < SYNC_DELAY);
        returned.map(|(host, _)| host).chain(&self.current).copied().collect()
    }
}
