//! Keeps the port filter, an eBPF program against address spoofing, in step with kernel operations.
//! On a host without eBPF, endpoints work unfiltered, so no operation fails because of the filter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_planner::Planner;
use weft_planner::observed::Observed;
use weft_planner::op::{KernelOp, Place};

use super::Executor;
use crate::kernel::announce;
use crate::kernel::error::NetlinkError;
use crate::kernel::tc::Qdisc;
use crate::programs::port_filter::PortFilter;

#[derive(Debug, Default)]
pub(super) struct Filtering {
    filter: Option<PortFilter>,
    load_attempted: bool,
    /// The IP addresses of the endpoints in the next batch's `EnsureHanded` operations, by
    /// namespace and port.
    handed: BTreeMap<(String, String), Vec<IpAddr>>,
    /// The last error. Each reconciliation retries, so the error is stored to avoid logging it
    /// repeatedly.
    last_error: Option<String>,
}

impl Filtering {
    fn report(&mut self, outcome: Result<(), NetlinkError>) {
        let Err(error) = outcome else { return };
        if self.last_error.replace(error.to_string()) != self.last_error {
            tracing::warn!(%error, "port filter failed: containers can use each other's addresses");
        }
    }
}

impl Executor {
    /// Records the IP addresses of the endpoints that `ops` hand to a container engine, because
    /// [`KernelOp::EnsureHanded`] does not include them. Call it before [`Self::apply`], or the
    /// port filter ignores those endpoints.
    pub fn note_addresses(&mut self, planner: &Planner, ops: &[KernelOp]) {
        let handed = ops.iter().filter_map(|op| {
            let KernelOp::EnsureHanded { namespace, link } = op else { return None };
            Some(((namespace.clone(), link.port.clone()), planner.addresses_of(namespace, link)?))
        });
        self.filtering.handed = handed.collect();
    }

    /// Chooses the qdisc for new ports: `clsact` if the fast path runs, and otherwise `ingress`.
    ///
    /// Only the fast path needs `clsact`. After a rollback, release 0.2.0 with its fast path off
    /// could not limit the bandwidth of a port that has `clsact`.
    pub(super) fn port_qdisc(&self) -> Qdisc {
        if self.fast_path.is_some() { Qdisc::Clsact } else { Qdisc::Ingress }
    }

    pub(super) const fn has_port_filter(&self) -> bool {
        self.filtering.filter.is_some()
    }

    pub(super) async fn filter_after(&mut self, op: &KernelOp) {
        let outcome = self.try_filter_after(op).await;
        self.filtering.report(outcome);
    }

    async fn try_filter_after(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        if !std::mem::replace(&mut self.filtering.load_attempted, true) {
            self.filtering.filter = Some(PortFilter::load(self.port_qdisc())?);
        }
        let Some(filter) = &mut self.filtering.filter else { return Ok(()) };
        match op {
            KernelOp::EnsureBridge { namespace, bridge } => {
                let connection = &mut self.connections.network(namespace).await?.connection;
                filter.ensure_bridge((namespace, connection), bridge).await
            }
            KernelOp::EnsureVxlan { namespace, vxlan } => {
                let connection = &mut self.connections.network(namespace).await?.connection;
                filter.ensure_vxlan((namespace, connection), vxlan).await
            }
            KernelOp::EnsureEndpoint { namespace, link } => {
                let ips = link.addresses.iter().map(ipnetwork::IpNetwork::ip).collect();
                let connection = &mut self.connections.network(namespace).await?.connection;
                filter.ensure_port((namespace, connection), &link.port, (link.mac, ips)).await
            }
            KernelOp::EnsureHanded { namespace, link } => {
                let key = (namespace.clone(), link.port.clone());
                let Some(ips) = self.filtering.handed.get(&key).cloned() else { return Ok(()) };
                let connection = &mut self.connections.network(namespace).await?.connection;
                filter.ensure_port((namespace, connection), &link.port, (link.mac, ips)).await
            }
            KernelOp::RemoveLink { place: Place::Network(namespace), name } => {
                filter.remove_port(namespace, name)
            }
            KernelOp::RemoveNamespace { name } => filter.remove_network(name),
            _ => Ok(()),
        }
    }

    /// Applies FDB and neighbour operations to the port filter's map, except those that `failed`.
    pub(super) fn filter_after_entries(&mut self, ops: &[KernelOp], failed: &BTreeSet<usize>) {
        let Some(filter) = &mut self.filtering.filter else { return };
        let done = ops.iter().enumerate().filter(|(at, _)| !failed.contains(at));
        let outcome = done.map(|(_, op)| filter.follow_entry(op)).fold(Ok(()), Result::and);
        self.filtering.report(outcome);
    }

    /// Announces the new neighbours that local endpoints have tried to resolve in vain.
    pub(super) async fn answer_waiting(&mut self, ops: &[KernelOp], failed: &BTreeSet<usize>) {
        let Some(filter) = &mut self.filtering.filter else { return };
        let mut awaited: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (_, op) in ops.iter().enumerate().filter(|(at, _)| !failed.contains(at)) {
            if let KernelOp::ReplaceNeighbour { namespace, entry, .. } = op
                && let Some(announcement) = filter.awaited(namespace, entry.clone())
            {
                awaited.entry(namespace).or_default().push(announcement);
            }
        }
        for (namespace, announcements) in awaited {
            // A failure only delays the endpoints until their next request.
            if let Ok(network) = self.connections.network(namespace).await {
                drop(announce::send(&network.namespace, announcements).await);
            }
        }
    }

    pub(super) async fn reconcile_filter(&mut self, observed: &Observed) {
        for (name, there) in &observed.namespaces {
            let Some(filter) = &mut self.filtering.filter else { return };
            let outcome = match self.connections.network(name).await {
                Ok(network) => filter.reconcile((name, &mut network.connection), there).await,
                Err(error) => Err(error),
            };
            self.filtering.report(outcome);
        }
    }
}
