//! Operations for a Docker Engine on this host: network holds, and endpoints whose interface the
//! engine moves into the container.
//!
//! A hold is a record that keeps this node attached to a network that the engine uses, even without
//! local endpoints. Engines repeat calls, so each operation is idempotent, and durable before it
//! returns.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_agent_client::host_ports::{HostPort, HostPorts};
use weft_agent_docker::coordinator::deleted_swarm_networks;
use weft_api::control::AgentError;
use weft_api::plugin::network::{InterfaceName, JoinResponse, StaticRoute};
use weft_api::{Definition, EndpointId, Mac, NetworkId, Subnet};
use weft_collections::SortedSet;
use weft_node::Observation;
use weft_node::endpoints::{
    AddressPlan, CreateEndpoint, EgressProvider, End, Endpoint, EndpointCommand, Endpoints,
    EngineEndpoint, FamilyPolicy, Hold, Leave, Place, PlacedBy,
};
use weft_policy::{Binding, Port, Protocol};

use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::core::identity::random_endpoint_id;
use crate::drivers::overlay_driver::{OverlayDriver, portmap};
use crate::engine::EngineState;
use crate::networks::requests;
use crate::policies::enforcer::{Enforced, Enforcer};
use crate::runtime::boot::host_boot;
use crate::runtime::journal::Journal;

/// The label for published ports, in endpoint options and in a driver's endpoint information.
pub(crate) const PORT_MAP: &str = "com.docker.network.portmap";
/// Name prefix of container interfaces.
const DST_PREFIX: &str = "eth";

/// The endpoints of this host's Docker Engine.
#[derive(Debug)]
pub(crate) struct EngineEndpoints {
    pub(crate) core: CoreHandle,
    pub(crate) journal: Journal,
    pub(crate) engine: EngineState,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) overlay: OverlayDriver,
}

impl EngineEndpoints {
    /// Returns a network's policies, if it has any.
    pub(crate) fn policies(&self, network: NetworkId) -> Option<Arc<Enforced>> {
        self.enforcer.networks().remove(&network)
    }

    /// Finds an endpoint by the engine's id.
    pub(crate) async fn find(&self, engine_endpoint: &str) -> Answer<Option<Endpoint>> {
        let id = engine_endpoint.to_owned();
        self.core.read_endpoints(move |all| all.of_engine(&id).cloned()).await
    }

    /// Returns the engine endpoints that are not joined to a sandbox.
    pub(crate) async fn unjoined(&self) -> Answer<Vec<Endpoint>> {
        let is_unjoined = |e: &&Endpoint| e.engine.is_some() && e.sandbox.is_none();
        self.core.read_endpoints(move |all| all.all().filter(is_unjoined).cloned().collect()).await
    }

    /// Returns the endpoints of an engine's network.
    pub(crate) async fn of_network(&self, engine_network: &str) -> Answer<Vec<Endpoint>> {
        let id = engine_network.to_owned();
        let of = move |e: &&Endpoint| e.engine.as_ref().is_some_and(|of| of.engine_network == id);
        self.core.read_endpoints(move |all| all.all().filter(of).cloned().collect()).await
    }

    /// Creates an endpoint, or returns the existing one if it has the same addresses. If
    /// `addresses` is empty, this node allocates them. Without `mac`, the driver chooses one.
    pub(crate) async fn create(
        &self,
        definition: &Definition,
        engine: EngineEndpoint,
        addresses: &[IpAddr],
        mac: Option<Mac>,
        options: BTreeMap<String, String>,
    ) -> Answer<Endpoint> {
        let unasked =
            if addresses.is_empty() { FamilyPolicy::LastResort } else { FamilyPolicy::LeftOut };
        let make = CreateEndpoint {
            id: random_endpoint_id()?,
            network: definition.id,
            // The short form of the id, truncated as Docker does.
            name: Some(engine.engine_endpoint.chars().take(12).collect()),
            addresses: AddressPlan::of(definition, addresses, &[], unasked)?,
            mac,
            options,
            engine: Some(engine),
            container: None,
            place: None,
        };
        requests::submit_for_endpoint(&self.core, move |node, call, now| {
            node.make_endpoint(make, call, now)
        })
        .await
    }

    /// Joins an endpoint to a Docker container's sandbox. The engine itself then moves the
    /// interface into the sandbox. A repeated call returns the same result. If the endpoint is in a
    /// different sandbox, it leaves that sandbox first.
    pub(crate) async fn join(
        &self,
        endpoint: EndpointId,
        definition: &Definition,
        sandbox_key: &str,
        (egress, ports): (EgressProvider, Vec<Binding>),
    ) -> Answer<JoinResponse> {
        let place = Place {
            key: sandbox_key.to_owned(),
            ifname: String::new(),
            is_named: false,
            default_route: false,
            there: Vec::new(),
            id: random_endpoint_id()?.to_string(),
            boot: host_boot(),
            placed_by: PlacedBy::Engine,
        };
        let order = EndpointCommand::Join(Box::new(place));
        let request = move |node: &mut weft_node::Node, call, now| {
            node.order(endpoint, order, Some(call), now);
        };
        let joined = requests::submit_for_endpoint(&self.core, request).await?;
        let sandbox = joined.sandbox.as_ref().ok_or_else(|| {
            AgentError::unavailable(format!("endpoint `{}` has left its sandbox", joined.name))
        })?;
        self.overlay.note_connected(&joined).await;
        if !ports.is_empty() && self.policies(definition.id).is_some() {
            let requested = ports.into_iter().map(|port| (endpoint, port)).collect();
            self.enforcer.perimeter.publish_with(definition.id, requested).await;
        }
        // The address may have belonged to another container, whose identity must end first.
        self.enforcer.admit(definition.id).await;
        // Weft provides no egress from an internal network.
        let egress = if definition.internal { EgressProvider::Engine } else { egress };
        Ok(join_response(&definition.subnets, joined.addresses(), &sandbox.ifname, egress))
    }

    /// Waits until policies apply to the interfaces that the engine has added to its containers.
    pub(crate) async fn filter_other_interfaces(&self) {
        self.enforcer.filter_engine_links().await;
    }

    /// Removes an endpoint from its sandbox, if it has one.
    pub(crate) async fn leave(&self, endpoint: EndpointId) -> Answer<()> {
        self.overlay.expect_leave(endpoint).await;
        self.enforcer.before_leave(endpoint).await;
        requests::command(&self.core, endpoint, EndpointCommand::Leave(Leave::Any)).await.map(drop)
    }

    /// Deletes an endpoint, joined or not. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, engine_endpoint: &str) -> Answer<()> {
        if let Ok(Some(Endpoint { id, sandbox: Some(_), .. })) = self.find(engine_endpoint).await {
            self.overlay.expect_leave(id).await;
        }
        self.enforcer.after_leave(engine_endpoint).await;
        let id = engine_endpoint.to_owned();
        let end = move |node: &mut weft_node::Node, call, now| {
            node.end_known_by(&id, End::Always, |_| true, call, now);
        };
        requests::submit(&self.core, end).await.map(drop)
    }

    /// Deletes an endpoint if it has no sandbox and `is_left` returns true. Both conditions are
    /// checked only after the endpoint's earlier operations have finished, so this is safe during a
    /// concurrent create or join.
    pub(crate) async fn delete_unjoined(
        &self,
        engine_endpoint: &str,
        is_left: impl Fn(&Endpoint) -> bool + Send + 'static,
    ) -> Answer<()> {
        let id = engine_endpoint.to_owned();
        let end = move |node: &mut weft_node::Node, call, now| {
            node.end_known_by(&id, End::Forgotten, is_left, call, now);
        };
        requests::submit(&self.core, end).await.map(drop)
    }

    /// Records the engine's names for an endpoint's container. Ignores unknown endpoints.
    pub(crate) async fn rename(
        &self,
        engine_endpoint: &str,
        names: Vec<String>,
        labels: weft_node::labels::EngineLabels,
    ) -> Answer<()> {
        let Some(endpoint) = self.find(engine_endpoint).await? else { return Ok(()) };
        let is_unrecorded = awaits_name(&self.engine, &endpoint) && endpoint.sandbox.is_some();
        let (id, rename) = (endpoint.id, EndpointCommand::Rename(names.clone()));
        requests::submit(&self.core, move |node, call, now| {
            node.set_labels(id, labels);
            node.order(id, rename, Some(call), now);
        })
        .await?;
        // The container's DNS queries are answered only after this function returns.
        self.enforcer.admit(endpoint.network).await;
        if is_unrecorded && !names.is_empty() {
            self.journal.note_join(&Endpoint { hostnames: names, ..endpoint });
        }
        Ok(())
    }

    /// Publishes ports of an endpoint on this host.
    pub(crate) async fn publish_ports(&self, endpoint: EndpointId, ports: Value) -> Answer<()> {
        requests::command(&self.core, endpoint, EndpointCommand::Publish(ports)).await.map(drop)
    }

    /// Unpublishes an endpoint's ports.
    pub(crate) async fn unpublish_ports(&self, endpoint: EndpointId) -> Answer<()> {
        requests::command(&self.core, endpoint, EndpointCommand::Unpublish).await.map(drop)
    }

    /// The namespace paths of the engine's containers.
    pub(crate) async fn sandboxes(&self) -> Vec<String> {
        let paths = self.core.read_endpoints(|all| {
            let of_engine = all.all().filter(|endpoint| endpoint.engine.is_some());
            of_engine.filter_map(|one| Some(one.sandbox.as_ref()?.key.clone())).collect()
        });
        paths.await.unwrap_or_default()
    }
}

/// Returns the ports that Weft publishes for an endpoint of the engine.
pub(crate) fn host_ports(endpoint: &Endpoint) -> Vec<HostPort> {
    let published = endpoint.engine.as_ref().and_then(|engine| engine.published.as_ref());
    let bindings = published.and_then(|ports| portmap::bindings_of(ports).ok());
    let ports = bindings.into_iter().flatten().filter_map(|binding| {
        Some(HostPort {
            host_ip: binding.host_ip.parse().ok()?,
            host_port: binding.host_port,
            container_port: Port { protocol: Protocol(binding.proto), number: binding.port },
        })
    });
    ports.collect()
}

/// Lists the ports that Weft publishes for the engine's containers.
pub(crate) async fn all_host_ports(core: &CoreHandle) -> Answer<HostPorts> {
    let list = |all: &Endpoints| {
        let ports = all.all().map(|endpoint| (endpoint.id, host_ports(endpoint)));
        ports.filter(|(_, ports)| !ports.is_empty()).collect()
    };
    core.read_endpoints(list).await
}

/// Tells the engine which interface to move. The interface gets the default routes if Weft provides
/// egress, and otherwise routes to the network's other subnets.
fn join_response(
    subnets: &[Subnet],
    addresses: impl Iterator<Item = IpNetwork>,
    ifname: &str,
    egress: EgressProvider,
) -> JoinResponse {
    let name = InterfaceName { src_name: ifname.to_owned(), dst_prefix: DST_PREFIX.to_owned() };
    let mut response = JoinResponse { interface_name: Some(name), ..JoinResponse::default() };
    for address in addresses {
        let own = subnets.iter().find(|subnet| subnet.pool.contains(address.ip()));
        let Some(&Subnet { pool, gateway: Some(gateway), .. }) = own else { continue };
        match egress {
            EgressProvider::Weft if gateway.is_ipv4() => response.gateway = gateway.to_string(),
            EgressProvider::Weft => response.gateway_ipv6 = gateway.to_string(),
            EgressProvider::Engine => {
                let others = subnets.iter().map(|other| other.pool);
                let others = others.filter(|it| *it != pool && it.is_ipv4() == pool.is_ipv4());
                response.static_routes.extend(others.map(|other| StaticRoute {
                    destination: other.to_string(),
                    route_type: 0,
                    next_hop: gateway.to_string(),
                }));
            }
        }
    }
    response
}

/// Returns whether the Docker Engine has yet to report the name of an endpoint's container.
///
/// The endpoint's join event is recorded only when that name arrives, because users would not
/// recognise the endpoint's own name.
pub(crate) fn awaits_name(engine: &EngineState, endpoint: &Endpoint) -> bool {
    endpoint.engine.is_some()
        && endpoint.hostnames().is_empty()
        && !engine.containers().is_unreadable
}

/// The networks that this host's Docker Engine uses.
#[derive(Debug)]
pub(crate) struct Holds {
    pub(crate) core: CoreHandle,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) engine_endpoints: Arc<EngineEndpoints>,
}

impl Holds {
    /// Returns the hold for an engine's network: the record that keeps this node attached to the
    /// corresponding Weft network.
    pub(crate) async fn find(&self, engine_network: &str) -> Answer<Option<Hold>> {
        let id = engine_network.to_owned();
        self.core.read_endpoints(move |all| all.hold(&id).cloned()).await
    }

    /// Returns whether this node has recorded that this host's Docker Engine uses the network.
    pub(crate) async fn is_held(&self, network: NetworkId) -> Answer<bool> {
        self.core.read_endpoints(move |all| all.is_held(network)).await
    }

    /// Records that the Docker Engine uses a network, which keeps this node attached to the network
    /// until the engine deletes it.
    pub(crate) async fn acquire(&self, definition: &Definition, hold: Hold) -> Answer<()> {
        only_built_in(definition)?;
        requests::submit(&self.core, move |node, call, now| node.hold_network(hold, call, now))
            .await
            .map(drop)
    }

    /// Updates the record that the Docker Engine uses a network (the `Hold`) with the engine's
    /// latest data.
    pub(crate) async fn update(&self, hold: Hold) -> Answer<()> {
        self.core.observe(Observation::Hold(hold)).await
    }

    /// Deletes the record that the Docker Engine uses a network, and detaches this node from the
    /// network if nothing else uses it. Returns the network, or `None` if there was no such record.
    pub(crate) async fn release(&self, engine_network: &str) -> Answer<Option<NetworkId>> {
        let Some(hold) = self.find(engine_network).await? else { return Ok(None) };
        let id = engine_network.to_owned();
        requests::submit(&self.core, move |node, call, now| node.release_hold(&id, call, now))
            .await?;
        Ok(Some(hold.network))
    }

    /// Deletes the holds of deleted Swarm networks, and their endpoints without a sandbox. A
    /// restarted engine has forgotten both.
    pub(crate) async fn release_deleted(&self) -> Answer<()> {
        let deleted = self.core.read(|state| {
            let all = deleted_swarm_networks(state).map(|(network, id)| (network, id.clone()));
            all.collect::<SortedSet<_>>()
        });
        for (network, id) in deleted.await? {
            self.delete_unjoined(network).await?;
            if self.engine_endpoints.of_network(&id).await?.is_empty() {
                self.release(&id).await?;
            }
        }
        Ok(())
    }

    async fn delete_unjoined(&self, network: NetworkId) -> Answer<()> {
        for endpoint in self.engine_endpoints.unjoined().await? {
            if let (true, Some(engine)) = (endpoint.network == network, &endpoint.engine) {
                self.engine_endpoints.delete_unjoined(&engine.engine_endpoint, |_| true).await?;
            }
        }
        Ok(())
    }

    /// Removes what this host's Docker Engine left behind in a network, because the engine forgot
    /// it or could not report its deletion.
    ///
    /// Deletes the engine's endpoints that have no sandbox. If no local endpoint remains, also
    /// releases the holds, which record that the engine uses the network. Returns whether it
    /// released any.
    pub(crate) async fn force_release(&self, network: &NetworkRef) -> Answer<bool> {
        let network = self.definitions.resolve(network).await?.id;
        self.delete_unjoined(network).await?;
        if self.core.read_endpoints(move |all| all.of(network).next().is_some()).await? {
            // Endpoints remain, so keep the records that the engine uses the network. Return no
            // error: the deletion of the network will fail with its own error about the endpoints.
            return Ok(false);
        }
        let engines = self.core.read_endpoints(move |all| {
            let of = all.holds().filter(|hold| hold.network == network);
            of.map(|hold| hold.engine_network.clone()).collect::<Vec<_>>()
        });
        let engines = engines.await?;
        for engine_network in &engines {
            tracing::warn!(%network, engine_network, "removing the Docker Engine's reference to \
                 the network");
            self.release(engine_network).await?;
        }
        Ok(!engines.is_empty())
    }
}

/// Refuses to let Docker use a Weft network that has a third-party network or IPAM driver. Docker
/// can use such a plugin directly, without Weft.
pub(crate) fn only_built_in(definition: &Definition) -> Answer<()> {
    let parts = [
        ("network", &definition.driver, Definition::is_built_in(&definition.driver)),
        ("IPAM", &definition.ipam, definition.ipam == crate::drivers::ipam_driver::NAME),
    ];
    match parts.into_iter().find(|(.., is_own)| !is_own) {
        None => Ok(()),
        Some((what, name, _)) => Err(AgentError::forbidden(format!(
            "network `{}` uses third-party {what} driver `{name}`, so Docker cannot use it \
             through Weft",
            definition.name
        ))
        .with_hint("attach containers with `weft attach`, or use another network")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_response_omits_empty_fields() {
        let subnets = [1, 2].map(|number| Subnet {
            pool: format!("10.{number}.0.0/24").parse().unwrap(),
            gateway: Some(IpAddr::from([10, number, 0, 1])),
            range: None,
            auxiliary: BTreeMap::new(),
            vni: weft_api::Vni::new(7).unwrap(),
        });
        let address: IpNetwork = "10.1.0.2/24".parse().unwrap();
        let json = |egress| {
            let response = join_response(&subnets, [address].into_iter(), "wh0", egress);
            serde_json::to_string(&response).unwrap()
        };
        let interface = r#"{"InterfaceName":{"SrcName":"wh0","DstPrefix":"eth"},"#;
        let route = r#"{"Destination":"10.2.0.0/24","RouteType":0,"NextHop":"10.1.0.1"}"#;
        let routed = format!("{interface}\"StaticRoutes\":[{route}]}}");
        assert_eq!(json(EgressProvider::Engine), routed);
        assert_eq!(json(EgressProvider::Weft), format!("{interface}\"Gateway\":\"10.1.0.1\"}}"));
    }
}
