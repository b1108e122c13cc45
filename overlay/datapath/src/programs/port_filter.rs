//! The port filter: an endpoint cannot send with the MAC or an IP address of another endpoint or of
//! the gateway (`port_filter/port_filter.c`, ADR 33).
//!
//! The tc filters stay attached when the agent exits. The next agent fills its own eBPF map and
//! then replaces each filter atomically, so no port is ever unfiltered.

mod sources;

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::SortedMap;
use weft_planner::op::KernelOp;

use self::sources::{ALLOCATED, Owner, SourceKey, Sources};
use crate::bpf::Maps;
use crate::bpf::attachments::{LinkRole, Placement, Target};
use crate::bpf::desired::Desired;
use crate::bpf::map::Map;
use crate::bpf::program::{Change, Context, Hook, Need, Opened, Program, Spec};
use crate::kernel::announce::Announcement;
use crate::kernel::error::NetlinkError;
use crate::kernel::tc;

pub(crate) static SPEC: Spec = Spec {
    name: "port_filter",
    object: aya::include_bytes_aligned!("port_filter/port_filter.o"),
    hooks: &[Hook::new(LinkRole::Port, tc::PORT_FILTER, "port_filter")],
    reused: &[],
    tables: &[],
    resumes: false,
    is_resident: true,
    number_max: u16::MAX,
    need: |_, _, devices| if devices.bridges.is_empty() { Need::Unknown } else { Need::Yes },
    fails_closed: |_, _| false,
    open: PortFilter::open,
};

/// A MAC or IP address that a frame can carry as its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Mac(Mac),
    Ip(IpAddr),
}

#[derive(Debug)]
pub(crate) struct PortFilter {
    map: Map<SourceKey, u8>,
    /// The addresses that an endpoint has tried to resolve while they were unallocated.
    unresolved: Map<SourceKey, u8>,
    networks: SortedMap<u16, Sources>,
    awaited: Vec<Announcement>,
}

impl PortFilter {
    fn open(maps: &mut Maps, _: &Desired, _: &BTreeSet<u16>) -> Opened {
        let (map, unresolved) = (maps.take("sources")?, maps.take("unresolved")?);
        Ok(Box::new(Self { map, unresolved, networks: SortedMap::new(), awaited: Vec::new() }))
    }

    /// Returns the new neighbours that local endpoints are waiting for.
    pub(crate) fn take_awaited(&mut self) -> Vec<Announcement> {
        std::mem::take(&mut self.awaited)
    }

    fn mirror(&mut self, network: Context<'_>, op: &KernelOp) -> Result<(), NetlinkError> {
        let Self { map, unresolved, networks, awaited } = self;
        let Some(sources) = networks.get_mut(&network.number) else { return Ok(()) };
        match op {
            KernelOp::ReplaceFdb { device, entry, .. } => {
                sources.add(map, &Owner::Fdb(device.clone()), Source::Mac(entry.mac))
            }
            KernelOp::RemoveFdb { device, entry, .. } => {
                sources.remove(map, &Owner::Fdb(device.clone()), Source::Mac(entry.mac))
            }
            KernelOp::ReplaceNeighbour { device, entry, .. } => {
                sources.add(map, &Owner::Neighbours(device.clone()), Source::Ip(entry.ip))?;
                let key = sources::key(network.number, ALLOCATED, Source::Ip(entry.ip));
                if unresolved.remove(&key).unwrap_or(false) {
                    let ports = network.devices.ports.keys().cloned().collect();
                    awaited.push(Announcement { ports, entry: entry.clone() });
                }
                Ok(())
            }
            KernelOp::RemoveNeighbour { device, entry, .. } => {
                sources.remove(map, &Owner::Neighbours(device.clone()), Source::Ip(entry.ip))
            }
            _ => Ok(()),
        }
    }
}

impl Program for PortFilter {
    fn apply(&mut self, network: Context<'_>, change: Change<'_>) -> Result<(), NetlinkError> {
        let Self { map, networks, .. } = self;
        let sources =
            networks.entry(network.number).or_insert_with(|| Sources::new(network.number));
        match change {
            Change::Bridge(bridge) => {
                let ips = bridge.addresses.iter().map(|address| Source::Ip(address.ip()));
                let owner = Owner::Gateway(bridge.name.clone());
                sources.set(map, &owner, ips.chain([Source::Mac(bridge.mac)]))
            }
            Change::Tunnel(vxlan, fdb, neighbours) => {
                let macs = fdb.iter().map(|entry| Source::Mac(entry.mac));
                sources.set(map, &Owner::Fdb(vxlan.name.clone()), macs)?;
                let ips = neighbours.iter().map(|entry| Source::Ip(entry.ip));
                sources.set(map, &Owner::Neighbours(vxlan.neighbours_on().to_owned()), ips)
            }
            Change::Port(port) => {
                if port.is_inherited && port.qdisc.is_none() {
                    tracing::warn!(mac = %port.container.mac, "address spoofing is possible: no \
                         port filter until this container is restarted");
                }
                let ips = port.container.addresses.iter().flatten().copied().map(Source::Ip);
                let own = ips.chain([Source::Mac(port.container.mac)]);
                sources.set(map, &Owner::Port(port.index), own)
            }
            Change::PortRemoved(port) => sources.set(map, &Owner::Port(port.index), []),
            Change::Entries(ops) => {
                ops.iter().map(|op| self.mirror(network, op)).fold(Ok(()), Result::and)
            }
            _ => Ok(()),
        }
    }

    fn remove(&mut self, number: u16) -> Result<(), NetlinkError> {
        self.networks.remove(&number).map_or(Ok(()), |sources| sources.clear(&mut self.map))
    }

    /// A port keeps the previous agent's filter until the map has the addresses of all ports.
    fn placement(
        &self,
        Context { number, devices, .. }: Context<'_>,
        link: &Target,
    ) -> Placement<u16> {
        let is_ready = devices.ports.get(&link.name).is_some_and(|port| {
            let is_replaceable = port.qdisc.is_some() && devices.unrestored.is_empty();
            port.container.addresses.is_some() && (!port.is_inherited || is_replaceable)
        });
        if is_ready { Placement::Attach(number) } else { Placement::Keep }
    }
}
