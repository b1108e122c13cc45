//! Hosts whose handshake recently showed another cluster id. Unauthenticated: for diagnostics only.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use weft_api::ClusterId;

const HOSTS_MAX: usize = 16;
/// Several times the longest interval at which a node dials a failed peer.
const RETENTION: Duration = Duration::from_secs(30);

/// A host in another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ForeignHost {
    pub(crate) address: IpAddr,
    /// Known only if that host opened the connection.
    pub(crate) cluster: Option<ClusterId>,
}

#[derive(Debug, Default)]
pub(crate) struct ForeignHosts(Mutex<BTreeMap<ForeignHost, Instant>>);

impl ForeignHosts {
    pub(super) fn record(&self, address: IpAddr, cluster: Option<ClusterId>) {
        let host = ForeignHost { address: address.to_canonical(), cluster };
        let mut hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.retain(|known, seen| *known != host && seen.elapsed() < RETENTION);
        if hosts.len() < HOSTS_MAX {
            hosts.insert(host, Instant::now());
        }
    }

    pub(super) fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    pub(super) fn recent(&self) -> Vec<ForeignHost> {
        let hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.iter().filter(|(_, seen)| seen.elapsed() < RETENTION).map(|(host, _)| *host).collect()
    }
}
