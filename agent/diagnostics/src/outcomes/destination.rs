//! Collects what this node knows about an address that a container connects to.

use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::ranking::BackendState;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_names::{Project, service_of_task};
use weft_node::catalog::{Catalog, Container};
use weft_node::services::scoped::Scope;

use super::Client;
use super::owners::{FormerOwner, Owners, workload};

/// What has an address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Owner {
    /// A running container, or a service.
    Server(Server),
    /// Nothing has the address, although it is in a network of the client.
    Nobody,
    /// The address is in a Weft network that the client is not attached to.
    OtherNetwork,
    /// A container's interface on `docker_gwbridge`.
    GatewayBridge,
    /// The gateway of one of the client's networks.
    Gateway,
    /// The host of the node with this name.
    Host(String),
    /// Something outside the cluster.
    #[default]
    Outside,
}

/// A running container, or a service with its containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Server {
    /// The name in findings, such as `shop/db`.
    pub workload: String,
    /// The name that `weft trace` resolves to the address.
    pub name: String,
    /// Whether the address is a virtual IP.
    pub is_service: bool,
    /// The DNS names.
    pub names: Vec<String>,
    /// The containers' endpoints.
    pub endpoints: Vec<EndpointId>,
    /// A service's virtual IPs.
    pub virtual_ips: Vec<IpAddr>,
    /// The containers' own addresses.
    pub addresses: Vec<IpAddr>,
    /// The names of the containers' nodes.
    pub nodes: Vec<String>,
    /// The best state among the containers. `None` for a service without containers.
    pub state: Option<BackendState>,
    /// When the oldest container started, if that was recently.
    pub started: Option<Instant>,
    /// All containers are Swarm tasks that have not passed their first health check.
    pub is_starting: bool,
}

impl Server {
    /// Returns the addresses at which clients reach this server.
    pub fn own_addresses(&self) -> &[IpAddr] {
        if self.is_service { &self.virtual_ips } else { &self.addresses }
    }
}

/// An address, as one client reaches it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Destination {
    /// What has the address.
    pub owner: Owner,
    /// The Weft network that contains the address, with its name.
    pub network: Option<(NetworkId, String)>,
    /// The last container that released the address.
    pub former: Option<FormerOwner>,
}

impl Destination {
    /// Returns the name of the address's owner or former owner.
    pub fn workload(&self) -> Option<&str> {
        match &self.owner {
            Owner::Server(server) => Some(&server.workload),
            Owner::Nobody => self.former.as_ref().map(|it| it.workload.as_str()),
            Owner::OtherNetwork
            | Owner::GatewayBridge
            | Owner::Gateway
            | Owner::Host(_)
            | Owner::Outside => None,
        }
    }

    /// Returns the running container or the service.
    pub const fn server(&self) -> Option<&Server> {
        if let Owner::Server(server) = &self.owner { Some(server) } else { None }
    }

    /// Returns the names of the address's owner or former owner.
    pub fn names(&self) -> Vec<String> {
        let former = self.former.as_ref().map(|it| &it.names);
        let names = self.server().map(|it| &it.names).or(former).into_iter().flatten();
        names.cloned().chain(self.workload().map(str::to_owned)).collect()
    }
}

/// The cluster's networks, hosts and Swarm services.
#[derive(Debug, Default)]
pub struct Layout {
    /// The name and the subnets of each network.
    pub networks: SortedMap<NetworkId, (String, Vec<IpNetwork>)>,
    /// The name and the address of each node.
    pub nodes: SortedMap<NodeId, (String, IpAddr)>,
    /// The name of the Swarm service that has each virtual IP.
    pub swarm_services: SortedMap<(NetworkId, IpAddr), String>,
    /// The addresses of this host's `docker_gwbridge`, with their prefixes.
    pub gateway_bridge: Vec<IpNetwork>,
    /// The networks' gateway addresses.
    pub gateways: Vec<(NetworkId, IpAddr)>,
}

type Members<'a> = Vec<(EndpointId, &'a Container)>;

/// Looks up the owners of addresses.
#[derive(Debug)]
pub struct Directory<'a> {
    layout: &'a Layout,
    owners: &'a Owners,
    containers: SortedMap<(NetworkId, IpAddr), (EndpointId, &'a Container)>,
    /// The name and the containers of the service that has each virtual IP.
    services: SortedMap<(NetworkId, IpAddr), (&'a str, Members<'a>)>,
    /// The project of each virtual IP whose service's name other projects have too.
    projects: SortedMap<(NetworkId, IpAddr), &'a Project>,
}

impl<'a> Directory<'a> {
    /// Indexes the addresses in `wanted`, in one pass over the catalog.
    pub fn new(
        (catalog, layout, owners): (&'a Catalog, &'a Layout, &'a Owners),
        wanted: &SortedSet<IpAddr>,
    ) -> Self {
        let (mut containers, mut services) = (SortedMap::new(), SortedMap::new());
        let of_swarm = layout.swarm_services.iter();
        let of_swarm = of_swarm.map(|(key, name)| (*key, (name.as_str(), &Scope::Network)));
        let own = catalog.services().flat_map(|service| {
            service.addresses.iter().map(|ip| ((service.network, *ip), service.id()))
        });
        let mut by_name = SortedMap::<_, Vec<_>>::new();
        for (key, (name, scope)) in of_swarm.chain(own).filter(|((_, ip), _)| wanted.contains(ip)) {
            services.insert(key, (name, Members::new()));
            by_name.entry((key.0, name.to_ascii_lowercase())).or_default().push((key, scope));
        }
        for (network, known) in catalog.networks() {
            for (endpoint, container) in known.containers() {
                for address in container.addresses.iter().filter(|ip| wanted.contains(ip)) {
                    containers.insert((network, *address), (endpoint, container));
                }
                let names = container.names.iter().filter(|_| !by_name.is_empty());
                let names: SortedSet<_> = names.map(|name| name.to_ascii_lowercase()).collect();
                let named =
                    names.into_iter().filter_map(|it| by_name.get(&(network, it))).flatten();
                for (key, _) in named.filter(|(_, scope)| scope.includes(container.project())) {
                    services.entry(*key).and_modify(|(_, all)| all.push((endpoint, container)));
                }
            }
        }
        let mut projects = SortedMap::new();
        for service in catalog.services().filter(|it| it.has_namesake) {
            for ip in service.addresses.iter().filter(|ip| wanted.contains(ip)) {
                projects.extend(service.scope.project().map(|it| ((service.network, *ip), it)));
            }
        }
        Self { layout, owners, containers, services, projects }
    }

    /// Describes an address that was in `wanted`.
    pub fn describe(&self, client: &Client, address: IpAddr) -> Destination {
        let Layout { networks, nodes, gateway_bridge, .. } = self.layout;
        let contains = |id: &NetworkId| {
            networks.get(id).is_some_and(|(_, all)| all.iter().any(|it| it.contains(address)))
        };
        let named = |id: NetworkId| Some((id, networks.get(&id)?.0.clone()));
        if let Some(network) = client.networks().find(contains) {
            let is_gateway = self.layout.gateways.contains(&(network, address));
            let unused = if is_gateway { Owner::Gateway } else { Owner::Nobody };
            let owner = self.server(network, address).map_or(unused, Owner::Server);
            let former = self.owners.former_owner(network, address);
            return Destination { owner, network: named(network), former };
        }
        let other = networks.keys().copied().find(contains);
        let is_on_bridge = |own: &IpNetwork| own.contains(address) && own.ip() != address;
        let owner = match nodes.values().find(|(_, own)| *own == address) {
            Some((name, _)) => Owner::Host(name.clone()),
            None if gateway_bridge.iter().any(is_on_bridge) => Owner::GatewayBridge,
            None if other.is_some() => Owner::OtherNetwork,
            None => Owner::Outside,
        };
        let network = other.filter(|_| owner == Owner::OtherNetwork).and_then(named);
        Destination { owner, network, former: None }
    }

    fn server(&self, network: NetworkId, address: IpAddr) -> Option<Server> {
        let own = self.containers.get(&(network, address));
        let (name, members) = match own {
            Some((endpoint, it)) => (it.display_name(*endpoint), vec![(*endpoint, *it)]),
            None => {
                let (name, members) = self.services.get(&(network, address))?;
                ((*name).to_owned(), members.clone())
            }
        };
        let all = || members.iter().map(|(_, container)| *container);
        let workloads: SortedSet<_> = all().map(workload).filter(|it| !it.is_empty()).collect();
        // A service is named after its containers only if they belong to one Compose service.
        let is_shared = |it: &String| own.is_some() || workloads.len() == 1 && it.contains('/');
        let nodes = all().filter_map(|it| Some(self.layout.nodes.get(&it.node)?.0.clone()));
        let started = all().map(|it| self.owners.started(network, *it.addresses.first()?));
        let is_pending =
            |it: &Container| service_of_task(&it.names).is_some() && it.is_ready == Some(false);
        let virtual_ips =
            all().flat_map(Container::virtual_ips).collect::<SortedSet<_>>().into_iter();
        let project = self.projects.get(&(network, address)).filter(|_| own.is_none());
        let of_service = project.map_or_else(|| name.clone(), |it| format!("{it}/{name}"));
        Some(Server {
            workload: workloads.iter().find(|it| is_shared(it)).cloned().unwrap_or(of_service),
            is_service: own.is_none(),
            virtual_ips: virtual_ips.filter(|_| own.is_none()).collect(),
            names: own.map_or_else(|| vec![name.clone()], |(_, it)| it.names.clone()),
            endpoints: members.iter().map(|(endpoint, _)| *endpoint).collect(),
            addresses: all().flat_map(|it| it.addresses.iter().copied()).collect(),
            nodes: nodes.collect::<SortedSet<_>>().into_iter().collect(),
            state: all().map(Container::state).min(),
            started: started.min().flatten(),
            is_starting: !members.is_empty() && all().all(is_pending),
            name: project.map_or(name.clone(), |project| project.qualify(&name)),
        })
    }
}
