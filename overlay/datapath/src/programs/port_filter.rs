//! The port filter: an endpoint cannot send with the MAC or an IP address of another endpoint or of
//! the gateway (`port_filter/port_filter.c`, ADR 33).
//!
//! The tc filters stay attached when the agent exits. The next agent fills its own eBPF map and
//! then replaces each filter atomically, so no port is ever unfiltered.

mod program;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::Mac;
use weft_planner::observed::ObservedNamespace;
use weft_planner::op::{Bridge, KernelOp, Neighbour, Vxlan};

use self::program::Program;
use self::sources::{Owner, Sources};
use crate::kernel::announce::Announcement;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::tc::{self, Qdisc};
use crate::kernel::{fdb, link, neigh};

/// A MAC or IP address that a frame can carry as its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Mac(Mac),
    Ip(IpAddr),
}

/// The filter's program and map, shared by all networks of a host.
#[derive(Debug)]
pub(crate) struct PortFilter {
    program: Program,
    /// The qdisc to add to a port that has none.
    qdisc: Qdisc,
    /// The filter's state for each network, by namespace name.
    networks: BTreeMap<String, Network>,
}

#[derive(Debug)]
struct Network {
    sources: Sources,
    ports: BTreeMap<String, Port>,
    /// Ports that the previous agent created, and whose addresses are not in this agent's eBPF map
    /// yet.
    unadopted: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy)]
struct Port {
    index: u32,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The port keeps the previous agent's filter until the addresses of all the network's ports
    /// are in this agent's eBPF map.
    Inherited,
    /// The port is ready for this agent's filter, which is not attached yet.
    Pending,
    Filtered,
    /// The port stays unfiltered. An earlier release created it without a qdisc, which the filter
    /// needs, and adding a qdisc to a port in use would drop packets.
    Unfiltered,
}

impl PortFilter {
    pub(crate) fn load(qdisc: Qdisc) -> Result<Self, NetlinkError> {
        Ok(Self { program: Program::load()?, qdisc, networks: BTreeMap::new() })
    }

    /// Marks a gateway's addresses as allocated, so that endpoints cannot send from them. The first
    /// call for a namespace also registers the network.
    pub(crate) async fn ensure_bridge(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        bridge: &Bridge,
    ) -> Result<(), NetlinkError> {
        if !self.networks.contains_key(namespace) {
            let links = link::list(connection).await?.into_iter();
            let ports = links.filter(|link| link.kind == "veth" && link.master.is_some());
            let network = Network {
                sources: Sources::new(self.free_number()?),
                ports: BTreeMap::new(),
                unadopted: ports.map(|port| port.name).collect(),
            };
            self.networks.insert(namespace.to_owned(), network);
        }
        let ips = bridge.addresses.iter().map(|address| Source::Ip(address.ip()));
        let owner = Owner::Gateway(bridge.name.clone());
        self.set(namespace, &owner, ips.chain([Source::Mac(bridge.mac)]))
    }

    fn free_number(&self) -> Result<u16, NetlinkError> {
        let taken: BTreeSet<_> = self.networks.values().map(|n| n.sources.network).collect();
        let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
        let free = (1..=u16::MAX).find(|number| !taken.contains(number));
        free.ok_or_else(|| NetlinkError::io("add a network to the port filter", full))
    }

    fn set(
        &mut self,
        namespace: &str,
        owner: &Owner,
        sources: impl IntoIterator<Item = Source>,
    ) -> Result<(), NetlinkError> {
        let Some(network) = self.networks.get_mut(namespace) else { return Ok(()) };
        network.sources.set(&mut self.program, owner, sources)
    }

    /// Marks the addresses in a VXLAN device's FDB and neighbour entries as allocated, so that
    /// local endpoints cannot send from them. The entries are read from the kernel, because a
    /// restarted agent has not received the remote endpoints' records yet.
    pub(crate) async fn ensure_vxlan(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        vxlan: &Vxlan,
    ) -> Result<(), NetlinkError> {
        let device = link::get(connection, &vxlan.name).await?.index;
        let fdb = fdb::list(connection, device).await?;
        let device = link::get(connection, vxlan.neighbours_on()).await?.index;
        let neighbours = neigh::list(connection, device).await?;
        self.set_remote(
            namespace,
            vxlan,
            fdb.iter().map(|e| e.mac),
            neighbours.iter().map(|e| e.ip),
        )
    }

    fn set_remote(
        &mut self,
        namespace: &str,
        vxlan: &Vxlan,
        macs: impl Iterator<Item = Mac>,
        ips: impl Iterator<Item = IpAddr>,
    ) -> Result<(), NetlinkError> {
        self.set(namespace, &Owner::Fdb(vxlan.name.clone()), macs.map(Source::Mac))?;
        let owner = Owner::Neighbours(vxlan.neighbours_on().to_owned());
        self.set(namespace, &owner, ips.map(Source::Ip))
    }

    /// Applies an FDB or neighbour operation to the filter's map of allocated addresses.
    pub(crate) fn follow_entry(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let (namespace, owner, source) = match op {
            KernelOp::ReplaceFdb { namespace, device, entry }
            | KernelOp::RemoveFdb { namespace, device, entry } => {
                (namespace, Owner::Fdb(device.clone()), Source::Mac(entry.mac))
            }
            KernelOp::ReplaceNeighbour { namespace, device, entry }
            | KernelOp::RemoveNeighbour { namespace, device, entry } => {
                (namespace, Owner::Neighbours(device.clone()), Source::Ip(entry.ip))
            }
            _ => return Ok(()),
        };
        let Some(network) = self.networks.get_mut(namespace) else { return Ok(()) };
        if matches!(op, KernelOp::RemoveFdb { .. } | KernelOp::RemoveNeighbour { .. }) {
            network.sources.remove(&mut self.program, &owner, source)
        } else {
            network.sources.add(&mut self.program, &owner, source)
        }
    }

    /// Reserves a local endpoint's addresses for its port, and attaches the filter to the port.
    pub(crate) async fn ensure_port(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        name: &str,
        (mac, ips): (Mac, Vec<IpAddr>),
    ) -> Result<(), NetlinkError> {
        let Some(network) = self.networks.get_mut(namespace) else { return Ok(()) };
        let index = link::get(connection, name).await?.index;
        if network.ports.get(name).is_some_and(|port| port.index != index) {
            network.remove_port(&mut self.program, name)?;
        }
        let state = if network.unadopted.remove(name) { State::Inherited } else { State::Pending };
        network.ports.entry(name.to_owned()).or_insert(Port { index, state });
        let sources = ips.into_iter().map(Source::Ip).chain([Source::Mac(mac)]);
        network.sources.set(&mut self.program, &Owner::Port(index), sources)?;
        network.attach(connection, &self.program, self.qdisc).await
    }

    /// Returns the announcement of a new neighbour entry, if a local endpoint is waiting for it.
    pub(crate) fn awaited(&mut self, namespace: &str, entry: Neighbour) -> Option<Announcement> {
        let network = self.networks.get(namespace)?;
        let is_awaited = self.program.take_unresolved(network.sources.network, entry.ip);
        is_awaited.then(|| Announcement { ports: network.ports.keys().cloned().collect(), entry })
    }

    pub(crate) fn remove_port(&mut self, namespace: &str, name: &str) -> Result<(), NetlinkError> {
        let network = self.networks.get_mut(namespace);
        network.map_or(Ok(()), |network| network.remove_port(&mut self.program, name))
    }

    pub(crate) fn remove_network(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        let network = self.networks.remove(namespace);
        network.map_or(Ok(()), |network| network.sources.clear(&mut self.program))
    }

    /// Reattaches missing filters, and updates the eBPF map from the kernel's FDB and neighbour
    /// entries.
    pub(crate) async fn reconcile(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        observed: &ObservedNamespace,
    ) -> Result<(), NetlinkError> {
        let mut outcome = Ok(());
        for vxlan in observed.vxlans.values() {
            let macs = vxlan.fdb.iter().map(|entry| entry.mac);
            let ips = vxlan.neighbours.iter().map(|entry| entry.ip);
            outcome = outcome.and(self.set_remote(namespace, &vxlan.shape, macs, ips));
        }
        let Some(network) = self.networks.get_mut(namespace) else { return outcome };
        network.unadopted.retain(|name| observed.ports.contains_key(name));
        let gone = network.ports.keys().filter(|name| !observed.ports.contains_key(*name));
        for name in gone.cloned().collect::<Vec<_>>() {
            network.remove_port(&mut self.program, &name)?;
        }
        for port in network.ports.values_mut() {
            if port.state == State::Filtered
                && !tc::is_attached(connection, port.index, tc::PORT_FILTER).await?
            {
                port.state = State::Pending;
            }
        }
        outcome.and(network.attach(connection, &self.program, self.qdisc).await)
    }
}

impl Network {
    fn remove_port(&mut self, program: &mut Program, name: &str) -> Result<(), NetlinkError> {
        self.unadopted.remove(name);
        let port = self.ports.remove(name);
        port.map_or(Ok(()), |port| self.sources.set(program, &Owner::Port(port.index), []))
    }

    /// Attaches the filter to all ports that are ready for it.
    async fn attach(
        &mut self,
        connection: &mut Connection,
        program: &Program,
        qdisc: Qdisc,
    ) -> Result<(), NetlinkError> {
        let class = self.sources.network;
        let program = tc::Program { name: "port_filter", program: &program.fd, class };
        let mut outcome = Ok(());
        for (name, port) in &mut self.ports {
            if port.state == State::Inherited && self.unadopted.is_empty() {
                if matches!(tc::qdisc(connection, port.index).await, Ok(None)) {
                    tracing::warn!(
                        port = name,
                        "address spoofing is possible: no port filter until this container is \
                         restarted"
                    );
                    port.state = State::Unfiltered;
                } else {
                    port.state = State::Pending;
                }
            }
            if port.state != State::Pending {
                continue;
            }
            let attached = async {
                tc::ensure_qdisc(connection, port.index, qdisc).await?;
                tc::attach(connection, port.index, tc::PORT_FILTER, &program).await
            };
            match attached.await {
                Ok(()) => port.state = State::Filtered,
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}
