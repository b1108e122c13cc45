//! Keeps the policy filter in step with the compiled policies and with kernel operations.
//!
//! An operation fails if its link cannot be filtered. Only on a host without eBPF do containers
//! run unfiltered, which [`PolicyStatus::unavailable`] reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nix::errno::Errno;
use weft_api::NetworkId;
use weft_planner::op::{EndpointLink, HandedLink, KernelOp};
use weft_planner::wireguard::NAMESPACE;
use weft_planner::{Planner, names};
use weft_policy::Table;

use super::{Executor, ignore_missing_namespace};
use crate::kernel::error::{NetlinkError, Tolerate};
use crate::kernel::{link, namespace};
use crate::programs::policy::{self, Denials, FlowRecord, LinkFilter, PolicyFilter, Previous};
use crate::programs::port_filter::PortFilter;

/// An unused program is dropped after this many scans, which frees its flow tables. Until then, a
/// policy that follows a check does not wait for the kernel's verifier again.
const UNUSED_SCANS_MAX: u8 = 12;

/// The state of network policies on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyStatus {
    /// Why this host cannot run eBPF programs, and so cannot enforce policies.
    pub unavailable: Option<String>,
    /// Why the last update failed. The previous tables then stay in force.
    pub error: Option<String>,
    /// The counters of each network that has a policy and devices on this host.
    pub denials: BTreeMap<NetworkId, Denials>,
}

#[derive(Debug, Default)]
pub(super) struct PolicyState {
    filter: Option<PolicyFilter>,
    /// The tables by namespace name. Until they are set, the previous agent's stay in force.
    wanted: Option<BTreeMap<String, (NetworkId, Arc<Table>)>>,
    is_outdated: bool,
    unused_scans: u8,
    /// The namespaces in which all links have this agent's filters.
    attached: BTreeSet<String>,
    /// Whether `status.unavailable` has been determined.
    is_probed: bool,
    status: PolicyStatus,
}

impl Executor {
    /// Sets the compiled policies, which [`Self::ensure_policies`] applies. Set a network's table
    /// before its devices are created.
    pub fn set_policies(&mut self, tables: BTreeMap<NetworkId, Arc<Table>>) {
        if !tables.is_empty() {
            self.probe_ebpf();
        }
        let named = tables.into_iter().map(|(id, table)| (names::namespace(id), (id, table)));
        let usable = named.filter(|_| self.policies.status.unavailable.is_none());
        (self.policies.wanted, self.policies.is_outdated) = (Some(usable.collect()), true);
    }

    /// The port filter is the simplest of the programs, so its failure means that eBPF is missing.
    fn probe_ebpf(&mut self) {
        let is_known = std::mem::replace(&mut self.policies.is_probed, true);
        if !is_known && self.policies.filter.is_none() && !self.has_port_filter() {
            let error = PortFilter::load(self.port_qdisc()).err();
            self.policies.status.unavailable = error.map(|error| error.to_string());
        }
    }

    /// Checks that this host can load the policy filter, unless it has no eBPF at all.
    ///
    /// # Errors
    /// The kernel refuses the program.
    pub async fn check_policies(&mut self) -> Result<PolicyStatus, NetlinkError> {
        self.probe_ebpf();
        if self.policies.status.unavailable.is_none() {
            self.load_policy_filter(Previous::default()).await?;
        }
        Ok(self.policy_status())
    }

    /// Returns the state of network policies.
    pub fn policy_status(&self) -> PolicyStatus {
        let denials = self.policies.filter.as_ref().map(PolicyFilter::denials).unwrap_or_default();
        PolicyStatus { denials, ..self.policies.status.clone() }
    }

    /// Returns the flows that were opened or denied since the last call.
    pub fn take_flow_records(&mut self) -> Vec<FlowRecord> {
        self.policies.filter.as_mut().map(PolicyFilter::take_records).unwrap_or_default()
    }

    /// Applies the policies to the kernel. Call it after executing the planner's operations. With
    /// `verify`, it also retries after a failure, and restores missing filters.
    pub async fn ensure_policies(&mut self, planner: &Planner, verify: bool) {
        let is_due = std::mem::take(&mut self.policies.is_outdated) || verify;
        let Some(wanted) = self.policies.wanted.clone().filter(|_| is_due) else { return };
        let mut outcome = Ok(());
        for (name, (id, _)) in &wanted {
            if namespace::is_pinned(self.pin_path(name)) {
                outcome = outcome.and(self.ensure_policy(planner, (name, *id), verify).await);
            }
        }
        let installed = self.policies.filter.iter().flat_map(PolicyFilter::namespaces);
        for name in installed.filter(|it| !wanted.contains_key(*it)).cloned().collect::<Vec<_>>() {
            outcome = outcome.and(self.remove_policy(&name).await);
        }
        let PolicyState { filter, unused_scans, .. } = &mut self.policies;
        let is_unused = filter.as_ref().is_some_and(|it| it.namespaces().next().is_none());
        *unused_scans = if is_unused { *unused_scans + u8::from(verify) } else { 0 };
        filter.take_if(|_| *unused_scans >= UNUSED_SCANS_MAX);
        if outcome.as_ref().is_err_and(NetlinkError::lost_responses) {
            self.connections.reset();
        }
        let error = outcome.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.policies.status.error) {
            tracing::warn!(error, "cannot update the policy filter");
        }
        self.policies.status.error = error;
    }

    async fn ensure_policy(
        &mut self,
        planner: &Planner,
        (namespace, id): (&str, NetworkId),
        verify: bool,
    ) -> Result<(), NetlinkError> {
        let Some(link_filter) = self.policy_filter_for(namespace).await? else { return Ok(()) };
        let PolicyState { filter: Some(filter), attached, .. } = &mut self.policies else {
            return Ok(());
        };
        let is_attached = attached.contains(namespace);
        if is_attached && !verify {
            return Ok(());
        }
        let connection = &mut self.connections.network(namespace).await?.connection;
        let mut links = link::list_cached(connection).await?;
        links.sort_by_key(|link| link.kind != "vxlan");
        let joined =
            planner.built_networks().filter(|one| one.id == id).flat_map(|it| it.local_endpoints());
        let macs: BTreeMap<_, _> = joined.map(|it| (names::port(it.id), it.mac)).collect();
        filter.keep_ports(namespace, &links.iter().map(|link| link.index).collect())?;
        for link in &links {
            if let Some(mac) = macs.get(&link.name) {
                filter.open_port(namespace, (link.index, *mac))?;
            }
            let done = if is_attached {
                link_filter.restore(connection, link).await
            } else {
                link_filter.attach(connection, link).await
            };
            // The link has disappeared if its container has just exited.
            done.tolerate(&[Errno::ENODEV])?;
        }
        attached.insert(namespace.to_owned());
        Ok(())
    }

    /// Writes a network's table if it has changed, and returns the filter for the network's links.
    /// Returns `None` if the network has no policy.
    pub(super) async fn policy_filter_for(
        &mut self,
        namespace: &str,
    ) -> Result<Option<LinkFilter>, NetlinkError> {
        let wanted = self.policies.wanted.as_ref().and_then(|all| all.get(namespace));
        let Some(table) = wanted.cloned() else { return Ok(None) };
        self.load_policy_filter(Previous::default()).await?;
        if let Some(mut filter) = self.policies.filter.take_if(|it| !it.has(namespace, &table.1)) {
            let name = namespace.to_owned();
            let (written, filter) = blocking(move || (filter.write(&name, table), filter)).await?;
            self.policies.filter = Some(filter);
            self.share_policy_filters();
            written?;
        }
        let filter = self.policies.filter.as_ref();
        Ok(filter.and_then(|filter| filter.link_filter(namespace, self.port_qdisc())))
    }

    async fn load_policy_filter(&mut self, previous: Previous) -> Result<(), NetlinkError> {
        if self.policies.filter.is_none() {
            let scratch = self.connections.pins().with_file_name("bpf");
            let loaded = blocking(move || PolicyFilter::load(previous, &scratch)).await?;
            self.policies.filter = Some(loaded?);
        }
        Ok(())
    }

    /// Takes over the previous agent's policy filter. No transit veth may be created unless this
    /// succeeds, because it would deliver unfiltered packets.
    pub(super) async fn adopt_policy_filter(&mut self) -> Result<(), NetlinkError> {
        let mut previous = Previous::default();
        let names = namespace::list_pinned(self.connections.pins())?;
        for name in names.iter().filter(|name| *name != NAMESPACE) {
            match self.connections.network(name).await {
                Ok(network) => previous.find((name, &mut network.connection)).await?,
                Err(error) => ignore_missing_namespace(error)?,
            }
        }
        if previous.numbers.is_empty() { Ok(()) } else { self.load_policy_filter(previous).await }
    }

    async fn remove_policy(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        self.policies.attached.remove(namespace);
        match self.connections.network(namespace).await {
            Ok(network) => policy::detach(&mut network.connection).await?,
            Err(error) => ignore_missing_namespace(error)?,
        }
        self.forget_policy(namespace)
    }

    fn forget_policy(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        self.policies.attached.remove(namespace);
        let forgotten = self.policies.filter.as_mut().map_or(Ok(()), |it| it.forget(namespace));
        self.share_policy_filters();
        forgotten
    }

    pub(super) fn share_policy_filters(&mut self) {
        let qdisc = self.port_qdisc();
        let filters = self.policies.filter.iter().flat_map(|filter| {
            let named = move |name: &String| Some((name.clone(), filter.link_filter(name, qdisc)?));
            filter.namespaces().filter_map(named)
        });
        if let Some(fast_path) = &mut self.fast_path {
            fast_path.policy_filters = filters.collect();
        }
    }

    /// Filters a link that an operation has created or adopted, and opens a container's port.
    pub(super) async fn protect_after(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let (namespace, name, mac) = match op {
            KernelOp::EnsureVxlan { namespace, vxlan } => (namespace, &vxlan.name, None),
            KernelOp::EnsureEndpoint { namespace, link: EndpointLink { port, mac, .. } }
            | KernelOp::EnsureHanded { namespace, link: HandedLink { port, mac, .. } } => {
                (namespace, port, Some(*mac))
            }
            KernelOp::RemoveNamespace { name } => return self.forget_policy(name),
            _ => return Ok(()),
        };
        let Some(link_filter) = self.policy_filter_for(namespace).await? else { return Ok(()) };
        let connection = &mut self.connections.network(namespace).await?.connection;
        let link = link::get(connection, name).await?;
        if let Some((filter, mac)) = self.policies.filter.as_mut().zip(mac) {
            filter.open_port(namespace, (link.index, mac))?;
        }
        link_filter.attach(connection, &link).await
    }
}

/// The kernel's verifier, or writing large tables, would stall the runtime and with it the gossip.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NetlinkError> {
    let aborted =
        |error| NetlinkError::io("update the policy filter", std::io::Error::other(error));
    tokio::task::spawn_blocking(work).await.map_err(aborted)
}
