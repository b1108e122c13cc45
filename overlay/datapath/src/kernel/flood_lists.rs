//! Flood lists: the hosts to which a VXLAN device copies broadcast and unknown-unicast frames. A
//! list contains each host in the device's FDB. The lists are derived from the FDB, so the planner
//! does not manage them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nix::errno::Errno::{EEXIST, ENOENT};
use weft_collections::SortedMap;
use weft_planner::op::{FdbEntry, KernelOp, Vxlan};

use super::connection::{BATCH_MAX, Connection, Request};
use super::error::{NetlinkError, Refusal};
use super::peer_hosts::{HostChange, RemoteEndpoints};
use super::{fdb, link};

/// `RemoteEndpoints` keys its entries by segment number and MAC. Each VXLAN device here has its own
/// `RemoteEndpoints` and only one segment, so the number is a constant.
const SEGMENT: u16 = 0;

/// The devices that flood, by namespace and name.
#[derive(Debug, Default)]
pub(crate) struct Floods {
    devices: SortedMap<(String, String), Device>,
}

#[derive(Debug)]
struct Device {
    bridge: String,
    remotes: RemoteEndpoints,
}

impl Floods {
    /// Reconciles a device's flood list with its FDB, or forgets a device that does not flood.
    pub(crate) async fn ensure(
        &mut self,
        (namespace, network): (&str, &mut Connection),
        vxlan: &Vxlan,
    ) -> Result<(), NetlinkError> {
        let key = (namespace.to_owned(), vxlan.name.clone());
        self.devices.remove(&key);
        if !vxlan.is_flooding() {
            return Ok(());
        }
        let index = link::get(network, &vxlan.name).await?.index;
        let mut remotes = RemoteEndpoints::default();
        for FdbEntry { mac, vtep } in fdb::list(network, index).await? {
            remotes.set((SEGMENT, mac), vtep);
        }
        let wanted: BTreeSet<IpAddr> = remotes.hosts().collect();
        let there = fdb::flooded(network, index).await?;
        let missing = wanted.difference(&there).map(|host| fdb::flood_request(index, *host));
        let stale = there.difference(&wanted).map(|host| fdb::remove_flood_request(index, *host));
        send(network, missing.chain(stale).collect()).await?;
        self.devices.insert(key, Device { bridge: vxlan.bridge.clone(), remotes });
        Ok(())
    }

    /// Whether a bridge belongs to a VXLAN segment that floods.
    pub(crate) fn has_bridge(&self, namespace: &str, bridge: &str) -> bool {
        self.devices
            .iter()
            .any(|((place, _), device)| place == namespace && device.bridge == bridge)
    }

    /// The bridges in a namespace whose VXLAN device floods frames to other hosts.
    pub(crate) fn bridges(&self, namespace: &str) -> BTreeSet<String> {
        let here = self.devices.iter().filter(|((place, _), _)| place == namespace);
        here.map(|(_, device)| device.bridge.clone()).collect()
    }

    /// Whether no device floods.
    pub(crate) fn is_empty(&self) -> bool {
        self.devices.is_empty()
    }

    /// Records one namespace's FDB operations, and returns the resulting changes to each device's
    /// flood list.
    pub(crate) fn follow(&mut self, ops: &[&KernelOp]) -> SortedMap<String, Vec<HostChange>> {
        let mut moved = SortedMap::<String, Vec<HostChange>>::new();
        for op in ops {
            let (KernelOp::ReplaceFdb { namespace, device, entry }
            | KernelOp::RemoveFdb { namespace, device, entry }) = op
            else {
                continue;
            };
            let key = (namespace.clone(), device.clone());
            let Some(Device { remotes, .. }) = self.devices.get_mut(&key) else { continue };
            let hosts = match op {
                KernelOp::ReplaceFdb { .. } => remotes.set((SEGMENT, entry.mac), entry.vtep),
                _ => remotes.remove((SEGMENT, entry.mac), entry.vtep).unwrap_or_default(),
            };
            if hosts != HostChange::default() {
                moved.entry(device.clone()).or_default().push(hosts);
            }
        }
        moved
    }

    /// Forgets the devices of a namespace.
    pub(crate) fn forget(&mut self, namespace: &str) {
        self.devices.retain(|(place, _), _| place != namespace);
    }
}

/// Adds new hosts to a device's flood list and removes departed ones.
pub(crate) async fn apply(
    network: &mut Connection,
    device: &str,
    changes: &[HostChange],
) -> Result<(), NetlinkError> {
    let Some(index) = link::find(network, device).await?.map(|link| link.index) else {
        return Ok(());
    };
    // A host may have been removed and added again. The last change wins.
    let mut last: BTreeMap<IpAddr, bool> = BTreeMap::new();
    for hosts in changes {
        last.extend(hosts.removed.map(|host| (host, false)));
        last.extend(hosts.added.map(|host| (host, true)));
    }
    let requests = last.into_iter().map(|(host, comes)| {
        if comes { fdb::flood_request(index, host) } else { fdb::remove_flood_request(index, host) }
    });
    send(network, requests.collect()).await
}

/// Sends the requests, ignoring entries that already exist or are already gone.
async fn send(
    network: &mut Connection,
    requests: Vec<Request<netlink_packet_route::RouteNetlinkMessage>>,
) -> Result<(), NetlinkError> {
    let doing = || "update the list of hosts that receive a network's broadcasts".to_owned();
    let mut requests = requests.into_iter().peekable();
    while requests.peek().is_some() {
        let refusals = network.batch(doing, requests.by_ref().take(BATCH_MAX).collect()).await?;
        let is_harmless =
            |refusal: &Refusal| [EEXIST, ENOENT].iter().any(|e| *e as i32 == refusal.errno);
        if let Some((_, refusal)) = refusals.into_iter().find(|(_, refusal)| !is_harmless(refusal))
        {
            return Err(NetlinkError::Refused { doing: doing(), refusal });
        }
    }
    Ok(())
}
