//! Observes the Docker Engine's settings, and their effect on its containers, for `weft doctor`.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use ipnetwork::IpNetwork;
use weft_agent_client::engine::settings::EngineSettings;
use weft_agent_client::host_ports::HostPort;
use weft_agent_client::views::{self, Finding};
use weft_agent_diagnostics::doctor::container_settings::{self, ContainerSetup, MisnamedInterface};
use weft_agent_diagnostics::doctor::engine_settings::{self, Gateway, UsedNetwork};
use weft_agent_diagnostics::probe::sockets;
use weft_agent_dns::open_namespace;
use weft_agent_docker::engine::{ContainerNetwork, Details, Network};
use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::multicast_routes::Routes;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::{address, link, route};
use weft_datapath::routing::host_paths::gateway_bridge_addresses;
use weft_node::State;
use weft_node::endpoints::EgressProvider;
use weft_policy::Protocol;

use super::Doctor;
use crate::control::Answer;
use crate::docker::INTERFACE_NAME;
use crate::endpoints::docker::host_ports;

/// An endpoint of the engine that is in a sandbox.
struct Attachment {
    network_id: NetworkId,
    network: UsedNetwork,
    sandbox: String,
    addresses: Vec<IpAddr>,
    /// The ports that Weft publishes.
    ports: Vec<HostPort>,
    requested_name: Option<String>,
}

pub(super) async fn checks(doctor: &Doctor) -> Answer<Vec<Finding>> {
    let attachments = doctor.core.read(attachments).await?;
    let Some(plugin) = doctor.docker.as_ref().filter(|_| !attachments.is_empty()) else {
        return Ok(Vec::new());
    };
    let read = EngineSettings::read(plugin.engine.socket());
    let error =
        read.as_ref().map_or_else(|error| Some(error.clone()), |it| it.binding_address().err());
    let mut checks = Vec::from_iter(error.as_ref().map(engine_settings::unreadable));
    let settings = read.unwrap_or_default();

    let policies = doctor.surveys.enforcer.networks();
    let networks: SortedMap<_, _> =
        attachments.values().map(|it| (it.network_id, &it.network)).collect();
    let networks = Vec::from_iter(networks.into_iter().map(|(id, network)| UsedNetwork {
        has_policy: policies.contains_key(&id),
        ..network.clone()
    }));
    if !settings.bridge_options().is_empty() {
        // The check `docker names` reports an unreadable engine.
        let bridge = doctor.read_engine::<Network>("/networks/docker_gwbridge").await;
        let lacks = |key: &str| bridge.as_ref().is_some_and(|it| it.option(key).is_none());
        checks.extend(engine_settings::bridge_defaults(
            settings.bridge_options(),
            &networks,
            &lacks,
        ));
    }
    // The check `docker gateway` reports an unreadable bridge.
    let Ok(bridge) = gateway_bridge_addresses().await else { return Ok(checks) };
    let is_routable =
        |it: &IpNetwork| matches!(it.ip(), IpAddr::V6(ip) if !ip.is_unicast_link_local());
    let without_ipv6 = engine_settings::ipv6_egress(&networks);
    if !without_ipv6.is_empty()
        && !bridge.is_empty()
        && !bridge.iter().any(is_routable)
        && has_ipv6_egress().await.unwrap_or_default()
    {
        checks.extend(without_ipv6);
    }
    let containers = doctor.engine.containers();
    for (details, places) in
        containers.running().filter(|(details, _)| !details.is_stopping).collect::<Vec<_>>()
    {
        match observe(details, places, &attachments, &bridge).await {
            Ok(Some(container)) => checks.extend(container_settings::checks(&container, &settings)),
            Ok(None) => {}
            // The container may just have exited.
            Err(error) => tracing::debug!(details.name, %error, "cannot inspect a container"),
        }
    }
    Ok(checks)
}

/// Lists the attachments by the engine's id of the endpoint.
fn attachments(state: &State) -> SortedMap<String, Attachment> {
    let all = state.endpoints().all().filter_map(|endpoint| {
        let (engine, network) = (endpoint.engine.as_ref()?, state.definition(endpoint.network)?);
        let gateway = match state.endpoints().hold(&engine.engine_network)?.way_out {
            _ if network.internal => Gateway::Other,
            EgressProvider::Engine => Gateway::Bridge,
            EgressProvider::Weft => Gateway::Weft,
        };
        let (name, has_ipv6) = (network.name.clone(), endpoint.address_ipv6.is_some());
        let attachment = Attachment {
            network_id: network.id,
            network: UsedNetwork { name, gateway, has_ipv6, has_policy: false },
            sandbox: endpoint.sandbox.as_ref()?.key.clone(),
            addresses: endpoint.addresses().map(|address| address.ip()).collect(),
            ports: host_ports(endpoint),
            requested_name: endpoint.options.get(INTERFACE_NAME).cloned(),
        };
        Some((engine.engine_endpoint.clone(), attachment))
    });
    all.collect()
}

async fn has_ipv6_egress() -> Result<bool, NetlinkError> {
    let host = &mut Connection::open(&Namespace::current()?).await?;
    route::has_default_for(host, Ipv6Addr::UNSPECIFIED.into()).await
}

/// Returns `None` for a container that has nothing to check.
async fn observe(
    details: &Details,
    places: &[ContainerNetwork],
    attachments: &SortedMap<String, Attachment>,
    bridge: &[IpNetwork],
) -> Result<Option<ContainerSetup>, NetlinkError> {
    let own = Vec::from_iter(places.iter().filter_map(|place| attachments.get(&place.endpoint)));
    let mut ports = details.host_ports.clone();
    ports.extend(own.iter().flat_map(|it| &it.ports));
    let preferred_network = preferred(places).and_then(|place| attachments.get(&place.endpoint));
    let preferred_network = preferred_network.filter(|it| it.network.gateway == Gateway::Bridge);
    let has_name = own.iter().any(|it| it.requested_name.is_some());
    let first =
        own.first().filter(|_| !ports.is_empty() || preferred_network.is_some() || has_name);
    let Some(first) = first else { return Ok(None) };
    let Some(namespace) = open_namespace(&first.sandbox)? else { return Ok(None) };
    let connection = &mut Connection::open(&namespace).await?;
    let addresses = address::list(connection).await?;
    let address_near =
        |ip: IpAddr| addresses.iter().map(|it| it.1).find(|it| it.is_ipv4() && it.contains(ip));
    let on_bridge = bridge.iter().find_map(|it| address_near(it.ip()));
    let gateway = match on_bridge {
        Some(_) => Gateway::Bridge,
        None if own.iter().any(|it| !it.ports.is_empty()) => Gateway::Weft,
        None => Gateway::Other,
    };
    let on_route = Routes::read(connection).await?.gateway().flatten().and_then(address_near);
    let links = if has_name { link::list(connection).await? } else { Vec::new() };
    let misnamed = own.iter().filter_map(|it| {
        let requested = it.requested_name.clone().filter(|name| !name.is_empty())?;
        let (index, _) = addresses.iter().find(|own| it.addresses.contains(&own.1.ip()))?;
        let actual = links.iter().find(|link| link.index == *index)?.name.clone();
        let network = it.network.name.clone();
        (actual != requested).then_some(MisnamedInterface { network, requested, actual })
    });
    let listeners = listeners(&namespace, &ports).map_err(|error| error.to_string());
    Ok(Some(ContainerSetup {
        name: details.name.clone(),
        network: first.network.name.clone(),
        gateway,
        target: on_bridge.or(on_route).map(|address| address.ip()),
        ports,
        port_requests: details.port_requests.clone(),
        listeners,
        misnamed: misnamed.collect(),
        preferred_network: preferred_network.map(|it| it.network.name.clone()),
    }))
}

/// Lists the listening sockets of the protocols that `ports` use.
fn listeners(namespace: &Namespace, ports: &[HostPort]) -> io::Result<Vec<(Protocol, SocketAddr)>> {
    let mut all = Vec::new();
    for (protocol, table) in
        [(Protocol::TCP, views::Protocol::Tcp), (Protocol::UDP, views::Protocol::Udp)]
    {
        if ports.iter().any(|port| port.container_port.protocol == protocol) {
            all.extend(sockets::listeners(namespace, table)?.into_iter().map(|at| (protocol, at)));
        }
    }
    Ok(all)
}

/// Returns the network whose `gw_priority` is above that of all other networks with a gateway.
fn preferred(places: &[ContainerNetwork]) -> Option<&ContainerNetwork> {
    let external = || places.iter().filter(|place| !place.is_internal);
    let highest = external().max_by_key(|place| place.priority)?;
    let lower = external().filter(|place| place.priority < highest.priority).count();
    (lower > 0 && lower + 1 == external().count()).then_some(highest)
}
