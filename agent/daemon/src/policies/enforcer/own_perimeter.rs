//! Reads this host's addresses and its containers' published ports, and publishes them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use tokio::sync::Mutex;
use weft_api::NetworkId;
use weft_api::control::Answer;
use weft_datapath::filters::GATEWAY_BRIDGE;
use weft_datapath::kernel::address;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::link::{self, Link};
use weft_datapath::kernel::namespace::Namespace;
use weft_node::policies::perimeter::{self, ContainerPorts, HostAddresses};
use weft_planner::access::HOST_LINK_ADDRESSES;
use weft_planner::publish::PublishedPort;
use weft_policy::{Binding, Port, Protocol, Publisher};

use crate::core::{CoreHandle, mesh};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::engine::EngineState;

/// kube-proxy assigns the addresses of all Kubernetes services to this link.
const SERVICE_LINK: &str = "kube-ipvs0";
/// The kinds of links that connect a bridge to containers and virtual machines.
const GUEST_LINKS: [&str; 3] = ["veth", "tun", "dummy"];
/// The destinations besides its subnets that reach the host and its containers on a bridge.
const ON_LINK: [&str; 4] = ["255.255.255.255/32", "224.0.0.0/4", "ff00::/8", "fe80::/10"];

#[derive(Debug)]
pub(crate) struct OwnPerimeter {
    core: CoreHandle,
    overlay: OverlayDriver,
    engine: EngineState,
    /// The last addresses that could be read, and whether the latest read succeeded.
    addresses: Mutex<(HostAddresses, bool)>,
    /// Locked from reading the ports until their record is written.
    publishing: Mutex<()>,
}

async fn read_addresses(advertised: Option<IpAddr>) -> Result<HostAddresses, NetlinkError> {
    let connection = &mut Connection::open(&Namespace::current()?).await?;
    let (links, addresses) = (link::list(connection).await?, address::list(connection).await?);
    let uplink = addresses.iter().find(|(_, it)| Some(it.ip()) == advertised).map(|it| it.0);
    let is_local = |link: &Link| {
        let mut ports = links.iter().filter(|port| port.master == Some(link.index));
        link.kind == "bridge"
            && Some(link.index) != uplink
            && ports.all(|port| GUEST_LINKS.contains(&port.kind.as_str()))
    };
    let mut found = HostAddresses::default();
    for (index, address) in addresses.iter().filter(|(_, it)| !it.ip().is_loopback()) {
        let link = links.iter().find(|link| link.index == *index && link.name != SERVICE_LINK);
        let Some(link) = link else { continue };
        if link.name == GATEWAY_BRIDGE {
            found.bridge_subnets.extend(IpNetwork::new(address.network(), address.prefix()));
            let ranges = ON_LINK.iter().flat_map(|range| range.parse::<IpNetwork>());
            found.bridge_subnets.extend(ranges.filter(|it| it.is_ipv4() == address.is_ipv4()));
        }
        if is_local(link) || HOST_LINK_ADDRESSES.contains(&address.ip()) {
            found.local.insert(address.ip());
        } else {
            found.shared.insert(address.ip());
        }
    }
    Ok(found)
}

fn binding(published: &PublishedPort) -> Option<Binding> {
    let port = Port { protocol: Protocol(published.protocol as u8), number: published.host_port };
    Binding::new(Publisher::Weft, Some(published.host), port, published.port)
}

impl OwnPerimeter {
    pub(super) fn new(core: CoreHandle, overlay: OverlayDriver, engine: EngineState) -> Self {
        Self { core, overlay, engine, addresses: Mutex::default(), publishing: Mutex::default() }
    }

    /// Returns the addresses as they were last read. Repeats a read that failed.
    pub(crate) async fn addresses(&self) -> HostAddresses {
        let (addresses, is_current) = self.addresses.lock().await.clone();
        if is_current { addresses } else { self.read_addresses().await }
    }

    /// Reads the addresses from the kernel.
    pub(crate) async fn read_addresses(&self) -> HostAddresses {
        let mut known = self.addresses.lock().await;
        let own = self.core.read_snapshot(|it| it.state().map(|_| mesh::host_address(it).ip()));
        match read_addresses(own.await.ok().flatten()).await {
            Ok(addresses) => *known = (addresses, true),
            Err(error) => {
                known.1 = false;
                tracing::warn!(%error, "cannot read the host's addresses");
            }
        }
        known.0.clone()
    }

    /// Lists the published ports of a network's local containers. A container keeps its recorded
    /// ports while the engine or the data path has not reported it.
    pub(crate) async fn ports(&self, network: NetworkId) -> Answer<ContainerPorts> {
        let read = self.core.read(move |state| {
            let joined = state.endpoints().of(network).filter(|it| it.sandbox.is_some());
            let ids =
                joined.map(|it| (it.id, it.engine.as_ref().map(|e| e.engine_endpoint.clone())));
            (Vec::from_iter(ids), perimeter::ports_of(state, network, state.id()))
        });
        let (endpoints, recorded) = read.await?;
        let own = self.overlay.ports_of(network, endpoints.iter().map(|it| it.0).collect()).await;
        let (containers, mut all) = (self.engine.containers(), ContainerPorts::new());
        for (id, engine_id) in endpoints {
            let own = own.get(&id).map(|ports| Binding::merged(ports.iter().filter_map(binding)));
            let known = match engine_id.filter(|_| own.as_ref().is_some_and(Vec::is_empty)) {
                Some(engine_id) => containers.ports(&engine_id).map(<[_]>::to_vec),
                None => own,
            };
            match known {
                Some(ports) => all.extend(ports.into_iter().map(|port| (id, port))),
                None => all.extend(recorded.iter().filter(|it| it.0 == id)),
            }
        }
        Ok(all)
    }

    /// Publishes the addresses, and the ports in one network.
    pub(crate) async fn publish(&self, network: NetworkId) {
        self.publish_with(network, Vec::new()).await;
    }

    /// Like [`Self::publish`], and adds ports that the engine is about to open.
    pub(crate) async fn publish_with(&self, network: NetworkId, requested: ContainerPorts) {
        let _publishing = self.publishing.lock().await;
        let (addresses, Ok(mut ports)) = (self.addresses().await, self.ports(network).await) else {
            return;
        };
        ports.extend(requested);
        let written = self.core.write(move |state| {
            if state.definition(network).is_none() || addresses.shared.is_empty() {
                return Vec::new();
            }
            let own = perimeter::set_addresses(state, &addresses);
            [own, perimeter::set_ports(state, network, &ports)].concat()
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%error, "cannot publish the host's addresses and ports for policies");
        }
    }
}
