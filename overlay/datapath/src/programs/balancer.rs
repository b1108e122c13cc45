//! The load balancer: eBPF filters that translate services' virtual IPs at the bridge ports, from
//! one set of maps per host (`balancer/balancer.c`, ADR 42).
//!
//! Only networks with a service get the filters. They stay attached when the agent exits. The next
//! agent reuses the maps, and replaces each filter atomically.

mod flows;
mod program;
mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use nix::errno::Errno;
use weft_planner::Network;
use weft_planner::publish::Protocol;

use self::program::Program;
use self::service::Service;
use super::fast_path::{self, TransitFilter};
use crate::firewall::services::ServiceBackends;
use crate::kernel::connection::Connection;
use crate::kernel::error::{NetlinkError, Tolerate};
use crate::kernel::link::{self, Link};
use crate::kernel::tc::{self, Qdisc};
use crate::routing::egress;

#[derive(Debug)]
pub(crate) struct Balancer {
    program: Program,
    /// The networks that have services, by namespace name.
    networks: BTreeMap<String, Installed>,
    /// The most recently assigned network number.
    last_number: u16,
    evicted: u64,
}

/// The map entries of one network.
#[derive(Debug, Default)]
struct Installed {
    /// The class id of the network's filters, which is part of every map key.
    number: u16,
    /// A removed service stays, without backends, while it has open connections.
    services: BTreeMap<IpAddr, Service>,
}

/// The filters that the previous agent left.
#[derive(Debug, Default)]
pub(crate) struct Previous {
    /// The id of a `from_port` program, which refers to all maps. Without a port, the id of a
    /// `from_tunnel` program, which refers only to the flow tables.
    program: Option<u32>,
    /// Each network's number, by namespace name.
    pub(crate) numbers: BTreeMap<String, u16>,
}

impl Previous {
    /// Looks for filters in a network's namespace.
    pub(crate) async fn find(
        &mut self,
        (namespace, connection): (&str, &mut Connection),
    ) -> Result<(), NetlinkError> {
        let links = link::list(connection).await?;
        let Some(tunnel) = links.iter().find(|link| link.kind == "vxlan") else { return Ok(()) };
        let Some(found) = tc::program_in(connection, tunnel.index, tc::BALANCER).await? else {
            return Ok(());
        };
        self.numbers.insert(namespace.to_owned(), found.class);
        self.program.get_or_insert(found.id);
        for port in links.iter().filter(|link| Hook::of(link) == Some(Hook::Port)) {
            if let Some(found) = tc::program_in(connection, port.index, tc::BALANCER).await? {
                self.program = Some(found.id);
                break;
            }
        }
        Ok(())
    }
}

/// Where packets enter a network's namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hook {
    Port,
    Tunnel,
}

impl Hook {
    fn of(link: &Link) -> Option<Self> {
        match link.kind.as_str() {
            "vxlan" => Some(Self::Tunnel),
            "veth" if link.group == fast_path::GROUP => Some(Self::Tunnel),
            "veth" if link.group != egress::GROUP => Some(Self::Port),
            _ => None,
        }
    }
}

impl Balancer {
    /// Loads the eBPF programs. `scratch` is an unused path for a temporary mount.
    pub(crate) fn load(previous: Previous, scratch: &Path) -> Result<Self, NetlinkError> {
        let mut program = Program::load(previous.program, scratch)?;
        let installed = |(name, number)| (name, Installed { number, ..Installed::default() });
        let mut networks: BTreeMap<_, _> = previous.numbers.into_iter().map(installed).collect();
        for (key @ (number, address), backends) in program.adopt()? {
            let service = Service::inherited(backends);
            match networks.values_mut().find(|network| network.number == number) {
                Some(network) => drop(network.services.insert(address, service)),
                None => service.remove(&mut program, key)?,
            }
        }
        let last_number = networks.values().map(|network| network.number).max().unwrap_or(0);
        Ok(Self { program, networks, last_number, evicted: 0 })
    }

    /// The namespaces of the networks that have filters.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &String> {
        self.networks.keys()
    }

    pub(crate) fn has(&self, namespace: &str) -> bool {
        self.networks.contains_key(namespace)
    }

    /// The filter for each network's transit veths, by namespace name.
    pub(crate) fn transit_filters(&self) -> BTreeMap<String, TransitFilter> {
        let filter = |class| TransitFilter { program: self.program.from_tunnel.clone(), class };
        self.networks.iter().map(|(name, one)| (name.clone(), filter(one.number))).collect()
    }

    /// Assigns a number to a network. A number is not reused soon, because its flows may remain.
    pub(crate) fn add(&mut self, namespace: &str) {
        let taken: BTreeSet<u16> = self.networks.values().map(|other| other.number).collect();
        let mut numbers = (self.last_number..u16::MAX).chain(0..self.last_number).map(|n| n + 1);
        let number = numbers.find(|number| !taken.contains(number)).unwrap_or(u16::MAX);
        self.last_number = number;
        let entry = self.networks.entry(namespace.to_owned());
        entry.or_insert_with(|| Installed { number, ..Installed::default() });
    }

    /// Writes a network's services. A backend that `is_unconfirmed` is not removed.
    pub(crate) fn update(
        &mut self,
        network: &Network,
        wanted: &ServiceBackends,
        is_unconfirmed: impl Fn(IpAddr) -> bool,
    ) -> Result<(), NetlinkError> {
        let Some(installed) = self.networks.get_mut(&network.namespace) else { return Ok(()) };
        // Clients get an answer to ARP only once a service has a backend that they can reach.
        let is_ready = |(address, all): &(&IpAddr, &BTreeSet<IpAddr>)| {
            all.iter().any(|backend| network.next_hop(**address, *backend).is_some())
        };
        for (address, _) in wanted.iter().filter(is_ready) {
            installed.services.entry(*address).or_default();
        }
        let updates = installed.services.iter_mut().map(|(address, service)| {
            let place = ((installed.number, *address), network);
            service.update(&mut self.program, place, wanted.get(address), &is_unconfirmed)
        });
        updates.fold(Ok(()), Result::and)
    }

    /// Attaches the filters in a network's namespace: to the link named `only`, or to all links.
    /// Ports come last, because no request may be translated before its reply can be.
    pub(crate) async fn attach(
        &self,
        (namespace, connection): (&str, &mut Connection),
        only: Option<&str>,
        port_qdisc: Qdisc,
    ) -> Result<(), NetlinkError> {
        let Some(class) = self.networks.get(namespace).map(|one| one.number) else { return Ok(()) };
        let mut links = match only {
            Some(name) => link::find(connection, name).await?.into_iter().collect(),
            None => link::list_cached(connection).await?,
        };
        links.sort_by_key(|link| Hook::of(link) == Some(Hook::Port));
        for link in links {
            let (name, program, qdisc) = match Hook::of(&link) {
                Some(Hook::Port) => ("balance_port", &self.program.from_port, port_qdisc),
                Some(Hook::Tunnel) => ("balance_tunnel", &*self.program.from_tunnel, Qdisc::Clsact),
                None => continue,
            };
            let attached = async {
                if only.is_none() && tc::is_attached(connection, link.index, tc::BALANCER).await? {
                    return Ok(());
                }
                tc::ensure_qdisc(connection, link.index, qdisc).await?;
                let program = tc::Program { name, program, class };
                tc::attach(connection, link.index, tc::BALANCER, &program).await
            };
            // The link has disappeared if its container has just exited.
            attached.await.tolerate(&[Errno::ENODEV])?;
        }
        Ok(())
    }

    /// Deletes a network's services.
    pub(crate) fn forget(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        let Some(Installed { number, services }) = self.networks.remove(namespace) else {
            return Ok(());
        };
        let removals = services.into_iter();
        let removals =
            removals.map(|(ip, service)| service.remove(&mut self.program, (number, ip)));
        removals.fold(Ok(()), Result::and)
    }

    /// Frees room in the table of connections, and deletes the services that two successive sweeps
    /// found without backends and connections. Returns the namespaces that need no filters.
    pub(crate) fn sweep<'a>(
        &mut self,
        built: impl Iterator<Item = &'a Network>,
    ) -> Result<Vec<String>, NetlinkError> {
        let numbered: BTreeMap<u16, &Network> = built
            .filter_map(|one| Some((self.networks.get(&one.namespace)?.number, one)))
            .collect();
        let is_vacant = |number, ip| numbered.get(&number).is_none_or(|one| one.is_vacant(ip));
        let sweep = self.program.flows.sweep(is_vacant)?;
        self.evicted += sweep.evicted;
        for Installed { number, services } in self.networks.values_mut() {
            let is_over = |address: &IpAddr, service: &mut Service| {
                let is_unused = service.is_empty() && !sweep.in_use.contains(&(*number, *address));
                std::mem::replace(&mut service.is_unused, is_unused) && is_unused
            };
            for (address, service) in services.extract_if(.., is_over) {
                service.remove(&mut self.program, (*number, address))?;
            }
        }
        // A direct connection needs the filters too, if its port was translated.
        let busy: BTreeSet<u16> = sweep.in_use.iter().map(|(number, _)| *number).collect();
        let is_idle =
            |network: &Installed| network.services.is_empty() && !busy.contains(&network.number);
        let empty = self.networks.iter().filter(|(_, network)| is_idle(network));
        Ok(empty.map(|(name, _)| name.clone()).collect())
    }

    /// The number of connections that were evicted, and of packets that found the table full.
    pub(crate) fn counters(&self) -> [u64; 2] {
        [self.evicted, self.program.flows.overflows()]
    }

    /// The backend of the flow between a client and a virtual IP.
    pub(crate) fn backend(
        &self,
        namespace: &str,
        protocol: Protocol,
        ends: (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        self.program.flows.backend(self.networks.get(namespace)?.number, protocol, ends)
    }
}

/// Removes the filters from all links of a network's namespace.
pub(crate) async fn detach(connection: &mut Connection) -> Result<(), NetlinkError> {
    for link in link::list(connection).await?.iter().filter(|link| Hook::of(link).is_some()) {
        tc::detach(connection, link.index, tc::BALANCER).await?;
    }
    Ok(())
}
