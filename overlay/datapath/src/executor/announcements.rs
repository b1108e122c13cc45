//! Sends the address announcements of one namespace as a batch.

use weft_collections::SortedMap;
use weft_planner::op::KernelOp;

use crate::connections::Network;
use crate::kernel::announce::{self, Announcement};
use crate::kernel::error::NetlinkError;
use crate::kernel::{link, neigh};

/// The namespace of an announcement; `None` for any other operation.
pub(super) fn place(op: &KernelOp) -> Option<&str> {
    if let KernelOp::Announce { namespace, .. } = op { Some(namespace) } else { None }
}

/// Updates the bridges' neighbour caches and sends announcements to the endpoints. Missing bridges
/// are skipped.
///
/// # Errors
/// When nothing could be sent. Individual failures are added to `failures`, by index.
pub(super) async fn apply(
    network: &mut Network,
    ops: &[(usize, &KernelOp)],
    failures: &mut Vec<(usize, NetlinkError)>,
) -> Result<(), NetlinkError> {
    let mut bridges: SortedMap<&str, Option<u32>> = SortedMap::new();
    let (mut positions, mut announcements) = (Vec::new(), Vec::new());
    for (position, op) in ops {
        let KernelOp::Announce { bridge, ports, entry, .. } = op else { continue };
        if !bridges.contains_key(bridge.as_str()) {
            let found = link::find(&mut network.connection, bridge).await?;
            bridges.insert(bridge, found.map(|link| link.index));
        }
        if let Some(index) = bridges.get(bridge.as_str()).copied().flatten() {
            let corrected = neigh::correct(&mut network.connection, index, entry).await;
            failures.extend(corrected.err().map(|error| (*position, error)));
        }
        if !ports.is_empty() {
            positions.push(*position);
            announcements.push(Announcement { ports: ports.clone(), entry: entry.clone() });
        }
    }
    if announcements.is_empty() {
        return Ok(());
    }
    let outcomes = announce::send(&network.namespace, announcements).await?;
    let failed = positions.into_iter().zip(outcomes);
    failures.extend(failed.filter_map(|(position, outcome)| Some((position, outcome.err()?))));
    Ok(())
}
