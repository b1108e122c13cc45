//! Size limits of the kernel's neighbour tables. All namespaces share one table per address family.
//! Above its limits, the kernel evicts or rejects entries that are in use.

use super::error::NetlinkError;
use super::namespace::Namespace;
use super::sysctl;

/// The minimum sizes of the neighbour tables, in entries. Docker's overlay driver sets the same
/// values, which are enough for thousands of containers.
const BOUNDS: [(&str, u32); 3] =
    [("gc_thresh1", 8192), ("gc_thresh2", 49_152), ("gc_thresh3", 65_536)];

/// A limit that is too low.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LowThreshold {
    /// Its path below /proc/sys/net.
    pub key: String,
    /// The current value.
    pub is: u32,
    /// The required minimum.
    pub wanted: u32,
}

/// Lists the limits that are too low: `sysctl net.ipv4.neigh.default.gc_thresh1`. They exist only
/// in the initial network namespace, so the list is empty in any other.
///
/// # Errors
/// When a limit could not be read.
pub fn low(host: &Namespace) -> Result<Vec<LowThreshold>, NetlinkError> {
    let mut low = Vec::new();
    for family in ["ipv4", "ipv6"] {
        for (name, wanted) in BOUNDS {
            let key = format!("{family}/neigh/default/{name}");
            let value = sysctl::read(host, &key)?;
            let is = value.and_then(|value| value.parse().ok()).unwrap_or(wanted);
            if is < wanted {
                low.push(LowThreshold { key, is, wanted });
            }
        }
    }
    Ok(low)
}

/// Raises the limits that are too low, and returns their previous values: `sysctl -w
/// net.ipv4.neigh.default.gc_thresh1=8192`.
///
/// # Errors
/// When a limit could not be read or written.
pub fn raise(host: &Namespace) -> Result<Vec<LowThreshold>, NetlinkError> {
    let low = low(host)?;
    for LowThreshold { key, wanted, .. } in &low {
        sysctl::write_all(host, &[(key.clone(), wanted.to_string().as_str())])?;
    }
    Ok(low)
}
