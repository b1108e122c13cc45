//! The clients and servers of a topology, and every path between them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use weft_datapath::kernel::namespace::{Namespace, run_in};

/// Every party listens on these TCP and UDP ports.
pub const PORTS: [u16; 2] = [80, 81];

/// What a party is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A Docker container with a second interface on `docker_gwbridge`.
    DockerGateway,
    /// A Docker container in a network with `gateway=weft`.
    WeftGateway,
    /// A CNI container.
    Cni,
    /// A container of `weft attach`.
    Attach,
    /// A node's host.
    Host,
    /// A machine without Weft.
    Outside,
    /// A container on Docker's default bridge.
    Bridge,
}

/// What an address is to its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// A container's address in the network, or a machine's first address of a family.
    Primary,
    /// Another address of a machine.
    Secondary,
    /// An address on `docker0`.
    Docker0,
    /// An address on `docker_gwbridge`.
    Gwbridge,
    /// The network's gateway, or a host's address on one of Weft's links.
    Gateway,
    /// A host's 127.0.0.1.
    Loopback,
}

/// How a client addresses a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Via {
    /// By one of the server's addresses.
    Address(Role),
    /// By the DNS name of a container or a service.
    Name,
    /// By a service's virtual IP.
    VirtualIp,
    /// By a host's address and a port of `docker run -p` or CNI's `portMappings`.
    MappedPort(Role),
    /// By a host's address and a service's published port.
    PublishedPort(Role),
}

/// What selectors know about a Docker container, besides its name, `service` and `env`.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    /// The Swarm service, if the container is a task.
    pub swarm_service: Option<&'static str>,
    /// The value of `--hostname`.
    pub host_name: Option<&'static str>,
    /// The labels that the operator, Compose or the Swarm has set, each as `KEY=VALUE`.
    pub labels: Vec<String>,
    /// The labels that count as the image's.
    pub image_labels: Vec<String>,
}

/// A client and server.
#[derive(Debug)]
pub struct Party {
    /// The name of the container or the node.
    pub name: String,
    /// What the party is.
    pub kind: Kind,
    /// The index of its host. An outside machine has a route to that host's bridges.
    pub host: usize,
    /// Its addresses.
    pub addresses: Vec<(IpAddr, Role)>,
    /// The service of which it is a backend.
    pub service: Option<&'static str>,
    /// The value of its label `env`.
    pub env: Option<&'static str>,
    /// The port of its host that is mapped to the first of [`PORTS`].
    pub mapped_port: Option<u16>,
    /// Its further names and labels.
    pub identity: Identity,
    pub(super) namespace: Namespace,
}

impl Party {
    /// Describes a namespace. `primary` are the addresses with that role, and the kernel lists the
    /// others.
    ///
    /// # Panics
    /// The namespace cannot be entered.
    pub fn new(
        name: &str,
        (kind, host): (Kind, usize),
        namespace: &Namespace,
        primary: &[IpAddr],
    ) -> Self {
        let classify = |found: InterfaceAddress| {
            let address = found.address?;
            let v4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
            let v6 = address.as_sockaddr_in6().map(|it| it.ip());
            let address = v4.or(v6.filter(|ip| !ip.is_unicast_link_local()).map(IpAddr::from))?;
            let role = match (kind, found.interface_name.as_str()) {
                _ if primary.contains(&address) => Role::Primary,
                (Kind::Host, _) if address == Ipv4Addr::LOCALHOST => Role::Loopback,
                (_, "lo") => return None,
                (Kind::DockerGateway, _) | (_, "docker_gwbridge") => Role::Gwbridge,
                (Kind::Bridge, _) | (_, "docker0") => Role::Docker0,
                (_, "eth0") => Role::Secondary,
                _ => Role::Gateway,
            };
            Some((address, role))
        };
        let list = || getifaddrs().expect("addresses").filter_map(classify).collect::<Vec<_>>();
        let mut addresses = run_in(namespace, list).expect("the namespace");
        addresses.sort_by_key(|&(address, role)| (role, address));
        addresses.dedup();
        let (name, namespace) = (name.to_owned(), namespace.try_clone().expect("a descriptor"));
        let (service, env, mapped_port, identity) = Default::default();
        Self { name, kind, host, addresses, service, env, mapped_port, identity, namespace }
    }

    /// Whether the party is a container of the network.
    pub(super) fn is_container(&self) -> bool {
        self.kind < Kind::Host
    }

    /// The addresses that mean the same on every host.
    pub(super) fn global_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().filter(|(_, role)| *role <= Role::Secondary).map(|it| it.0)
    }

    /// The addresses by which `client` can refer to this party.
    fn addresses_for(&self, client: &Self) -> Vec<(IpAddr, Role)> {
        let is_usable = |(_, role): &(IpAddr, Role)| match role {
            Role::Primary | Role::Secondary => true,
            Role::Docker0 | Role::Gwbridge | Role::Gateway => client.host == self.host,
            Role::Loopback => client.name == self.name,
        };
        self.addresses.iter().copied().filter(is_usable).collect()
    }
}

/// A service of the network.
#[derive(Debug)]
pub struct Service {
    /// Its name.
    pub name: &'static str,
    /// Its virtual IPs.
    pub addresses: Vec<IpAddr>,
    /// The port of every node that is forwarded to the second of [`PORTS`].
    pub published_port: u16,
}

/// A network, and everything around it.
#[derive(Debug)]
pub struct Scene {
    /// The network's name.
    pub network: String,
    /// The parties. The hosts are first, in order.
    pub parties: Vec<Party>,
    /// The services.
    pub services: Vec<Service>,
}

/// One way for a client to reach a server.
#[derive(Debug, Clone)]
pub(super) struct Path {
    pub(super) client: usize,
    /// The parties of which one receives each connection.
    pub(super) servers: Vec<usize>,
    pub(super) via: Via,
    /// The party that has the address `to`, unless that is a virtual IP.
    pub(super) owner: Option<usize>,
    pub(super) to: SocketAddr,
    /// The DNS name that resolves to `to`, if the client uses it.
    pub(super) name: Option<String>,
    /// The port on which the server listens.
    pub(super) port: u16,
    pub(super) is_tcp: bool,
    /// The client's own address, once it is known.
    pub(super) source: IpAddr,
    /// The client's address as each server sees it, once it is known.
    pub(super) seen: BTreeMap<usize, IpAddr>,
    /// Whether replies arrive without a policy. Otherwise only requests do.
    pub(super) has_replies: bool,
}

impl Path {
    /// Whether the client connects to a port of a host, which forwards it.
    pub(super) fn is_forwarded(&self) -> bool {
        matches!(self.via, Via::MappedPort(_) | Via::PublishedPort(_))
    }

    /// The client's address as policies see it. A host replaces the address of its transit veth,
    /// which all hosts share, with its own.
    pub(super) fn judged_source(&self) -> IpAddr {
        let is_transit = matches!(self.source, IpAddr::V4(source) if source.is_link_local());
        let seen = self.seen.values().next().filter(|_| is_transit && !self.is_forwarded());
        seen.copied().unwrap_or(self.source)
    }

    /// Writes a port of the path's protocol as policies do.
    pub(super) fn port_text(&self, port: u16) -> String {
        format!("{port}/{}", if self.is_tcp { "tcp" } else { "udp" })
    }
}

/// The properties by which paths are grouped in reports and in the check of the coverage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathKind {
    /// The client's kind.
    pub client: Kind,
    /// The server's kind.
    pub server: Kind,
    /// How the client addresses the server.
    pub via: Via,
    /// Whether the address belongs to the client's host, or to a container there.
    pub is_local: bool,
    /// Whether the client uses IPv6.
    pub is_ipv6: bool,
    /// Whether the client uses TCP.
    pub is_tcp: bool,
}

impl Scene {
    /// Lists the paths that have a container at one end at least. Many of them do not work.
    pub(super) fn paths(&self) -> Vec<Path> {
        (0..self.parties.len()).flat_map(|client| self.paths_from(client)).collect()
    }

    fn paths_from(&self, client: usize) -> Vec<Path> {
        let (from, mut paths) = (&self.parties[client], Vec::new());
        let mut add =
            |servers: &[usize], via, owner, to: (IpAddr, u16), port, name: Option<&str>| {
                paths.extend([true, false].map(|is_tcp| Path {
                    client,
                    servers: servers.to_vec(),
                    via,
                    owner,
                    to: to.into(),
                    name: name.map(str::to_owned),
                    port,
                    is_tcp,
                    source: Ipv4Addr::UNSPECIFIED.into(),
                    seen: BTreeMap::new(),
                    has_replies: true,
                }));
            };
        for (server, to) in self.parties.iter().enumerate() {
            let is_relevant = server != client && (from.is_container() || to.is_container());
            let [port, other] = [0, 1].map(|n| PORTS[(client + server + n) % 2]);
            for (ip, role) in to.addresses_for(from).into_iter().filter(|_| is_relevant) {
                // Docker forwards only mapped ports to its bridges.
                let port = if role == Role::Gwbridge { PORTS[0] } else { port };
                add(&[server], Via::Address(role), Some(server), (ip, port), port, None);
                if from.is_container() && to.is_container() && role == Role::Primary {
                    add(&[server], Via::Name, Some(server), (ip, other), other, Some(&to.name));
                }
            }
            let Some(mapped) = to.mapped_port else { continue };
            for (ip, role) in self.parties[to.host].addresses_for(from) {
                add(&[server], Via::MappedPort(role), Some(to.host), (ip, mapped), PORTS[0], None);
            }
        }
        for service in &self.services {
            let backends = self.select(|party| party.service == Some(service.name));
            for &ip in &service.addresses {
                add(&backends, Via::VirtualIp, None, (ip, PORTS[0]), PORTS[0], None);
                if from.is_container() {
                    add(&backends, Via::Name, None, (ip, PORTS[1]), PORTS[1], Some(service.name));
                }
            }
            for host in self.select(|party| party.kind == Kind::Host) {
                for (ip, role) in self.parties[host].addresses_for(from) {
                    let to = (ip, service.published_port);
                    add(&backends, Via::PublishedPort(role), Some(host), to, PORTS[1], None);
                }
            }
        }
        paths
    }

    /// Returns a node on which the path's addresses have the right meaning, if possible `wanted`.
    pub(super) fn node_for(&self, path: &Path, wanted: usize) -> usize {
        let mut all = self.parties.iter().flat_map(|party| &party.addresses);
        let ends = [path.source, path.to.ip()];
        let is_local = all.any(|(ip, role)| *role > Role::Secondary && ends.contains(ip));
        if is_local { self.parties[path.client].host } else { wanted }
    }

    pub(super) fn select(&self, holds: impl Fn(&Party) -> bool) -> Vec<usize> {
        (0..self.parties.len()).filter(|index| holds(&self.parties[*index])).collect()
    }

    pub(super) fn kind_of(&self, path: &Path) -> PathKind {
        let (client, server) = (&self.parties[path.client], &self.parties[path.servers[0]]);
        let owner = path.owner.map(|owner| &self.parties[owner]);
        let is_local = owner.is_some_and(|owner| {
            owner.host == client.host && ![owner.kind, client.kind].contains(&Kind::Outside)
        });
        let (via, is_ipv6, is_tcp) = (path.via, path.to.is_ipv6(), path.is_tcp);
        PathKind { client: client.kind, server: server.kind, via, is_local, is_ipv6, is_tcp }
    }

    pub(super) fn describe(&self, path: &Path) -> String {
        let name = |party: &usize| self.parties[*party].name.as_str();
        let servers = path.servers.iter().map(name).collect::<Vec<_>>().join(" or ");
        let (client, port) = (name(&path.client), path.port_text(path.port));
        format!("{client} ({}) to {} ({servers}, {port})", path.source, path.to)
    }
}
