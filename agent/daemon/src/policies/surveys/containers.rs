//! Reads the other interfaces and the open connections of this host's containers.

use std::net::IpAddr;

use weft_agent_diagnostics::doctor::policy::Bypass;
use weft_agent_diagnostics::probe::sockets::tcp_connections;
use weft_api::{Mac, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::filters::engine_interfaces;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::{address, link, route};
use weft_node::endpoints::Endpoint;
use weft_policy::{Interface, Port, Protocol, Topology, Via, Zone};

use super::Surveys;
use crate::control::Answer;

/// Docker creates a container's namespace within this many seconds after it joins a network.
const STARTUP_S: u64 = 60;

/// A local container of a network.
pub(super) struct Container {
    pub(super) endpoint: Endpoint,
    namespace: Namespace,
    /// Its interfaces outside the network that have a global address, by name.
    pub(super) interfaces: SortedMap<String, Interface>,
}

/// The containers of a network on this host.
#[derive(Default)]
pub(super) struct Inspection {
    pub(super) containers: Vec<Container>,
    /// Why some interfaces are unknown.
    pub(super) error: Option<String>,
}

impl Container {
    /// `weft` and `engine` classify the interfaces of Weft's networks and of Docker's bridges.
    async fn read_interfaces(
        &mut self,
        weft: &SortedMap<Mac, Via>,
        engine: &SortedMap<(u64, u32), Via>,
    ) -> Result<(), NetlinkError> {
        let connection = &mut Connection::open(&self.namespace).await?;
        let mut links = link::list(connection).await?;
        let weft = |link: &link::Link| weft.get(&link.mac?).copied();
        links.retain(|it| it.up && it.name != "lo" && weft(it) != Some(Via::Network));
        if links.is_empty() {
            return Ok(());
        }
        let addresses = address::list(connection).await?;
        // The kernel lists the routes to one destination in the order of their metrics.
        let (mut routes, mut seen) = (route::list(connection).await?, SortedSet::new());
        routes.retain(|it| {
            let is_link_local =
                matches!(it.route.to.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local());
            it.table == route::MAIN && !is_link_local && seen.insert(it.route.to)
        });
        for link in links {
            let on_bridge = engine.get(&(self.namespace.inode(), link.index)).copied();
            let own = addresses.iter().filter(|(index, _)| *index == link.index);
            let interface = Interface {
                via: on_bridge.or(weft(&link)).unwrap_or(Via::Unfiltered),
                addresses: own.map(|(_, address)| address.ip()).collect(),
                routes: routes
                    .iter()
                    .filter(|it| it.link == link.index)
                    .map(|it| it.route.to)
                    .collect(),
            };
            if !interface.addresses.is_empty() {
                self.interfaces.insert(link.name, interface);
            }
        }
        Ok(())
    }

    pub(super) fn bypasses(&self) -> impl Iterator<Item = Bypass> {
        self.interfaces.iter().filter(|(_, it)| it.via != Via::OtherPolicy).map(|(name, it)| {
            Bypass {
                container: self.endpoint.called(),
                interface: name.clone(),
                address: it.addresses[0],
            }
        })
    }

    /// Lists the open TCP connections that a policy can filter. A connection between two containers
    /// is listed only by its server, which sees the real client and not a virtual IP.
    pub(super) fn connections(&self, topology: &Topology) -> Vec<(Via, IpAddr, IpAddr, Port)> {
        let own = |ip: IpAddr| {
            if self.endpoint.has(ip) {
                return Some((Via::Network, ip));
            }
            let via = self.interfaces.values().find(|it| it.addresses.contains(&ip))?.via;
            let address = self.endpoint.addresses().next()?.ip();
            matches!(via, Via::Bridge | Via::Mesh).then_some((via, address))
        };
        let all = tcp_connections(&self.namespace).into_iter().filter_map(|(client, server)| {
            let port = Port { protocol: Protocol::TCP, number: server.port() };
            let (client, server) = (client.ip(), server.ip());
            match (own(client), own(server)) {
                (None, Some((via, server))) => Some((via, client, server, port)),
                (Some((via, client)), None)
                    if topology.zone_of(server.into()) != Zone::Container =>
                {
                    Some((via, client, server, port))
                }
                _ => None,
            }
        });
        all.collect()
    }
}

impl Surveys {
    pub(super) async fn inspect_containers(&self, network: NetworkId) -> Answer<Inspection> {
        let protected = self.enforcer.networks();
        let found = self.core.with_node(move |node, _| {
            let mut macs = SortedMap::<&str, SortedMap<Mac, Via>>::new();
            for one in node.endpoints().all() {
                let via = match one.network {
                    own if own == network => Via::Network,
                    other if protected.contains_key(&other) => Via::OtherPolicy,
                    _ => continue,
                };
                if let Some((sandbox, mac)) = one.sandbox.as_ref().zip(one.mac) {
                    macs.entry(&sandbox.key).or_default().insert(mac, via);
                }
            }
            Vec::from_iter(node.endpoints().of(network).filter_map(|one| {
                let key = &one.sandbox.as_ref()?.key;
                let since_s = node.catalog().container(network, one.id).and_then(|it| it.since_s);
                Some((one.clone(), key.clone(), macs.get(key.as_str())?.clone(), since_s))
            }))
        });
        let (mut result, mut macs, mut hidden) = (Inspection::default(), Vec::new(), None);
        let started_s = (crate::policies::enforcer::now_ms() / 1000).saturating_sub(STARTUP_S);
        for (endpoint, key, own_macs, since_s) in found.await? {
            match weft_agent_dns::open_namespace(&key) {
                Ok(Some(namespace)) => {
                    let interfaces = SortedMap::new();
                    result.containers.push(Container { endpoint, namespace, interfaces });
                    macs.push(own_macs);
                }
                Ok(None)
                    if endpoint.engine.is_none() || since_s.is_none_or(|it| it >= started_s) => {}
                Ok(None) => hidden = Some(format!("cannot open the network namespace `{key}`")),
                Err(error) => result.error = Some(error.to_string()),
            }
        }
        let of_engine = result.containers.iter().filter(|it| it.endpoint.engine.is_some());
        let of_engine = Vec::from_iter(of_engine.map(|it| &it.namespace));
        // If other namespaces are visible, that container has exited.
        result.error = result.error.take().or(hidden.filter(|_| of_engine.is_empty()));
        let engine = engine_interfaces(&of_engine).await.unwrap_or_else(|error| {
            result.error = Some(error.to_string());
            SortedMap::new()
        });
        for (container, macs) in result.containers.iter_mut().zip(&macs) {
            if let Err(error) = container.read_interfaces(macs, &engine).await {
                result.error = Some(error.to_string());
            }
        }
        Ok(result)
    }
}
