//! The backends behind a service's published port.
//!
//! The forwarding node selects a backend at random, so a trace connects until it has reached each
//! one. It inspects the path to every backend, whether or not a connection took that path.

use std::net::{IpAddr, SocketAddr};

use futures_util::future::join_all;
use weft_agent_client::views::Port;
use weft_agent_diagnostics::peer_messages::Observations;
use weft_agent_diagnostics::trace::HostPath;
use weft_agent_diagnostics::trace::summary::Tested;
use weft_api::control::ContainerResource;
use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_planner::access::PublishedService;

use super::Tracer;
use super::record::observation;
use super::targets::{Host, Server, TARGETS_MAX, Target};

/// The number of connections in one round, for each backend.
const ATTEMPTS_PER_BACKEND: usize = 6;

/// A published port at one address of a node.
pub(super) struct Entrance<'a> {
    pub(super) host: &'a Host,
    pub(super) address: IpAddr,
    pub(super) network: NetworkId,
    /// The backends' port.
    pub(super) port: Port,
    pub(super) backends: Vec<Backend<'a>>,
    /// The number of further backends, beyond the limit of one trace.
    pub(super) skipped: usize,
    /// All connections of one client go to the same backend.
    pub(super) is_sticky: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Backend<'a> {
    pub(super) container: &'a ContainerResource,
    pub(super) address: IpAddr,
    pub(super) is_healthy: bool,
}

/// The path from a node to each address of a container.
pub(super) type HostPaths = SortedMap<(NodeId, IpAddr), HostPath>;

impl<'a> Backend<'a> {
    pub(super) const fn target(self) -> Target<'a> {
        let Self { container, address, is_healthy } = self;
        Target { address, server: Server::Container { container, is_healthy } }
    }
}

impl<'a> Entrance<'a> {
    /// `containers` are those of the service's network.
    pub(super) fn new(
        (host, address): (&'a Host, IpAddr),
        (network, service, port): (NetworkId, &PublishedService, Port),
        containers: impl Iterator<Item = &'a ContainerResource>,
    ) -> Self {
        let backends = containers.filter_map(|container| {
            let address =
                *container.addresses.iter().find(|ip| ip.is_ipv4() == address.is_ipv4())?;
            let is_healthy = service.backends.contains_key(&address);
            let is_backend = is_healthy || service.containers.contains(&address);
            is_backend.then_some(Backend { container, address, is_healthy })
        });
        let mut backends: Vec<_> = backends.collect();
        let is_local = |one: &Backend<'_>| one.container.node == host.id;
        if service.publication.prefer_local
            && backends.iter().any(|one| one.is_healthy && is_local(one))
        {
            backends.retain(is_local);
        }
        let skipped = backends.len().saturating_sub(TARGETS_MAX);
        backends.truncate(TARGETS_MAX);
        Self {
            host,
            address,
            network,
            port,
            backends,
            skipped,
            is_sticky: service.publication.sticky,
        }
    }

    /// Returns the connections of one round, besides the first one.
    pub(super) fn repetitions(&self) -> Vec<Target<'a>> {
        let healthy = self.backends.iter().filter(|one| one.is_healthy).count();
        let count =
            if self.is_sticky || healthy < 2 { 0 } else { healthy * ATTEMPTS_PER_BACKEND - 1 };
        vec![Target { address: self.address, server: Server::Host(self.host) }; count]
    }

    /// Lists the paths to inspect.
    pub(super) fn paths(&self) -> Vec<(&'a Host, Backend<'a>)> {
        self.backends.iter().map(|backend| (self.host, *backend)).collect()
    }

    /// Judges a backend that no connection has reached.
    pub(super) fn inspect(
        &self,
        backend: &Backend<'_>,
        paths: &HostPaths,
        observations: &SortedMap<NodeId, Observations>,
    ) -> Tested {
        let Backend { container, address, is_healthy } = *backend;
        let seen = observation(observations, container.node, Some(container.endpoint));
        let mut tested = Tested::by_inspection(
            (backend.target().end(), SocketAddr::new(address, self.port.number)),
            paths.get(&(self.host.id, address)).cloned().unwrap_or_default(),
            seen.map(|seen| &*seen.listeners),
        );
        if !is_healthy {
            tested.mark_unhealthy();
        }
        tested
    }
}

impl Tracer {
    /// Inspects these paths concurrently.
    pub(super) async fn host_paths(&self, paths: Vec<(&Host, Backend<'_>)>) -> HostPaths {
        let (mut keys, mut inspections) = (Vec::new(), Vec::new());
        for (host, Backend { container, address, .. }) in paths {
            keys.push((host.id, address));
            inspections.push(self.host_path((host.id, &host.name), container, address));
        }
        keys.into_iter().zip(join_all(inspections).await).collect()
    }
}
