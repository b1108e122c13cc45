//! Applies the planner's [`Access`](weft_planner::access::Access) for exposed networks and published
//! services.
//!
//! This covers the eBPF filters that send replies back through the forwarding host (the return
//! path), the host's NAT rules, and the reservations of published ports.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use weft_api::access::PortMapping;
use weft_planner::Planner;
use weft_planner::publish::Protocol;
use weft_planner::wireguard::NAMESPACE;

use super::Executor;
use crate::firewall::access::AccessRules;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{self, Namespace, run_in};
use crate::kernel::ports;
use crate::programs::return_path::{self, ReturnPath, Wanted};

/// The state of exposed networks and published services on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessStatus {
    /// Why the last update failed.
    pub error: Option<String>,
    /// The published ports that are closed here, because another program uses them.
    pub busy_ports: BTreeSet<PortMapping>,
    /// The errors of those `busy_ports` that are closed for another reason.
    #[doc(hidden)]
    pub port_errors: BTreeMap<PortMapping, String>,
    /// The number of TCP segments whose connection had been evicted from the full eBPF flow table,
    /// which records the host that replies must go through.
    pub evicted_flows: u64,
    /// SYNs that were dropped because a connection with the same client address and port had
    /// already arrived through another host.
    pub port_conflicts: u64,
}

#[derive(Debug, Default)]
pub(super) struct AccessState {
    return_path: Option<ReturnPath>,
    /// The network namespaces that have the return path's eBPF filters. `None` until the filters
    /// that the previous agent left have been looked up.
    filtered: Option<BTreeSet<String>>,
    previous_program: Option<u32>,
    /// The NAT rules that this agent last wrote, and how many nftables rules they amount to.
    written: Option<(AccessRules, usize)>,
    reserved: BTreeMap<PortMapping, Vec<OwnedFd>>,
    status: AccessStatus,
}

impl Executor {
    /// Applies the state from [`Planner::set_access`] to the kernel. Call it after executing the
    /// planner's operations. With `verify`, it also restores rules and filters that other programs
    /// removed.
    pub async fn ensure_access(&mut self, planner: &Planner, verify: bool) {
        if let Some(path) = self.access.return_path.as_mut().filter(|_| verify) {
            path.count_evictions();
        }
        let filtered = self.ensure_return_path(planner, verify).await;
        let outcome = filtered.and(self.ensure_access_rules(planner, verify).await);
        if outcome.as_ref().is_err_and(NetlinkError::lost_responses) {
            self.connections.reset();
        }
        let error = outcome.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.access.status.error) {
            tracing::warn!(error, "cannot set up exposed networks and published services");
        }
        self.access.status.error = error;
    }

    /// Checks that this host can load the eBPF programs that route replies, and that these ports
    /// are free to publish.
    ///
    /// # Errors
    /// The eBPF programs cannot be loaded, or another program uses a port.
    pub async fn check_access(&mut self, ports: &[PortMapping]) -> Result<(), NetlinkError> {
        self.find_previous_filters().await?;
        self.load_return_path().await?;
        let is_ours = |port| self.access.reserved.keys().any(|other| other.overlaps(port));
        let mut new = ports.iter().filter(|port| !is_ours(port));
        new.try_for_each(|port| reserve(&self.connections.host, *port).map(drop))
    }

    /// Returns the status of exposed networks and published services on this host.
    pub fn access_status(&self) -> AccessStatus {
        let counters = self.access.return_path.as_ref().map(ReturnPath::counters);
        let [evicted_flows, port_conflicts] = counters.unwrap_or_default();
        AccessStatus { evicted_flows, port_conflicts, ..self.access.status.clone() }
    }

    async fn load_return_path(&mut self) -> Result<(), NetlinkError> {
        if self.access.return_path.is_some() {
            return Ok(());
        }
        let scratch = self.connections.pins().with_file_name("bpf");
        let previous = self.access.previous_program;
        // Load on a blocking thread. The kernel's eBPF verifier would otherwise stall the async
        // runtime, and with it the agent's gossip.
        let loaded = tokio::task::spawn_blocking(move || ReturnPath::load(previous, &scratch));
        let aborted = |error| NetlinkError::io("load eBPF programs", std::io::Error::other(error));
        self.access.return_path = Some(loaded.await.map_err(aborted)??);
        self.access.previous_program = None;
        Ok(())
    }

    async fn find_previous_filters(&mut self) -> Result<(), NetlinkError> {
        if self.access.filtered.is_some() {
            return Ok(());
        }
        let mut filtered = BTreeSet::new();
        let names = namespace::list_pinned(self.connections.pins())?;
        for name in names.into_iter().filter(|name| name != NAMESPACE) {
            let network = self.connections.network(&name).await?;
            if let Some(id) = return_path::previous_program(&mut network.connection).await? {
                self.access.previous_program = Some(id);
                filtered.insert(name);
            }
        }
        self.access.filtered = Some(filtered);
        Ok(())
    }

    async fn ensure_return_path(
        &mut self,
        planner: &Planner,
        verify: bool,
    ) -> Result<(), NetlinkError> {
        self.find_previous_filters().await?;
        let wanted: BTreeSet<String> =
            planner.accessed_networks().map(|(network, _)| network.namespace.clone()).collect();
        let before = self.access.filtered.replace(wanted.clone()).unwrap_or_default();
        let mut outcome = Ok(());
        for name in before.difference(&wanted) {
            outcome = outcome.and(self.remove_return_path(name).await);
        }
        if planner.access().networks.is_empty() {
            // No network needs the eBPF programs. Dropping them frees their flow tables.
            self.access.return_path = None;
        }
        for (network, access) in planner.accessed_networks() {
            self.load_return_path().await?;
            let (node, qdisc) = (planner.access().node, self.port_qdisc());
            let wanted = Wanted { node, network, access, qdisc };
            let there = self.connections.network(&network.namespace).await;
            outcome = outcome.and(match (there, &mut self.access.return_path) {
                (Ok(there), Some(path)) => path.ensure(&mut there.connection, wanted, verify).await,
                (there, _) => there.map(drop),
            });
        }
        outcome
    }

    /// Drops the cached state of a network whose namespace was deleted, because a recreated
    /// namespace has the same name and link indexes.
    pub(super) fn forget_return_path(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        self.access.return_path.as_mut().map_or(Ok(()), |path| path.forget(namespace))
    }

    async fn remove_return_path(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        self.forget_return_path(namespace)?;
        match self.connections.network(namespace).await {
            Ok(network) => return_path::detach(&mut network.connection).await,
            Err(error) => super::ignore_missing_namespace(error),
        }
    }

    async fn ensure_access_rules(
        &mut self,
        planner: &Planner,
        verify: bool,
    ) -> Result<(), NetlinkError> {
        let mut rules = self.reserve_ports(planner);
        if self.access.return_path.is_none() {
            // Without the eBPF programs, replies cannot reach clients. Remove the rules, so that
            // connections are refused instead of timing out.
            rules.networks.clear();
        }
        let (host, firewall) = self.connections.outside().await?;
        let before = self.access.written.as_ref();
        match before {
            Some((written, _)) if *written == rules && (!verify || rules.networks.is_empty()) => {
                return Ok(());
            }
            Some((written, count)) if *written == rules => {
                if firewall.access_rule_count().await? == *count {
                    return Ok(());
                }
                tracing::warn!("restoring the rules of exposed networks and published services");
            }
            None if rules.networks.is_empty() && firewall.access_rule_count().await? == 0 => {
                self.access.written = Some((rules, 0));
                return Ok(());
            }
            Some(_) | None => {}
        }
        let count = firewall.set_access(&rules).await?;
        let before = before.map(|(written, _)| written).filter(|written| **written != rules);
        firewall.forget_stale_backends(host, before, &rules).await;
        self.access.written = Some((rules, count));
        Ok(())
    }

    /// Reserves the published host ports, and returns the NAT rules. Ports that another program or
    /// service already uses are left out of the rules.
    fn reserve_ports(&mut self, planner: &Planner) -> AccessRules {
        let forwarding = planner.accessed_networks().filter(|(_, access)| access.forwards());
        let networks = forwarding.filter_map(|(network, access)| {
            let way = network.way.as_ref()?;
            let mut access = access.clone();
            // Clear the fields about other hosts, because the NAT rules do not depend on them.
            (access.hosts, access.kubernetes_nodes) = Default::default();
            Some((way.host_link.clone(), (way.pools.clone(), access)))
        });
        let mut rules = AccessRules { host: planner.local_address(), networks: networks.collect() };
        let services = rules.networks.values_mut().flat_map(|(_, one)| one.published.values_mut());
        let ports: Vec<_> = services.map(|service| &mut service.publication.ports).collect();
        let AccessState { reserved, status, .. } = &mut self.access;
        reserved.retain(|port, _| ports.iter().any(|ports| ports.contains(port)));
        status.busy_ports.clear();
        status.port_errors.clear();
        // After a network partition, two services may publish the same port. Every host gives the
        // port to the first service in this list.
        let mut used = BTreeSet::new();
        for ports in ports {
            ports.retain(|port| {
                if let Entry::Vacant(entry) = reserved.entry(*port) {
                    match reserve(&self.connections.host, *port) {
                        Ok(sockets) => _ = entry.insert(sockets),
                        Err(NetlinkError::PortTaken { .. }) => {}
                        Err(error) => _ = status.port_errors.insert(*port, error.to_string()),
                    }
                }
                let is_open = reserved.contains_key(port) && used.insert(*port);
                status.busy_ports.extend((!is_open).then_some(*port));
                is_open
            });
        }
        rules
    }
}

/// Binds a port in each address family. An address that this host lacks needs no socket.
fn reserve(host: &Namespace, port: PortMapping) -> Result<Vec<OwnedFd>, NetlinkError> {
    let both = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()];
    let addresses = port.address.map_or(both.to_vec(), |address| vec![address]);
    let protocol = if port.is_udp { Protocol::Udp } else { Protocol::Tcp };
    let mut sockets = Vec::new();
    for address in addresses {
        match run_in(host, || ports::bind_port(protocol, SocketAddr::new(address, port.port)))? {
            Ok(socket) => sockets.extend(socket),
            Err(Errno::EADDRNOTAVAIL | Errno::EAFNOSUPPORT) => {}
            Err(errno) => return Err(ports::refusal(protocol, (address, port.port).into(), errno)),
        }
    }
    Ok(sockets)
}
