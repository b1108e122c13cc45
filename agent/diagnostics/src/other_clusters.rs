//! Tracks hosts that recently failed a gossip handshake because they belong to another cluster.
//! This information is unauthenticated, so use it only for diagnostics.

use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use weft_api::ClusterId;
use weft_collections::SortedMap;

const HOSTS_MAX: usize = 16;
/// How long a host stays in the list. This is several times the longest interval between a node's
/// attempts to reconnect to a failed peer.
const RETENTION: Duration = Duration::from_secs(30);

/// A host in another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignHost {
    /// The host's IP address.
    pub address: IpAddr,
    /// The other cluster's id. It is known only if the other host opened the connection.
    pub(crate) cluster: Option<ClusterId>,
}

/// A bounded list of recently seen hosts in other clusters.
#[derive(Debug, Default)]
pub struct ForeignHosts(Mutex<SortedMap<ForeignHost, Instant>>);

impl ForeignHosts {
    /// Adds or refreshes a host.
    pub fn record(&self, address: IpAddr, cluster: Option<ClusterId>) {
        let host = ForeignHost { address: address.to_canonical(), cluster };
        let mut hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.retain(|known, seen| *known != host && seen.elapsed() < RETENTION);
        if hosts.len() < HOSTS_MAX {
            hosts.insert(host, Instant::now());
        }
    }

    /// Removes all hosts.
    pub fn clear(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Returns the hosts that were seen within the retention time.
    pub fn recent(&self) -> Vec<ForeignHost> {
        let hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.iter().filter(|(_, seen)| seen.elapsed() < RETENTION).map(|(host, _)| *host).collect()
    }
}
