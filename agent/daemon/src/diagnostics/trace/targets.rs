//! Selects the addresses that a trace connects to.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_agent_client::views::{ContainerView, ServiceView};
use weft_agent_diagnostics::peer_messages::Call;
use weft_agent_diagnostics::trace::name::Expected;
use weft_api::control::TraceEnd;
use weft_api::ranking::BackendState;
use weft_api::{NetworkId, NodeId};
use weft_collections::{SharedSort, SortedSet};
use weft_names::InNetwork;
use weft_node::State;

use super::Tracer;
use super::ends::{dns_name, end};
use crate::control::Answer;
use crate::core::containers::is_called;
use crate::diagnostics::directory::Directory;
use crate::peer_calls::Timeouts;
use crate::runtime::type_erasure::join_all;

const ADDRESS_TIMEOUTS: Timeouts = Timeouts::from_millis(400, 1000);
/// The maximum number of addresses that one trace tests.
pub(super) const TARGETS_MAX: usize = 32;
/// The number of test connections to a service's address, per healthy backend.
const ATTEMPTS_PER_BACKEND: usize = 4;
/// Maximum number of test connections to one service address.
const ATTEMPTS_MAX: usize = 12;
/// The number of TCP connections to a destination outside the cluster, over all its addresses. They
/// find one dead path among four in three of four traces. `ufw limit` blocks the sixth in 30 s.
const OUTSIDE_FLOWS: usize = 5;

/// A node's host.
#[derive(Debug, Clone)]
pub(super) struct Host {
    pub(super) id: NodeId,
    pub(super) name: String,
    /// The advertised address.
    pub(super) address: IpAddr,
    pub(super) other_addresses: BTreeSet<IpAddr>,
}

impl Host {
    pub(super) fn has(&self, address: IpAddr) -> bool {
        self.address == address || self.other_addresses.contains(&address)
    }
}

/// The owner of an address that a trace connects to.
#[derive(Clone, Copy)]
pub(super) enum Server<'a> {
    Service(&'a ServiceView),
    Container { container: &'a ContainerView, state: BackendState },
    Host(&'a Host),
    Outside,
}

/// An address to test.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) address: IpAddr,
    pub(super) server: Server<'a>,
}

impl Target<'_> {
    pub(super) fn end(&self) -> TraceEnd {
        let (name, host, network) = match self.server {
            Server::Container { container, .. } => return end(container, &[self.address]),
            Server::Service(service) => (service.name.clone(), None, Some(service.network.clone())),
            Server::Host(host) => (host.name.clone(), Some(host.name.clone()), None),
            Server::Outside => (self.address.to_string(), None, None),
        };
        TraceEnd { name, addresses: vec![self.address], host, network, endpoint: None }
    }
}

impl Tracer {
    /// Lists the cluster's hosts: this one first, and failed ones last.
    pub(super) async fn trace_hosts(&self) -> Answer<Vec<Host>> {
        let mut all = self.core.read(hosts).await?;
        if let Some(own) = all.first_mut() {
            own.other_addresses = super::walk::host_addresses().await;
        }
        Ok(all)
    }

    /// Adds the peers' other addresses to `hosts`, unless each of `wanted` has a known host.
    pub(super) async fn find_owners(&self, hosts: &mut [Host], wanted: &[IpAddr]) {
        if wanted.iter().all(|ip| ip.is_loopback() || hosts.iter().any(|host| host.has(*ip))) {
            return;
        }
        // Nodes replicate their addresses only while a network has a policy.
        if let Some(network) = self.enforcer.networks().into_values().next() {
            for host in hosts {
                let own = network.perimeter.owners.iter().filter(|(_, all)| all.contains(&host.id));
                host.other_addresses.extend(own.map(|(ip, _)| *ip));
            }
            return;
        }
        let calls = hosts.iter_mut().skip(1).map(|host| async move {
            let response = self.peers.call(host.id, ADDRESS_TIMEOUTS, Call::HostAddresses).await;
            host.other_addresses = response.unwrap_or_default();
        });
        join_all(calls).await;
    }
}

fn hosts(state: &State) -> Vec<Host> {
    let mut members: Vec<_> = state.members().filter(|one| !one.state.is_gone()).collect();
    members.shared_sort_by_key(|one| {
        (one.id != state.id(), one.state == weft_networkdb::MemberState::Failed)
    });
    let host = |one: &weft_networkdb::Member| Host {
        id: one.id,
        name: one.name.clone(),
        address: one.addr.ip(),
        other_addresses: BTreeSet::new(),
    };
    members.into_iter().map(host).collect()
}

/// Returns whether a client may try addresses in `network`. A container may try only its own
/// networks. A client without endpoints is a host, which may try any network.
fn is_in_scope(client: &[ContainerView], network: NetworkId) -> bool {
    client.is_empty() || client.iter().any(|own| own.network_id == network)
}

/// Returns the containers in the networks of a client's endpoints.
pub(super) fn neighbours<'a>(
    directory: &'a Directory,
    client: &'a [ContainerView],
) -> impl Iterator<Item = &'a ContainerView> + Clone {
    directory.containers.iter().filter(|one| is_in_scope(client, one.network_id))
}

/// Returns the services in a client's networks that have `text` as their name or address.
pub(super) fn services<'a>(
    directory: &'a Directory,
    client: &[ContainerView],
    text: &str,
) -> Vec<&'a ServiceView> {
    let (ip, name) = (text.parse::<IpAddr>().ok(), dns_name(text));
    let is_meant = |service: &&ServiceView| {
        let place = InNetwork { network: service.network_id, name: service.network.clone() };
        let has_name =
            || place.candidates(&name).any(|one| one.eq_ignore_ascii_case(&service.name));
        is_in_scope(client, service.network_id)
            && ip.map_or_else(has_name, |ip| service.addresses.contains(&ip))
    };
    directory.services.iter().filter(is_meant).collect()
}

/// Returns a service's backends, each with its state.
pub(super) fn backends(view: &ServiceView) -> impl Iterator<Item = (&ContainerView, BackendState)> {
    let healthy = view.containers.iter().map(|one| (one, BackendState::Healthy));
    healthy.chain(view.unhealthy_states())
}

/// Returns the addresses that a name may resolve to for a client.
pub(super) fn expected(directory: &Directory, client: &[ContainerView], text: &str) -> Expected {
    let name = dns_name(text);
    let named = neighbours(directory, client).filter(|one| is_called(one, &name));
    let of_services = services(directory, client, text).into_iter();
    // An alias of a Swarm service is a name of its tasks, and resolves to the virtual address.
    let mut addresses: Vec<IpAddr> = of_services.flat_map(|one| one.addresses.clone()).collect();
    addresses.extend(named.flat_map(|one| one.serves.iter().chain(&one.addresses)));
    let mut seen = SortedSet::new();
    addresses.retain(|address| seen.insert(*address));
    Expected { name: text.to_owned(), addresses }
}

/// Returns a target for each address, which identifies the address's owner. For a service's
/// address, the backends are added as further targets at the end of the list.
pub(super) fn at<'a>(
    addresses: &[IpAddr],
    directory: &'a Directory,
    client: &'a [ContainerView],
    hosts: &'a [Host],
) -> Vec<Target<'a>> {
    let (mut targets, mut behind) = (Vec::new(), Vec::new());
    for &address in addresses {
        let service = services(directory, client, &address.to_string()).first().copied();
        for (container, state) in service.into_iter().flat_map(backends) {
            let own = container.addresses.iter().find(|ip| ip.is_ipv4() == address.is_ipv4());
            let server = Server::Container { container, state };
            behind.extend(own.map(|&address| Target { address, server }));
        }
        let container = neighbours(directory, client).find(|one| one.addresses.contains(&address));
        let server = (service.map(Server::Service))
            .or(container
                .map(|container| Server::Container { container, state: BackendState::Healthy }))
            .or(hosts.iter().find(|host| host.has(address)).map(Server::Host));
        targets.push(Target { address, server: server.unwrap_or(Server::Outside) });
    }
    targets.retain(|one| behind.iter().all(|backend| backend.address != one.address));
    targets.extend(behind);
    targets
}

/// Returns additional TCP connections for each address outside the cluster. Routers select one of
/// several paths by the source port.
pub(super) fn outside_flows<'a>(targets: &[Target<'a>]) -> Vec<Target<'a>> {
    let outside = targets.iter().filter(|one| matches!(one.server, Server::Outside));
    let further = OUTSIDE_FLOWS.saturating_sub(outside.clone().count());
    outside.cycle().take(further).copied().collect()
}

/// Returns additional test connections for each service address. Each connection goes to a random
/// backend, so a single connection would often miss a stale backend.
pub(super) fn repetitions<'a>(targets: &[Target<'a>]) -> Vec<Target<'a>> {
    let repeat = |target: &Target<'a>| {
        let Server::Service(view) = target.server else { return Vec::new() };
        let attempts = (view.containers.len() * ATTEMPTS_PER_BACKEND).min(ATTEMPTS_MAX);
        vec![*target; attempts.saturating_sub(1)]
    };
    targets.iter().flat_map(repeat).take(TARGETS_MAX).collect()
}
