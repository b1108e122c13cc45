//! Sends consecutive FDB and neighbour operations in batches.

use netlink_packet_route::RouteNetlinkMessage;
use weft_collections::SortedMap;
use weft_planner::op::{FdbEntry, KernelOp, Neighbour};

use crate::kernel::connection::{BATCH_MAX, Connection, Request};
use crate::kernel::error::NetlinkError;
use crate::kernel::{fdb, link, neigh};

/// An operation on a device's FDB or neighbour entry.
#[derive(Clone, Copy)]
pub(super) struct Entry<'o> {
    pub(super) namespace: &'o str,
    device: &'o str,
    change: Change<'o>,
}

#[derive(Clone, Copy)]
enum Change<'o> {
    SetFdb(&'o FdbEntry),
    RemoveFdb(&'o FdbEntry),
    SetNeighbour(&'o Neighbour),
    RemoveNeighbour(&'o Neighbour),
}

impl<'o> Entry<'o> {
    /// Returns `None` for any other kind of operation.
    pub(super) fn of(op: &'o KernelOp) -> Option<Self> {
        let (namespace, device, change) = match op {
            KernelOp::ReplaceFdb { namespace, device, entry } => {
                (namespace, device, Change::SetFdb(entry))
            }
            KernelOp::RemoveFdb { namespace, device, entry } => {
                (namespace, device, Change::RemoveFdb(entry))
            }
            KernelOp::ReplaceNeighbour { namespace, device, entry } => {
                (namespace, device, Change::SetNeighbour(entry))
            }
            KernelOp::RemoveNeighbour { namespace, device, entry } => {
                (namespace, device, Change::RemoveNeighbour(entry))
            }
            KernelOp::EnsureNamespace { .. }
            | KernelOp::RemoveNamespace { .. }
            | KernelOp::EnsureWireguard { .. }
            | KernelOp::RemoveWireguard
            | KernelOp::EnsureBridge { .. }
            | KernelOp::EnsureVxlan { .. }
            | KernelOp::EnsureEndpoint { .. }
            | KernelOp::EnsureHanded { .. }
            | KernelOp::EnsureWayOut { .. }
            | KernelOp::RemoveWayOut { .. }
            | KernelOp::EnsurePublished { .. }
            | KernelOp::EnsureLimits { .. }
            | KernelOp::RemovePublished { .. }
            | KernelOp::RemoveLink { .. }
            | KernelOp::Announce { .. } => return None,
        };
        Some(Self { namespace, device, change })
    }

    fn request(self, index: u32) -> Request<RouteNetlinkMessage> {
        match self.change {
            Change::SetFdb(entry) => fdb::replace_request(index, entry),
            Change::RemoveFdb(entry) => fdb::remove_request(index, entry),
            Change::SetNeighbour(entry) => neigh::replace_request(index, entry),
            Change::RemoveNeighbour(entry) => neigh::remove_request(index, entry),
        }
    }

    const fn removes(self) -> bool {
        matches!(self.change, Change::RemoveFdb(_) | Change::RemoveNeighbour(_))
    }

    fn describe(self) -> String {
        let device = self.device;
        match self.change {
            Change::SetFdb(entry) => {
                format!("set FDB entry {} dst {} on `{device}`", entry.mac, entry.vtep)
            }
            Change::RemoveFdb(entry) => {
                format!("remove FDB entry {} dst {} on `{device}`", entry.mac, entry.vtep)
            }
            Change::SetNeighbour(entry) => format!("set neighbour {} on `{device}`", entry.ip),
            Change::RemoveNeighbour(entry) => {
                format!("remove neighbour {} on `{device}`", entry.ip)
            }
        }
    }
}

/// Executes one namespace's entry operations in order. If a device is missing, additions fail and
/// removals succeed.
pub(super) async fn apply(
    connection: &mut Connection,
    ops: &[(usize, Entry<'_>)],
    failures: &mut Vec<(usize, NetlinkError)>,
) {
    let mut devices: SortedMap<&str, Option<u32>> = SortedMap::new();
    let mut known = Vec::with_capacity(ops.len());
    for (position, entry) in ops {
        let device = entry.device;
        if !devices.contains_key(device) {
            match link::find(connection, device).await {
                Ok(found) => _ = devices.insert(device, found.map(|link| link.index)),
                Err(error) => {
                    failures.push((*position, error));
                    continue;
                }
            }
        }
        match devices.get(device).copied().flatten() {
            Some(index) => known.push(((*position, *entry), entry.request(index))),
            None if entry.removes() => {}
            None => failures.push((*position, NetlinkError::NoLink(device.to_owned()))),
        }
    }
    let mut known = known.into_iter().peekable();
    while known.peek().is_some() {
        let (sent, requests): (Vec<_>, Vec<_>) = known.by_ref().take(BATCH_MAX).unzip();
        send(connection, &sent, requests, failures).await;
    }
}

async fn send(
    connection: &mut Connection,
    sent: &[(usize, Entry<'_>)],
    requests: Vec<Request<RouteNetlinkMessage>>,
    failures: &mut Vec<(usize, NetlinkError)>,
) {
    let doing = || format!("change {} FDB and neighbour entries", sent.len());
    match connection.batch(doing, requests).await {
        Ok(refusals) => {
            for (place, refusal) in refusals {
                let (position, entry) = sent[place];
                let absent = neigh::ABSENT.iter().any(|errno| *errno as i32 == refusal.errno);
                if !(entry.removes() && absent) {
                    let doing = entry.describe();
                    failures.push((position, NetlinkError::Refused { doing, refusal }));
                }
            }
        }
        // The batch failed as a whole, and it is unknown which operations the kernel executed. So
        // report the same error for each operation.
        Err(error) => failures.extend(sent.iter().map(|(at, _)| (*at, unknown(&error)))),
    }
}

/// Returns the failures of FDB and neighbour operations whose namespace cannot be entered. Removals
/// succeed if the namespace does not exist.
pub(super) fn unreachable(
    ops: &[(usize, Entry<'_>)],
    error: &NetlinkError,
) -> Vec<(usize, NetlinkError)> {
    let gone = matches!(error, NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_));
    let failed = ops.iter().filter(|(_, entry)| !(gone && entry.removes()));
    failed.map(|(at, _)| (*at, unknown(error))).collect()
}

fn unknown(cause: &NetlinkError) -> NetlinkError {
    NetlinkError::Unknown { doing: cause.to_string() }
}
