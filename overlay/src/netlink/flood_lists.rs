//! Where VXLAN devices flood to: what has no single receiver is copied to each host that the
//! device's entries name. It follows those entries, so nobody has to plan it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nix::errno::Errno::{EEXIST, ENOENT};
use weft_api::Mac;

use super::connection::{BATCH_MAX, Connection, Request};
use super::error::{NetlinkError, Refusal};
use super::peer_hosts::{Hosts, Roster};
use super::{fdb, link};
use crate::op::{FdbEntry, Vxlan};

/// All devices have one segment each.
const SEGMENT: u16 = 0;

/// The devices that flood, by namespace and name.
#[derive(Debug, Default)]
pub(crate) struct Floods {
    devices: BTreeMap<(String, String), Device>,
}

#[derive(Debug)]
struct Device {
    bridge: String,
    roster: Roster,
}

impl Floods {
    /// Takes a device up as it is, or lets go of one that does not flood.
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
        let mut roster = Roster::default();
        for FdbEntry { mac, vtep } in fdb::list(network, index).await? {
            roster.set((SEGMENT, mac), vtep);
        }
        let wanted: BTreeSet<IpAddr> = roster.hosts().collect();
        let there = fdb::flooded(network, index).await?;
        let missing = wanted.difference(&there).map(|host| fdb::flood_request(index, *host));
        let stray = there.difference(&wanted).map(|host| fdb::spare_request(index, *host));
        send(network, missing.chain(stray).collect()).await?;
        self.devices.insert(key, Device { bridge: vxlan.bridge.clone(), roster });
        Ok(())
    }

    /// Tells whether a bridge is of a segment that floods.
    pub(crate) fn has_bridge(&self, namespace: &str, bridge: &str) -> bool {
        self.devices
            .iter()
            .any(|((place, _), device)| place == namespace && device.bridge == bridge)
    }

    /// The bridges of a namespace whose segments flood.
    pub(crate) fn bridges(&self, namespace: &str) -> BTreeSet<String> {
        let here = self.devices.iter().filter(|((place, _), _)| place == namespace);
        here.map(|(_, device)| device.bridge.clone()).collect()
    }

    /// Tells whether any device floods.
    pub(crate) fn is_empty(&self) -> bool {
        self.devices.is_empty()
    }

    /// An entry of a device was set, or removed. Returns what that means for where it floods to.
    pub(crate) fn follow(&mut self, at: (&str, &str), mac: Mac, change: Change) -> Hosts {
        let key = (at.0.to_owned(), at.1.to_owned());
        let Some(device) = self.devices.get_mut(&key) else { return Hosts::default() };
        match change {
            Change::Set(host) => device.roster.set((SEGMENT, mac), host),
            Change::Removed(host) => device.roster.remove((SEGMENT, mac), host).unwrap_or_default(),
        }
    }

    /// Forgets the devices of a namespace.
    pub(crate) fn forget(&mut self, namespace: &str) {
        self.devices.retain(|(place, _), _| place != namespace);
    }
}

/// What became of an entry.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change {
    Set(IpAddr),
    Removed(IpAddr),
}

/// Floods to hosts that came, and not to those that left.
pub(crate) async fn apply(
    network: &mut Connection,
    device: &str,
    changes: &[Hosts],
) -> Result<(), NetlinkError> {
    let Some(index) = link::find(network, device).await?.map(|link| link.index) else {
        return Ok(());
    };
    // In the order of events a host may have left and come again: the last word counts.
    let mut last: BTreeMap<IpAddr, bool> = BTreeMap::new();
    for hosts in changes {
        last.extend(hosts.left.map(|host| (host, false)));
        last.extend(hosts.came.map(|host| (host, true)));
    }
    let requests = last.into_iter().map(|(host, comes)| {
        if comes { fdb::flood_request(index, host) } else { fdb::spare_request(index, host) }
    });
    send(network, requests.collect()).await
}

/// What is there already, or is gone, is as it should be.
async fn send(
    network: &mut Connection,
    requests: Vec<Request<netlink_packet_route::RouteNetlinkMessage>>,
) -> Result<(), NetlinkError> {
    let doing = || "change where a segment floods to".to_owned();
    let mut requests = requests.into_iter().peekable();
    while requests.peek().is_some() {
        let refusals = network.batch(doing, requests.by_ref().take(BATCH_MAX).collect()).await?;
        let is_so = |refusal: &Refusal| [EEXIST, ENOENT].iter().any(|e| *e as i32 == refusal.errno);
        if let Some((_, refusal)) = refusals.into_iter().find(|(_, refusal)| !is_so(refusal)) {
            return Err(NetlinkError::Refused { doing: doing(), refusal });
        }
    }
    Ok(())
}
