//! Endpoints of a Docker Engine, which supplies the addresses and moves the interface itself.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_api::control::ControlError;
use weft_api::{Definition, EndpointId, Mac};
use weft_node::endpoints::{
    AddressPlan, EgressProvider, End, Endpoint, EndpointCommand, EngineEndpoint, FamilyPolicy,
    Leave, Make, Place, PlacedBy, Sandbox,
};

use crate::boot::host_boot;
use crate::control::Answer;
use crate::controller::Controller;
use crate::controller::endpoints::fresh_endpoint;

/// The label for published ports, in endpoint options and in a driver's endpoint information.
pub(crate) const PORT_MAP: &str = "com.docker.network.portmap";

/// The parameters of a new engine endpoint.
#[derive(Debug, Clone)]
pub(crate) struct EngineEndpointRequest {
    /// The engine's id of the network.
    pub(crate) engine_network: String,
    /// The engine's id of the endpoint.
    pub(crate) engine_endpoint: String,
    /// At most one address per family. If empty, this node allocates them.
    pub(crate) addresses: Vec<IpAddr>,
    /// The MAC address. If `None`, the driver chooses one.
    pub(crate) mac: Option<Mac>,
    /// Driver options.
    pub(crate) options: BTreeMap<String, String>,
}

/// The information that an engine needs to move and configure an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Handed {
    /// The interface's name in the host's namespace.
    pub(crate) src_name: String,
    /// The IPv4 default gateway, if Weft provides egress.
    pub(crate) gateway: Option<IpAddr>,
    /// The IPv6 default gateway, if Weft provides egress.
    pub(crate) gateway_ipv6: Option<IpAddr>,
    /// Routes to the network's other subnets: destination and next hop.
    pub(crate) routes: Vec<(IpNetwork, IpAddr)>,
}

impl Controller {
    /// Finds an endpoint by the engine's id.
    pub(crate) async fn engine_endpoint(&self, engine_endpoint: &str) -> Answer<Option<Endpoint>> {
        let id = engine_endpoint.to_owned();
        self.endpoints(move |all| all.of_engine(&id).cloned()).await
    }

    /// Returns the given endpoints that are joined to a sandbox, keyed by the engine's ids.
    pub(crate) async fn engine_endpoints_in_place(
        &self,
        engine_endpoints: Vec<String>,
    ) -> Answer<BTreeMap<String, (Endpoint, Sandbox)>> {
        self.endpoints(move |all| {
            let found = engine_endpoints.into_iter().filter_map(|id| {
                let endpoint = all.of_engine(&id)?.clone();
                let sandbox = endpoint.sandbox.clone()?;
                Some((id, (endpoint, sandbox)))
            });
            found.collect()
        })
        .await
    }

    /// Sets the services' virtual addresses for which the endpoint is a load balancing backend.
    pub(crate) async fn serve(&self, endpoint: EndpointId, addresses: Vec<IpAddr>) -> Answer<()> {
        self.order(endpoint, EndpointCommand::Serve(addresses)).await.map(drop)
    }

    /// Returns the engine endpoints that are not joined to a sandbox.
    pub(crate) async fn unjoined_engine_endpoints(&self) -> Answer<Vec<Endpoint>> {
        let apart = |e: &&Endpoint| e.engine.is_some() && e.sandbox.is_none();
        self.endpoints(move |all| all.all().filter(apart).cloned().collect()).await
    }

    /// Returns the endpoints of an engine's network.
    pub(crate) async fn engine_endpoints(&self, engine_network: &str) -> Answer<Vec<Endpoint>> {
        let id = engine_network.to_owned();
        let of = move |e: &&Endpoint| e.engine.as_ref().is_some_and(|of| of.engine_network == id);
        self.endpoints(move |all| all.all().filter(of).cloned().collect()).await
    }

    /// Creates an endpoint, or returns the existing one if it has the same addresses.
    pub(crate) async fn make_engine_endpoint(
        &self,
        definition: &Definition,
        wanted: EngineEndpointRequest,
    ) -> Answer<Endpoint> {
        let EngineEndpointRequest { engine_network, engine_endpoint, addresses, mac, options } =
            wanted;
        let unasked =
            if addresses.is_empty() { FamilyPolicy::LastResort } else { FamilyPolicy::LeftOut };
        let make = Make {
            id: fresh_endpoint()?,
            network: definition.id,
            // The short form of the id, truncated as Docker does.
            name: Some(engine_endpoint.chars().take(12).collect()),
            addresses: AddressPlan::of(definition, &addresses, &[], unasked)?,
            mac,
            options,
            engine: Some(EngineEndpoint {
                engine_network,
                engine_endpoint,
                borrowed: Vec::new(),
                named: Vec::new(),
                published: None,
            }),
            container: None,
            place: None,
        };
        self.ask_for_endpoint(move |node, call, now| node.make_endpoint(make, call, now)).await
    }

    /// Joins an endpoint to a Docker container's sandbox. The engine itself then moves the
    /// interface into the sandbox. A repeated call returns the same result. If the endpoint is in a
    /// different sandbox, it leaves that sandbox first.
    pub(crate) async fn hand_over(
        &self,
        endpoint: EndpointId,
        definition: &Definition,
        sandbox_key: &str,
        egress: EgressProvider,
    ) -> Answer<Handed> {
        let place = Place {
            key: sandbox_key.to_owned(),
            ifname: String::new(),
            is_named: false,
            default_route: false,
            there: Vec::new(),
            id: fresh_endpoint()?.to_string(),
            boot: host_boot(),
            placed_by: PlacedBy::Engine,
        };
        let order = EndpointCommand::Join(Box::new(place));
        let ask = move |node: &mut weft_node::Node, call, now| {
            node.order(endpoint, order, Some(call), now);
        };
        let joined = self.ask_for_endpoint(ask).await?;
        let sandbox = joined.sandbox.as_ref().ok_or_else(|| {
            ControlError::unavailable(format!("endpoint `{}` has left its sandbox", joined.name))
        })?;
        // The address may have belonged to another container, whose identity must end first.
        self.enforcer.admit(definition.id).await;
        Ok(handed(definition, &joined, sandbox, egress))
    }

    /// Removes an endpoint from its sandbox, if it has one.
    pub(crate) async fn take_back(&self, endpoint: EndpointId) -> Answer<()> {
        self.order(endpoint, EndpointCommand::Leave(Leave::Any)).await.map(drop)
    }

    /// Deletes an endpoint, joined or not. Succeeds if it does not exist.
    pub(crate) async fn end_engine_endpoint(&self, engine_endpoint: &str) -> Answer<()> {
        let id = engine_endpoint.to_owned();
        let end = move |node: &mut weft_node::Node, call, now| {
            node.end_known_by(&id, End::Always, |_| true, call, now);
        };
        self.ask(end).await.map(drop)
    }

    /// Deletes an endpoint if it has no sandbox and `is_left` returns true. Both conditions are
    /// checked only after the endpoint's earlier operations have finished, so this is safe during a
    /// concurrent create or join.
    pub(crate) async fn delete_unjoined_endpoint(
        &self,
        engine_endpoint: &str,
        is_left: impl Fn(&Endpoint) -> bool + Send + 'static,
    ) -> Answer<()> {
        let id = engine_endpoint.to_owned();
        let end = move |node: &mut weft_node::Node, call, now| {
            node.end_known_by(&id, End::Forgotten, is_left, call, now);
        };
        self.ask(end).await.map(drop)
    }

    /// Records the engine's names for an endpoint's container. Ignores unknown endpoints.
    pub(crate) async fn rename_engine_endpoint(
        &self,
        engine_endpoint: &str,
        names: Vec<String>,
        labels: Vec<(String, String)>,
    ) -> Answer<()> {
        match self.engine_endpoint(engine_endpoint).await? {
            Some(endpoint) => {
                let is_unrecorded = self.awaits_name(&endpoint) && endpoint.sandbox.is_some();
                let (id, rename) = (endpoint.id, EndpointCommand::Rename(names.clone()));
                self.ask(move |node, call, now| {
                    node.set_labels(id, &labels);
                    node.order(id, rename, Some(call), now);
                })
                .await?;
                // The container's DNS queries are answered only after this function returns.
                self.enforcer.admit(endpoint.network).await;
                if is_unrecorded && !names.is_empty() {
                    self.note_join(&Endpoint { hostnames: names, ..endpoint });
                }
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Publishes ports of an endpoint on this host.
    pub(crate) async fn publish_ports(&self, endpoint: EndpointId, ports: Value) -> Answer<()> {
        self.order(endpoint, EndpointCommand::Publish(ports)).await.map(drop)
    }

    /// Unpublishes an endpoint's ports.
    pub(crate) async fn unpublish_ports(&self, endpoint: EndpointId) -> Answer<()> {
        self.order(endpoint, EndpointCommand::Unpublish).await.map(drop)
    }
}

fn handed(
    definition: &Definition,
    endpoint: &Endpoint,
    sandbox: &Sandbox,
    egress: EgressProvider,
) -> Handed {
    let mut handed = Handed {
        src_name: sandbox.ifname.clone(),
        gateway: None,
        gateway_ipv6: None,
        routes: Vec::new(),
    };
    for address in endpoint.address.into_iter().chain(endpoint.address_ipv6) {
        let own = definition.subnets.iter().find(|s| s.pool.contains(address.ip()));
        let Some((pool, gateway)) = own.and_then(|own| Some((own.pool, own.gateway?))) else {
            continue;
        };
        match egress {
            EgressProvider::Weft if !definition.internal => {
                let slot =
                    if gateway.is_ipv4() { &mut handed.gateway } else { &mut handed.gateway_ipv6 };
                *slot = Some(gateway);
            }
            EgressProvider::Weft | EgressProvider::Engine => {
                let others = definition.subnets.iter().map(|other| other.pool);
                let others =
                    others.filter(|other| *other != pool && other.is_ipv4() == pool.is_ipv4());
                handed.routes.extend(others.map(|other| (other, gateway)));
            }
        }
    }
    handed
}
