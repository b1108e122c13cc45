//! Keeps the programs in step with kernel operations.

use ipnetwork::IpNetwork;
use weft_collections::SortedMap;
use weft_planner::Planner;
use weft_planner::op::{KernelOp, Origin, Place};

use super::{Filters, read_entries};
use crate::bpf::attachments::{LinkRole, Target};
use crate::bpf::desired::{Container, Port};
use crate::bpf::program::Change;
use crate::connections::Connections;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, PrepareLink};
use crate::kernel::{announce, tc};
use crate::programs::port_filter::PortFilter;

/// Gives a link its filters before the link is set up.
pub(crate) struct LinkFilters<'a> {
    filters: &'a mut Filters,
    namespace: &'a str,
    container: Option<Container>,
}

impl PrepareLink for LinkFilters<'_> {
    /// Fails only for a link that is down. A running link keeps the filters that it has.
    async fn prepare(self, connection: &mut Connection, name: &str) -> Result<(), NetlinkError> {
        let Self { filters, namespace, container } = self;
        let link = link::get(connection, name).await?;
        let (is_new, Some(link)) = (!link.up, Target::of(link)) else { return Ok(()) };
        let role = link.role;
        let prepared = filters.prepare((namespace, connection), (link, is_new), container).await;
        if let Err(error) = prepared {
            filters.fail(namespace, &error);
            let scope = (namespace, &filters.networks[namespace], &filters.desired);
            if is_new && filters.programs.iter().any(|program| program.is_required(scope)) {
                return Err(error);
            }
        }
        if is_new { filters.admit(namespace, role) } else { Ok(()) }
    }
}

impl Filters {
    /// Reads the addresses of the endpoints that these operations hand to a container engine.
    pub(crate) fn read_engine_addresses(&mut self, planner: &Planner, ops: &[KernelOp]) {
        let addresses = ops.iter().filter_map(|op| {
            let KernelOp::EnsureHanded { namespace, link } = op else { return None };
            Some(((namespace.clone(), link.port.clone()), planner.addresses_of(namespace, link)?))
        });
        self.engine_addresses = addresses.collect();
    }

    /// Returns the preparation of a link other than a port.
    pub(crate) fn for_link<'a>(&'a mut self, namespace: &'a str) -> LinkFilters<'a> {
        LinkFilters { filters: self, namespace, container: None }
    }

    /// Returns the preparation of an endpoint operation's port.
    pub(crate) fn for_port<'a>(&'a mut self, namespace: &'a str, op: &KernelOp) -> LinkFilters<'a> {
        let container = match op {
            KernelOp::EnsureEndpoint { link, .. } => {
                let addresses = Some(link.addresses.iter().map(IpNetwork::ip).collect());
                Some(Container { bridge: link.bridge.clone(), mac: link.mac, addresses })
            }
            KernelOp::EnsureHanded { link, .. } => {
                let key = (namespace.to_owned(), link.port.clone());
                let addresses = self.engine_addresses.get(&key).cloned();
                Some(Container { bridge: link.bridge.clone(), mac: link.mac, addresses })
            }
            _ => None,
        };
        LinkFilters { filters: self, namespace, container }
    }

    async fn prepare(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
        (link, is_new): (Target, bool),
        container: Option<Container>,
    ) -> Result<(), NetlinkError> {
        let port_qdisc = self.port_qdisc();
        let has_ebpf = self.programs.iter().all(|program| program.unsupported().is_none());
        let devices = self.networks.entry(namespace.to_owned()).or_default();
        let is_inherited = devices.unrestored.remove(&link.name);
        let ends_restore = is_inherited && devices.unrestored.is_empty();
        if link.role == LinkRole::Gateway {
            devices.can_filter_gateway |= is_new;
            self.list_links((namespace, connection)).await?;
        }
        if let Some(container) = container {
            // A program that loads later then finds the qdisc. A port also works without one.
            let qdisc = if is_new && has_ebpf {
                tc::ensure_qdisc(connection, link.index, port_qdisc).await.ok()
            } else {
                tc::qdisc(connection, link.index).await.ok().flatten()
            };
            let is_inherited = is_inherited && !is_new;
            let port =
                Port { index: link.index, container, qdisc, is_inherited, is_limited: false };
            self.set_port(namespace, &link.name, port);
        }
        let scope = (namespace, &self.networks[namespace], &self.desired);
        for program in self.programs.iter_mut().filter(|_| is_new && link.role != LinkRole::Transit)
        {
            program.retry(namespace);
            if program.is_required(scope) {
                program.end_pause();
            }
        }
        if ends_restore || !self.is_settled(namespace) {
            return self.settle((namespace, connection), None).await;
        }
        self.configure(namespace, None).await;
        self.attach((namespace, connection), &[link]).await.map(drop)
    }

    fn set_port(&mut self, namespace: &str, name: &str, mut port: Port) {
        let ports = &mut self.networks.entry(namespace.to_owned()).or_default().ports;
        let mut before = ports.remove(name);
        let identity = (port.index, port.container.mac);
        if let Some(same) = before.take_if(|it| (it.index, it.container.mac) == identity) {
            port.container.addresses = port.container.addresses.or(same.container.addresses);
            port.qdisc = port.qdisc.or(same.qdisc);
            port.is_inherited = same.is_inherited;
            port.is_limited |= same.is_limited;
        }
        ports.insert(name.to_owned(), port.clone());
        if let Some(replaced) = before {
            self.apply(namespace, Change::PortRemoved(&replaced));
        }
        self.apply(namespace, Change::Port(&port));
    }

    /// Stops redirecting packets to a link that an operation is about to delete or rate-limit.
    pub(crate) async fn before(&mut self, sockets: &mut Connections, op: &KernelOp) {
        match network_of(op) {
            Some(namespace) => _ = self.outdated.insert(namespace.clone()),
            None => self.invalidate(),
        }
        if let Err(error) = self.inherit(sockets).await {
            tracing::warn!(%error, "cannot read the previous agent's eBPF filters");
        }
        let (namespace, link) = match op {
            KernelOp::RemoveLink { place: Place::Network(namespace), name } => {
                let Some(devices) = self.networks.get_mut(namespace) else { return };
                if let Some(port) = devices.ports.remove(name) {
                    self.apply(namespace, Change::PortRemoved(&port));
                } else if devices.tunnels.remove(name).is_some() {
                    self.apply(namespace, Change::TunnelDown(name));
                }
                return;
            }
            KernelOp::EnsureLimits { namespace, port: name, .. } => {
                let port = self.networks.get(namespace).and_then(|it| it.ports.get(name));
                let Some(port) = port.cloned() else { return };
                let link = Target { index: port.index, name: name.clone(), role: LinkRole::Port };
                self.set_port(namespace, name, Port { is_limited: true, ..port });
                (namespace, link)
            }
            _ => return,
        };
        let attached = async {
            let connection = &mut sockets.network(namespace).await?.connection;
            self.attach((namespace, connection), &[link]).await.map(drop)
        };
        let attached = attached.await;
        self.report(sockets, namespace, attached);
    }

    /// Records the device that an operation has created or the namespace that it has removed.
    pub(crate) async fn after(&mut self, sockets: &mut Connections, op: &KernelOp) {
        match op {
            KernelOp::EnsureBridge { namespace, bridge } => {
                let devices = self.networks.entry(namespace.clone()).or_default();
                devices.bridges.insert(bridge.name.clone(), bridge.clone());
                self.apply(namespace, Change::Bridge(bridge));
            }
            KernelOp::EnsureVxlan { namespace, vxlan } => {
                let devices = self.networks.entry(namespace.clone()).or_default();
                devices.tunnels.insert(vxlan.name.clone(), vxlan.clone());
                let added = async {
                    let connection = &mut sockets.network(namespace).await?.connection;
                    let (fdb, neighbours) = read_entries(connection, vxlan).await?;
                    self.apply(namespace, Change::Tunnel(vxlan, &fdb, &neighbours));
                    self.settle((namespace, connection), None).await
                };
                let added = added.await;
                self.report(sockets, namespace, added);
                match vxlan.origin {
                    Origin::Host => self.ensure_transit(sockets, namespace, vxlan).await,
                    Origin::Wireguard => self.remove_transit(sockets, namespace, vxlan).await,
                }
                self.verify_routes(sockets).await;
            }
            KernelOp::RemoveNamespace { name } => {
                self.networks.remove(name);
                self.awaiting_planner.remove(name);
                for program in &mut self.programs {
                    program.stop(name).await;
                }
            }
            _ => {}
        }
    }

    /// Mirrors FDB and neighbour operations, by namespace, and announces the new neighbours that
    /// local endpoints have tried to resolve in vain.
    pub(crate) async fn after_entries(
        &mut self,
        sockets: &mut Connections,
        entries: &SortedMap<&str, Vec<&KernelOp>>,
    ) {
        for (namespace, ops) in entries {
            self.outdated.insert((*namespace).to_owned());
            self.apply(namespace, Change::Entries(ops));
            let awaited = self.program_mut().map(PortFilter::take_awaited).unwrap_or_default();
            // A failure only delays the endpoints until their next request.
            if !awaited.is_empty()
                && let Ok(network) = sockets.network(namespace).await
            {
                drop(announce::send(&network.namespace, awaited).await);
            }
        }
        self.verify_routes(sockets).await;
    }
}

/// The namespace of the only network that an operation can affect.
const fn network_of(op: &KernelOp) -> Option<&String> {
    match op {
        KernelOp::EnsureEndpoint { namespace, .. }
        | KernelOp::EnsureHanded { namespace, .. }
        | KernelOp::EnsureLimits { namespace, .. }
        | KernelOp::RemoveLink { place: Place::Network(namespace), .. } => Some(namespace),
        _ => None,
    }
}
