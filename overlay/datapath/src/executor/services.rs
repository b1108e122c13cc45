//! Keeps the eBPF load balancer in step with the services and with kernel operations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_api::NetworkId;
use weft_planner::op::{EndpointLink, HandedLink, KernelOp};
use weft_planner::publish::Protocol;
use weft_planner::wireguard::NAMESPACE;
use weft_planner::{Network, Planner, names};

use super::Executor;
use crate::firewall::services::ServiceBackends;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace;
use crate::programs::balancer::{self, Balancer, Previous};

/// The interval between sweeps of the table of connections. It exceeds the lifetime of an idle UDP
/// flow, which needs its service's entry but does not show in a sweep.
const SWEEP_INTERVAL: Duration = Duration::from_secs(300);

/// The desired state of the eBPF load balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DesiredServices {
    /// The services of each network.
    pub backends: BTreeMap<NetworkId, ServiceBackends>,
    /// Whether the records of all containers have arrived. Until then, a backend that the previous
    /// agent wrote stays, unless its address is in `recorded`.
    pub is_complete: bool,
    /// The addresses of the containers whose records have arrived.
    pub recorded: BTreeSet<(NetworkId, IpAddr)>,
}

/// The state of the eBPF load balancer on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BalancerStatus {
    /// Why this host cannot run the load balancer. Services then need nftables rules in each
    /// container.
    pub unavailable: Option<String>,
    /// Why the last update failed.
    pub error: Option<String>,
    /// The number of idle TCP connections that were deleted from the nearly full flow table.
    pub evicted_connections: u64,
    /// The number of packets whose TCP connection found the flow table full.
    pub overflows: u64,
}

#[derive(Debug, Default)]
pub(super) struct ServiceState {
    balancer: Option<Balancer>,
    wanted: DesiredServices,
    /// The backends or their MACs may have changed.
    is_outdated: bool,
    /// Some network has had working filters, so the kernel supports them.
    has_worked: bool,
    swept: Option<Instant>,
    status: BalancerStatus,
}

impl ServiceState {
    pub(super) fn note_operations(&mut self, ops: &[KernelOp]) {
        self.is_outdated |= !ops.is_empty();
    }

    fn report(&mut self, outcome: Result<(), NetlinkError>) {
        let Err(error) = outcome else { return };
        if self.status.error.replace(error.to_string()) != self.status.error {
            tracing::warn!(%error, "cannot update the load balancer");
        }
    }
}

impl Executor {
    /// Sets the services, which [`Self::ensure_services`] applies.
    pub fn set_services(&mut self, services: DesiredServices) {
        (self.services.wanted, self.services.is_outdated) = (services, true);
    }

    /// Applies the services to the kernel. Call it after executing the planner's operations.
    pub async fn ensure_services(&mut self, planner: &Planner) {
        self.update_services(planner, None).await;
    }

    /// Like [`Self::ensure_services`], but also restores filters and deletes unused entries.
    pub async fn verify_services(&mut self, planner: &Planner, now: Instant) {
        self.update_services(planner, Some(now)).await;
    }

    async fn update_services(&mut self, planner: &Planner, verify_at: Option<Instant>) {
        let verify = verify_at.is_some();
        let is_due = std::mem::take(&mut self.services.is_outdated) || verify;
        if !is_due || self.services.status.unavailable.is_some() {
            return;
        }
        let mut outcome = Ok(());
        for network in planner.built_networks() {
            outcome = outcome.and(self.ensure_network_services(network, verify).await);
        }
        if let Some(now) = verify_at {
            outcome = outcome.and(self.sweep_services(planner, now).await);
        }
        match outcome {
            Ok(()) if verify => self.services.status.error = None,
            Err(error) if error.lost_responses() => {
                self.connections.reset();
                self.services.report(Err(error));
            }
            Err(error) if !self.services.has_worked => self.fall_back(&error).await,
            outcome => self.services.report(outcome),
        }
    }

    /// Returns the state of the eBPF load balancer.
    pub fn balancer_status(&self) -> BalancerStatus {
        let counters = self.services.balancer.as_ref().map(Balancer::counters);
        let [evicted_connections, overflows] = counters.unwrap_or_default();
        BalancerStatus { evicted_connections, overflows, ..self.services.status.clone() }
    }

    /// Returns the backend that the eBPF load balancer chose for a flow from a local client to a
    /// virtual IP.
    pub fn service_backend(
        &self,
        network: NetworkId,
        protocol: Protocol,
        (client, service): (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        let balancer = self.services.balancer.as_ref()?;
        balancer.backend(&names::namespace(network), protocol, (client, service))
    }

    async fn ensure_network_services(
        &mut self,
        network: &Network,
        verify: bool,
    ) -> Result<(), NetlinkError> {
        let (id, namespace) = (network.id, network.namespace.as_str());
        let is_new = !self.services.balancer.as_ref().is_some_and(|all| all.has(namespace));
        if is_new {
            // The namespace is missing if its creation failed. The reconciler creates it later.
            if !self.services.wanted.backends.contains_key(&id)
                || !namespace::is_pinned(self.pin_path(namespace))
            {
                return Ok(());
            }
            if self.services.balancer.is_none() {
                self.load_balancer(Previous::default()).await?;
            }
        }
        let qdisc = self.port_qdisc();
        let ServiceState { balancer: Some(balancer), wanted, .. } = &mut self.services else {
            return Ok(());
        };
        if is_new {
            balancer.add(namespace);
        }
        let none = ServiceBackends::new();
        let is_unconfirmed = |ip| !wanted.is_complete && !wanted.recorded.contains(&(id, ip));
        let updated =
            balancer.update(network, wanted.backends.get(&id).unwrap_or(&none), is_unconfirmed);
        if is_new || verify {
            let connection = &mut self.connections.network(namespace).await?.connection;
            let attached = balancer.attach((namespace, connection), None, qdisc).await;
            self.share_transit_filters();
            attached?;
            self.services.has_worked = true;
        }
        updated
    }

    async fn load_balancer(&mut self, previous: Previous) -> Result<(), NetlinkError> {
        let scratch = self.connections.pins().with_file_name("bpf");
        // The kernel's eBPF verifier would stall the async runtime, and with it the agent's gossip.
        let loaded = tokio::task::spawn_blocking(move || Balancer::load(previous, &scratch));
        let aborted = |error| NetlinkError::io("load eBPF programs", std::io::Error::other(error));
        self.services.balancer = Some(loaded.await.map_err(aborted)??);
        Ok(())
    }

    /// Takes over the previous agent's load balancer. This must precede the creation of transit
    /// veths: without its filter, a transit veth would deliver untranslated replies.
    pub(super) async fn adopt_balancer(&mut self) {
        let mut previous = Previous::default();
        let names = namespace::list_pinned(self.connections.pins()).unwrap_or_default();
        for name in names.iter().filter(|name| *name != NAMESPACE) {
            let found = match self.connections.network(name).await {
                Ok(network) => previous.find((name, &mut network.connection)).await,
                Err(error) => super::ignore_missing_namespace(error),
            };
            self.services.report(found);
        }
        if previous.numbers.is_empty() {
            return;
        }
        match self.load_balancer(previous).await {
            Ok(()) => self.services.has_worked = true,
            Err(error) => self.fall_back(&error).await,
        }
    }

    /// Gives up on the eBPF load balancer until the agent restarts.
    async fn fall_back(&mut self, cause: &NetlinkError) {
        tracing::info!(error = %cause, "eBPF load balancer unavailable; services use nftables");
        self.services.status.unavailable = Some(cause.to_string());
        self.services.balancer = None;
        self.share_transit_filters();
        let names = namespace::list_pinned(self.connections.pins()).unwrap_or_default();
        for name in names.iter().filter(|name| *name != NAMESPACE) {
            // A kernel without tc filters refuses their removal too.
            drop(self.detach_balancer(name).await);
        }
    }

    async fn detach_balancer(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        match self.connections.network(namespace).await {
            Ok(network) => balancer::detach(&mut network.connection).await,
            Err(error) => super::ignore_missing_namespace(error),
        }
    }

    async fn sweep_services(
        &mut self,
        planner: &Planner,
        now: Instant,
    ) -> Result<(), NetlinkError> {
        let ServiceState { balancer: Some(balancer), swept, .. } = &mut self.services else {
            return Ok(());
        };
        if now.saturating_duration_since(*swept.get_or_insert(now)) < SWEEP_INTERVAL {
            return Ok(());
        }
        *swept = Some(now);
        for namespace in balancer.sweep(planner.built_networks())? {
            self.detach_balancer(&namespace).await?;
            self.forget_services(&namespace)?;
        }
        Ok(())
    }

    fn forget_services(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        let Some(balancer) = &mut self.services.balancer else { return Ok(()) };
        let forgotten = balancer.forget(namespace);
        if balancer.namespaces().next().is_none() {
            // Dropping the programs frees their flow tables.
            (self.services.balancer, self.services.has_worked) = (None, false);
        }
        self.share_transit_filters();
        forgotten
    }

    pub(super) fn share_transit_filters(&mut self) {
        if let Some(fast_path) = &mut self.fast_path {
            let filters = self.services.balancer.as_ref().map(Balancer::transit_filters);
            fast_path.transit_filters = filters.unwrap_or_default();
        }
    }

    /// Attaches the filter to a link that an operation has created or adopted.
    pub(super) async fn balance_after(&mut self, op: &KernelOp) {
        let outcome = self.try_balance_after(op).await;
        self.services.report(outcome);
    }

    async fn try_balance_after(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let (namespace, link) = match op {
            KernelOp::EnsureVxlan { namespace, vxlan } => (namespace, &vxlan.name),
            KernelOp::EnsureEndpoint { namespace, link: EndpointLink { port, .. } }
            | KernelOp::EnsureHanded { namespace, link: HandedLink { port, .. } } => {
                (namespace, port)
            }
            KernelOp::RemoveNamespace { name } => return self.forget_services(name),
            _ => return Ok(()),
        };
        let qdisc = self.port_qdisc();
        let Some(balancer) = self.services.balancer.as_ref().filter(|all| all.has(namespace))
        else {
            return Ok(());
        };
        let connection = &mut self.connections.network(namespace).await?.connection;
        balancer.attach((namespace, connection), Some(link), qdisc).await
    }
}
