//! Reads what the rules need to know about the destinations of failing connections.

use std::net::{IpAddr, SocketAddr};

use weft_agent_diagnostics::outcomes::Client;
use weft_agent_diagnostics::outcomes::connections::Surroundings;
use weft_agent_diagnostics::outcomes::destination::{Destination, Directory, Layout, Owner};
use weft_datapath::routing::host_paths::gateway_bridge_addresses;
use weft_node::State;
use weft_node::access::swarm_services;
use weft_policy::{Port, Protocol};

use crate::core::CoreHandle;
use crate::policies::enforcer::Networks;

/// The owners of addresses, and the policies that this host enforces.
pub(super) struct Known<'a> {
    pub(super) directory: Directory<'a>,
    pub(super) policies: Networks,
}

impl Surroundings for Known<'_> {
    fn destination(&self, client: &Client, address: IpAddr) -> Destination {
        self.directory.describe(client, address)
    }

    fn denies(&self, client: &Client, to: SocketAddr, destination: &Destination) -> bool {
        let (own, port) = ([to.ip()], Port { protocol: Protocol::TCP, number: to.port() });
        let (servers, network) = match &destination.owner {
            Owner::Server(server) => (&server.addresses[..], destination.network.as_ref()),
            Owner::Outside | Owner::Host(_) => (&own[..], None),
            Owner::Nobody | Owner::OtherNetwork | Owner::GatewayBridge | Owner::Gateway => {
                return false;
            }
        };
        let networks = client.endpoints.iter().map(|(id, _)| id);
        let networks = networks.filter(|id| network.is_none_or(|(own, _)| own == *id));
        networks.filter_map(|id| self.policies.get(id)).any(|enforced| {
            let mut addresses = client.addresses.iter().copied();
            addresses.find(|ip| enforced.topology.member_at(*ip).is_some()).is_some_and(|from| {
                servers.iter().any(|server| enforced.denies(from, *server, port))
            })
        })
    }
}

/// Reads the cluster's layout. It is empty outside a cluster.
pub(super) async fn layout(core: &CoreHandle) -> Layout {
    let layout = core.read(of_node).await.unwrap_or_default();
    let gateway_bridge = gateway_bridge_addresses().await.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read the addresses of docker_gwbridge");
        Vec::new()
    });
    Layout { gateway_bridge, ..layout }
}

fn of_node(state: &State) -> Layout {
    let networks = state.definitions().map(|network| {
        (network.id, (network.name.clone(), network.subnets.iter().map(|it| it.pool).collect()))
    });
    let members = state.members().filter(|member| !member.state.is_gone());
    let services = swarm_services::all(state).into_iter().flat_map(|((network, _), service)| {
        service.addresses.into_iter().map(move |ip| ((network, ip), service.name.clone()))
    });
    let gateways = state.definitions().flat_map(|network| {
        network.subnets.iter().filter_map(|subnet| Some((network.id, subnet.gateway?)))
    });
    Layout {
        networks: networks.collect(),
        nodes: members.map(|it| (it.id, (state.member_name(it.id), it.addr.ip()))).collect(),
        swarm_services: services.collect(),
        gateway_bridge: Vec::new(),
        gateways: gateways.collect(),
    }
}
