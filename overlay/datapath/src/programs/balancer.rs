//! The load balancer: eBPF filters that translate services' virtual IPs at the bridge ports, from
//! one set of maps per host (`balancer/balancer.c`, ADR 42).
//!
//! Only networks with a service get the filters. They stay attached when the agent exits. The next
//! agent reuses the maps, and replaces each filter atomically.

mod flows;
mod former_backends;
mod keys;
mod maps;
mod service;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use weft_collections::{SortedMap, SortedSet};
use weft_planner::publish::Protocol;
use weft_planner::{Network, Planner};

use self::flows::Flows;
use self::maps::{ServiceMaps, encode_key};
use self::service::Service;
use super::connection_table::{Eviction, Trigger};
use crate::bpf::Maps;
use crate::bpf::attachments::LinkRole;
use crate::bpf::desired::Desired;
use crate::bpf::program::{Change, Context, Hook, Need, Opened, Program, Spec};
use crate::firewall::services::ServiceBackends;
use crate::kernel::error::NetlinkError;
use crate::kernel::tc;

const fn hook(role: LinkRole, entry: &'static str, name: &'static str) -> Hook {
    Hook { name, ..Hook::new(role, tc::BALANCER, entry) }
}

pub(crate) static SPEC: Spec = Spec {
    name: "balancer",
    object: aya::include_bytes_aligned!("balancer/balancer.o"),
    hooks: &[
        hook(LinkRole::Tunnel, "from_tunnel", "balance_tunnel"),
        hook(LinkRole::Transit, "from_tunnel", "balance_tunnel"),
        hook(LinkRole::Port, "from_port", "balance_port"),
    ],
    reused: &[
        "services_v1",
        "slots_v1",
        "backends_v1",
        "established_v1",
        "transient_v1",
        "datagrams_v1",
        "direct_v1",
        "bypass_v1",
    ],
    tables: &[maps::TABLES, flows::TABLES],
    resumes: true,
    is_resident: false,
    number_max: u16::MAX,
    // Connections outlive their service, so only a sweep finds that a network needs no filters.
    need: |desired, namespace, _| {
        if desired.balanced.contains(namespace) { Need::Yes } else { Need::Unknown }
    },
    fails_closed: |_, _| false,
    open: Balancer::open,
};

#[derive(Debug)]
pub(crate) struct Balancer {
    maps: ServiceMaps,
    flows: Flows,
    networks: SortedMap<u16, Installed>,
}

/// The map entries of one network.
#[derive(Debug, Default)]
struct Installed {
    /// A removed service stays, without backends, while it has open connections.
    services: SortedMap<IpAddr, Service>,
    /// The last sweep found no connection. A direct one counts too, if its port was translated.
    is_idle: bool,
    /// The backends in the map `keeping_udp`.
    keeping_udp: SortedSet<IpAddr>,
    /// The network's revision at the last update, and the virtual IPs that have changed since.
    /// `None` if the next update must visit all services.
    pending: Option<(usize, SortedSet<IpAddr>)>,
}

impl Installed {
    /// Lets backends keep their UDP flows. Call it before they leave their services.
    fn keep_udp_flows(&mut self, maps: &mut ServiceMaps, number: u16, wanted: &BTreeSet<IpAddr>) {
        for &ip in wanted {
            // If the map is full, the backend must leave its services anyway.
            if !self.keeping_udp.contains(&ip)
                && maps.keeping_udp.insert(&encode_key((number, ip)), &0).is_ok()
            {
                self.keeping_udp.insert(ip);
            }
        }
    }

    /// Lets the other backends' UDP flows move. Call it after the services' update.
    fn release_udp_flows(
        &mut self,
        maps: &mut ServiceMaps,
        number: u16,
        wanted: &BTreeSet<IpAddr>,
    ) {
        self.keeping_udp.retain(|&ip| {
            wanted.contains(&ip) || maps.keeping_udp.remove(&encode_key((number, ip))).is_err()
        });
    }
}

impl Balancer {
    fn open(maps: &mut Maps, _: &Desired, used: &BTreeSet<u16>) -> Opened {
        let (flows, mut maps) = (Flows::open(maps)?, ServiceMaps::take(maps)?);
        let mut networks: SortedMap<_, _> =
            used.iter().map(|it| (*it, Installed::default())).collect();
        for (key @ (number, address), backends) in maps.adopt()? {
            let service = Service::inherited(backends);
            match networks.get_mut(&number) {
                Some(network) => drop(network.services.insert(address, service)),
                None => service.remove(&mut maps, key)?,
            }
        }
        Ok(Box::new(Self { maps, flows, networks }))
    }

    /// The number of connections that were evicted, and of packets that found the table full.
    pub(crate) fn counters(&self) -> [u64; 2] {
        [self.flows.connections.evicted, self.flows.connections.refusals()]
    }

    pub(crate) const fn last_eviction(&self) -> Option<Eviction> {
        self.flows.connections.last_eviction
    }

    /// The backend of the flow between a client and a virtual IP.
    pub(crate) fn backend(
        &self,
        number: u16,
        protocol: Protocol,
        ends: (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        self.flows.backend(number, protocol, ends)
    }
}

impl Program for Balancer {
    fn apply(&mut self, context: Context<'_>, change: Change<'_>) -> Result<(), NetlinkError> {
        if let Some(Installed { pending, .. }) = self.networks.get_mut(&context.number) {
            match (change, &mut *pending) {
                (Change::Backends(addresses), Some((_, changed))) => changed.extend(addresses),
                // Each scan lists the links.
                (Change::Links(_), _) => *pending = None,
                _ => {}
            }
        }
        let Change::Planned(planner, network) = change else { return Ok(()) };
        let (desired, none) = (&context.desired.services, ServiceBackends::new());
        let wanted = desired.backends.get(&network.id).unwrap_or(&none);
        let is_unconfirmed =
            |ip| !desired.is_complete && !desired.recorded.contains(&(network.id, ip));
        let installed = self.networks.entry(context.number).or_default();
        let keeping_udp = desired.keeping_udp_flows.get(&network.id).cloned().unwrap_or_default();
        installed.keep_udp_flows(&mut self.maps, context.number, &keeping_udp);
        // Otherwise, a service depends on more than the records of its own addresses.
        let is_steady = desired.is_complete && !planner.has_lost_hosts();
        let pending = installed.pending.take().filter(|_| is_steady);
        let changed = pending.and_then(|(revision, mut changed)| {
            let moved: SortedSet<_> = network.changed_since(revision)?.collect();
            let all = wanted.iter().filter(|_| !moved.is_empty());
            let affected = all.filter(|(_, all)| all.iter().any(|ip| moved.contains(ip)));
            changed.extend(affected.map(|(address, _)| address).chain(&moved));
            Some(changed)
        });
        let all = || wanted.keys().chain(installed.services.keys()).copied().collect();
        let mut outcome = Ok(());
        for address in changed.unwrap_or_else(all) {
            let backends = wanted.get(&address);
            // Clients get an answer to ARP only once a service has a backend that they can reach.
            if backends.into_iter().flatten().any(|ip| network.next_hop(address, *ip).is_some()) {
                installed.services.entry(address).or_default();
            }
            if let Some(service) = installed.services.get_mut(&address) {
                let place = ((context.number, address), network, planner);
                outcome =
                    outcome.and(service.update(&mut self.maps, place, backends, is_unconfirmed));
            }
        }
        installed.release_udp_flows(&mut self.maps, context.number, &keeping_udp);
        installed.pending =
            (is_steady && outcome.is_ok()).then(|| (network.revision(), SortedSet::new()));
        outcome
    }

    fn remove(&mut self, number: u16) -> Result<(), NetlinkError> {
        let mut installed = self.networks.remove(&number).unwrap_or_default();
        installed.release_udp_flows(&mut self.maps, number, &BTreeSet::new());
        let services = installed.services.into_iter();
        let removals = services.map(|(ip, service)| service.remove(&mut self.maps, (number, ip)));
        removals.fold(Ok(()), Result::and)
    }

    fn is_idle(&self, number: u16) -> bool {
        self.networks.get(&number).is_some_and(|it| it.is_idle && it.services.is_empty())
    }

    /// Keeps room in the table of connections, marks the backends that no longer exist, and deletes
    /// the services that two successive sweeps found without backends and connections.
    fn maintain(
        &mut self,
        planner: &Planner,
        networks: &SortedMap<u16, &Network>,
        now: Instant,
    ) -> Result<(), NetlinkError> {
        let network_of = |number| networks.get(&number).copied();
        let swept =
            self.flows.connections.maintain(planner, |user| network_of(user.network), now)?;
        let Some((Trigger::Interval, targets)) = swept else {
            return self.maps.former_backends.update(planner, network_of);
        };
        self.maps.set_in_use(&targets)?;
        let in_use: SortedSet<_> = targets.iter().map(|one| (one.network, one.service)).collect();
        let busy: BTreeSet<u16> = in_use.iter().map(|(number, _)| *number).collect();
        for (number, Installed { services, is_idle, .. }) in &mut self.networks {
            let is_over = |address: &IpAddr, service: &mut Service| {
                let is_unused = service.is_empty() && !in_use.contains(&(*number, *address));
                std::mem::replace(&mut service.is_unused, is_unused) && is_unused
            };
            for (address, service) in services.extract_if(.., is_over) {
                service.remove(&mut self.maps, (*number, address))?;
            }
            *is_idle = !busy.contains(number);
        }
        Ok(())
    }
}
