//! Applies exposed networks and published services to the host.
//!
//! This covers the host's NAT rules, the routes of Kubernetes networks, and the reservations of
//! published ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use weft_api::access::PortMapping;
use weft_api::mesh::is_mesh_address;
use weft_collections::map::Entry;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::Planner;
use weft_planner::publish::Protocol;
use weft_policy::Table;

use crate::connections::Connections;
use crate::firewall::access::{AccessRules, is_docker_bridge};
use crate::firewall::forwarded_backends::{ForwardedBackends, Urgency};
use crate::firewall::removed_ports::RemovedPorts;
use crate::firewall::stale_flows::StaleFlows;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, visit};
use crate::kernel::{link, ports};
use crate::routing::{egress, uplink};

/// The state of exposed networks and published services on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessStatus {
    /// Why the last update failed.
    pub error: Option<String>,
    /// The published ports that are closed here, because another program uses them.
    pub busy_ports: BTreeSet<PortMapping>,
    /// The errors of those `busy_ports` that are closed for another reason.
    pub port_errors: SortedMap<PortMapping, String>,
    /// The number of TCP connections that were evicted from the nearly full eBPF flow table,
    /// which records the host that replies must go through.
    pub evicted_flows: u64,
    /// SYNs that were dropped because a connection with the same client address and port had
    /// already arrived through another host.
    pub port_conflicts: u64,
}

#[derive(Debug, Default)]
pub(super) struct HostAccess {
    /// The NAT rules that this agent last wrote, and whether the kernel accepted the table for
    /// fragmentation.
    written: Option<(AccessRules, bool)>,
    /// Whether the last update failed. It may have changed some tables.
    has_failed: bool,
    stale: StaleFlows,
    reserved: SortedMap<PortMapping, Vec<OwnedFd>>,
    backends: ForwardedBackends,
    removed_ports: RemovedPorts,
    pub(super) status: AccessStatus,
}

impl HostAccess {
    /// With `verify`, also restores rules that other programs removed.
    pub(super) async fn ensure(
        &mut self,
        sockets: &mut Connections,
        planner: &Planner,
        has_return_path: bool,
        verify: bool,
    ) {
        let routed = route_pods_to_host(sockets, planner).await;
        let outcome =
            routed.and(self.ensure_access_rules(sockets, planner, has_return_path, verify).await);
        if let Err(error) = &outcome {
            sockets.reset_after(error);
        }
        let error = outcome.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.status.error) {
            tracing::warn!(error, "cannot set up exposed networks and published services");
        }
        self.status.error = error;
        if self.stale.has_pending() {
            self.removed_ports.last_checked = None;
            self.end_stale_flows(sockets, planner).await;
        }
    }

    /// If a request fails or a flow must stay, the next call of [`Self::ensure`] tries again.
    async fn end_stale_flows(&mut self, sockets: &mut Connections, planner: &Planner) {
        let keeps_udp_flows =
            |ip| planner.accessed_networks().any(|(_, it)| it.keeping_udp_flows.contains(&ip));
        let ended = async {
            let (host, firewall) = sockets.outside().await?;
            firewall.update_service_flows(host, &self.stale, keeps_udp_flows).await
        };
        match ended.await {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                tracing::warn!(%error, "stale conntrack entries were not deleted");
                if error.allows_conntrack_retry() {
                    return sockets.reset_after(&error);
                }
            }
        }
        self.stale.clear_pending();
    }

    /// Ends the forwarded connections whose backend no longer exists.
    pub(super) async fn sync_backends(
        &mut self,
        sockets: &mut Connections,
        planner: &Planner,
        urgency: Urgency,
    ) {
        if self.backends.is_empty() && !planner.accessed_networks().any(|(_, it)| it.forwards()) {
            return;
        }
        let ended =
            async { self.backends.update(planner, sockets.outside().await?.1, urgency).await };
        if let Err(error) = ended.await {
            tracing::warn!(%error, "cannot end the connections to removed backends");
            sockets.reset_after(&error);
        }
    }

    /// Ends the connections through removed ports that a policy may deny.
    pub(super) async fn sync_removed_ports(
        &mut self,
        sockets: &mut Connections,
        planner: &Planner,
        tables: &[&Table],
    ) {
        let ports = &mut self.removed_ports;
        if self.has_failed || tables.is_empty() {
            ports.last_checked = None;
            return;
        }
        let ended = async { ports.update(sockets.outside().await?, planner, tables).await };
        if let Err(error) = ended.await {
            tracing::warn!(%error, "cannot end the connections through removed ports");
            ports.last_checked.take_if(|_| error.allows_conntrack_retry());
            sockets.reset_after(&error);
        }
    }

    /// Checks that these ports are free to publish.
    pub(super) fn check_ports(
        &self,
        host: &Namespace,
        ports: &[PortMapping],
    ) -> Result<(), NetlinkError> {
        let is_ours = |port| self.reserved.keys().any(|other| other.overlaps(port));
        let mut new = ports.iter().filter(|port| !is_ours(port));
        new.try_for_each(|port| reserve(host, *port).map(drop))
    }

    async fn ensure_access_rules(
        &mut self,
        sockets: &mut Connections,
        planner: &Planner,
        has_return_path: bool,
        verify: bool,
    ) -> Result<(), NetlinkError> {
        let mut rules = self.reserve_ports(&sockets.host, planner);
        if !has_return_path {
            // Without the eBPF programs, replies cannot reach clients. Remove the rules, so that
            // connections are refused instead of timing out.
            rules.networks.clear();
        }
        let (host, firewall) = sockets.outside().await?;
        let before = self.written.as_ref();
        if rules.publishes() {
            (rules.uplink, rules.bridges) =
                match before.filter(|(written, _)| written.publishes() && !verify) {
                    Some((written, _)) => (written.uplink.clone(), written.bridges.clone()),
                    None => {
                        let links = link::list(host).await?;
                        let names = links.into_iter().map(|link| link.name);
                        let bridges = names.filter(|name| is_docker_bridge(name)).collect();
                        (uplink::find(host, rules.host).await?.map(|link| link.name), bridges)
                    }
                };
        }
        if let Some((written, has_fragments)) = before
            && *written == rules
            && !self.has_failed
        {
            let outcome =
                if verify { rules.repair(firewall, *has_fragments).await } else { Ok(false) };
            self.has_failed = outcome.is_err();
            if outcome? {
                tracing::warn!("restored the rules of exposed networks and published services");
                self.stale.mark_all();
            }
            return Ok(());
        }
        let outcome = rules.apply(firewall, &mut self.stale).await;
        if self.has_failed && outcome.is_ok() {
            // Missing rules are not detected while updates fail.
            self.stale.mark_all();
        }
        self.has_failed = outcome.is_err();
        self.written = Some((rules, outcome?));
        Ok(())
    }

    /// Reserves the published host ports, and returns the NAT rules. Ports that another program or
    /// service already uses are left out of the rules.
    fn reserve_ports(&mut self, host: &Namespace, planner: &Planner) -> AccessRules {
        let forwarding = planner.accessed_networks().filter(|(_, access)| access.forwards());
        let mut peers = BTreeSet::new();
        let networks = forwarding.filter_map(|(network, access)| {
            let egress = network.egress.as_ref()?;
            let mut access = access.clone();
            planner.remove_failed_backends(network, &mut access);
            if access.published.values().flat_map(|it| &it.publication.ports).any(|it| it.is_udp) {
                peers.extend(access.hosts.values().copied());
            }
            // Clear the fields that the NAT rules do not depend on.
            (access.hosts, access.kubernetes_nodes, access.keeping_udp_flows) = Default::default();
            Some((egress.host_link.clone(), (egress.pools.clone(), access)))
        });
        let (host_address, networks) = (planner.local_address(), networks.collect());
        let mut rules = AccessRules {
            host: host_address,
            mesh_address: Some(planner.host().vtep).filter(|vtep| is_mesh_address(*vtep)),
            networks,
            peers,
            uplink: None,
            bridges: BTreeSet::new(),
        };
        let services = rules.networks.values_mut().flat_map(|(_, one)| one.published.values_mut());
        let ports: Vec<_> = services.map(|service| &mut service.publication.ports).collect();
        let Self { reserved, status, .. } = self;
        reserved.retain(|port, _| ports.iter().any(|ports| ports.contains(port)));
        status.busy_ports.clear();
        status.port_errors.clear();
        // After a network partition, two services may publish the same port. Every host gives the
        // port to the first service in this list.
        let mut used = SortedSet::new();
        for ports in ports {
            ports.retain(|port| {
                if let Entry::Vacant(entry) = reserved.entry(*port) {
                    match reserve(host, *port) {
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

/// Routes the packets that the return path marks for kube-proxy to the host.
async fn route_pods_to_host(
    sockets: &mut Connections,
    planner: &Planner,
) -> Result<(), NetlinkError> {
    for (network, _) in planner.accessed_networks().filter(|(_, access)| access.is_kubernetes) {
        let connection = &mut sockets.network(&network.namespace).await?.connection;
        if let Some(egress) = &network.egress
            && let Some(link) = link::find(connection, &egress.network_link).await?
        {
            egress::route_marked_to_host(connection, link.index, &egress.pools).await?;
        }
    }
    Ok(())
}

/// Binds a port in each address family. An address that this host lacks needs no socket.
fn reserve(host: &Namespace, port: PortMapping) -> Result<Vec<OwnedFd>, NetlinkError> {
    let both = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()];
    let addresses = port.address.map_or(both.to_vec(), |address| vec![address]);
    let protocol = if port.is_udp { Protocol::Udp } else { Protocol::Tcp };
    let mut sockets = Vec::new();
    for address in addresses {
        match visit(host, || ports::bind_port(protocol, SocketAddr::new(address, port.port)))? {
            Ok(socket) => sockets.extend(socket),
            Err(Errno::EADDRNOTAVAIL | Errno::EAFNOSUPPORT) => {}
            Err(errno) => return Err(ports::refusal(protocol, (address, port.port).into(), errno)),
        }
    }
    Ok(sockets)
}
