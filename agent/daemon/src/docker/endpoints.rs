//! The network driver's endpoint calls.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};
use weft_agent_client::engine::settings::{EngineSettings, HOST_BINDING};
use weft_agent_dns::open_namespace;
use weft_agent_docker::orphans::Orphans;
use weft_api::control::AgentError;
use weft_api::driver::Options;
use weft_api::plugin::network::{
    CreateEndpointRequest, CreateEndpointResponse, EndpointInterface, EndpointOperInfoResponse,
    EndpointRequest, JoinRequest, JoinResponse,
};
use weft_api::{Definition, Mac, NetworkId};
use weft_datapath::firewall::forget_translated_flows;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::route;
use weft_node::endpoints::{EgressProvider, Endpoint, EngineEndpoint, Hold};
use weft_node::labels::is_reserved_option;
use weft_node::swarm::has_swarm_ipam;
use weft_policy::{Binding, Port, Protocol, Publisher};

use super::interface_name::{self, INTERFACE_NAME};
use super::multicast::MulticastRoutes;
use super::{State, checked_id, first_connections, hosts_file};
use crate::control::Answer;
use crate::core::definitions::Definitions;
use crate::drivers::overlay_driver::portmap;
use crate::endpoints::dns_state::DnsState;
use crate::endpoints::docker::{EngineEndpoints, Holds, PORT_MAP};
use crate::engine::{EngineApi, EngineState};
use crate::runtime::supervisor::RequestTasks;

/// Prefix of libnetwork's labels. All other keys are the user's endpoint options.
const LABELS: &str = "com.docker.network.";

type HostsEdit = Box<dyn FnOnce(&[PathBuf], Ipv4Addr) -> std::io::Result<()> + Send>;

/// Serves the calls for the endpoints of both drivers.
#[derive(Debug)]
pub(super) struct EndpointDriver {
    pub(super) tasks: RequestTasks,
    pub(super) dns: Arc<DnsState>,
    pub(super) definitions: Arc<Definitions>,
    pub(super) holds: Arc<Holds>,
    pub(super) engine_endpoints: Arc<EngineEndpoints>,
    pub(super) engine: Arc<EngineApi>,
    pub(super) engine_state: EngineState,
    pub(super) multicast: Arc<MulticastRoutes>,
    pub(super) state: Arc<State>,
}

impl EndpointDriver {
    pub(super) async fn create_endpoint(
        &self,
        request: CreateEndpointRequest,
    ) -> Answer<CreateEndpointResponse> {
        let (hold, definition) = self.held(&request.network_id).await?;
        let engine_endpoint = checked_id("EndpointID", &request.endpoint_id)?.to_owned();
        let asked = &request.interface;
        let mac = match asked.mac_address.as_str() {
            "" => None,
            text => {
                Some(text.parse::<Mac>().map_err(|error| AgentError::invalid(error.to_string()))?)
            }
        };
        if mac.is_some_and(|mac| !mac.is_unicast()) {
            return Err(AgentError::invalid(format!(
                "MAC address `{}` is not a unicast address",
                asked.mac_address
            )));
        }
        let mut addresses = Vec::new();
        for text in [&asked.address, &asked.address_ipv6] {
            if !text.is_empty() {
                let address: IpNetwork = text.parse().map_err(|_| {
                    AgentError::invalid(format!("`{text}` is not an address with a prefix length"))
                })?;
                addresses.push(address.ip());
            }
        }
        self.endpoint_called(&engine_endpoint).await;
        // Delete orphaned endpoints that still have these addresses. With Weft's IPAM driver, this
        // already happened when the engine requested the addresses.
        if has_swarm_ipam(&definition)
            && self.engine_endpoints.find(&engine_endpoint).await?.is_none()
        {
            for address in &addresses {
                self.delete_orphan_at(definition.id, *address).await?;
            }
        }
        let engine = EngineEndpoint {
            engine_network: hold.engine_network,
            engine_endpoint,
            borrowed: Vec::new(),
            named: Vec::new(),
            published: None,
        };
        let options = user_options(&request.options);
        let made =
            self.engine_endpoints.create(&definition, engine, &addresses, mac, options).await?;
        // Replies to the addresses' previous container would pass the host's NAT.
        if hold.way_out == EgressProvider::Weft && made.sandbox.is_none() {
            forget_translated_flows(&Vec::from_iter(made.addresses().map(|it| it.ip()))).await;
        }
        Ok(CreateEndpointResponse { interface: response_interface(asked, &made) })
    }

    pub(super) async fn delete_endpoint(&self, request: EndpointRequest) -> Answer<()> {
        let id = checked_id("EndpointID", &request.endpoint_id)?;
        self.engine_endpoints.delete(id).await
    }

    pub(super) async fn endpoint_oper_info(
        &self,
        request: &EndpointRequest,
    ) -> Answer<EndpointOperInfoResponse> {
        let endpoint = self.endpoint(&request.network_id, &request.endpoint_id).await?;
        // Engine 28 makes this call after it adds the container to `docker_gwbridge`, and before it
        // starts the container's process.
        self.engine_endpoints.filter_other_interfaces().await;
        if let Some(sandbox) = &endpoint.sandbox {
            self.multicast.update(&sandbox.key).await;
        }
        let joined_s = endpoint.sandbox.as_ref().and_then(|sandbox| sandbox.since_s);
        let correct = move |all: &[_], address| hosts_file::correct(all, address, joined_s);
        self.edit_hosts_file(&endpoint, Box::new(correct)).await;
        let mut value = Options::new();
        if let Some(mac) = endpoint.mac {
            value.insert(format!("{LABELS}endpoint.macaddress"), Value::String(mac.to_string()));
        }
        if let Some(ports) = endpoint.engine.and_then(|engine| engine.published) {
            value.insert(PORT_MAP.to_owned(), ports);
        }
        Ok(EndpointOperInfoResponse { value })
    }

    pub(super) async fn join(&self, request: JoinRequest) -> Answer<JoinResponse> {
        let (hold, definition) = self.held(&request.network_id).await?;
        if request.sandbox_key.is_empty() {
            return Err(AgentError::invalid("`SandboxKey` is missing in the request"));
        }
        let endpoint = self.endpoint(&request.network_id, &request.endpoint_id).await?;
        self.endpoint_called(&request.endpoint_id).await;
        let (id, key) = (endpoint.id, &request.sandbox_key);
        let gateway = (hold.way_out, fixed_ports(&request.options));
        let mut response = self.engine_endpoints.join(id, &definition, key, gateway).await?;
        if let Some(prefix) = interface_name::prefix(&endpoint, &hold, &definition) {
            response.interface_name.get_or_insert_default().dst_prefix = prefix;
        }
        if !definition.internal {
            response
                .static_routes
                .extend(self.multicast.handle_join(key, &request.endpoint_id).await);
        }
        self.state.orphans().handle_join(endpoint.id);
        self.engine.note_activity();
        if self.engine_endpoints.policies(definition.id).is_some() {
            let (engine, endpoint) = (self.engine_state.clone(), request.endpoint_id.clone());
            self.tasks.spawn(first_connections::resend(engine, key.clone(), endpoint));
        }
        if self.definitions.has_docker_flag(&definition).await? {
            self.definitions.wait_for_tables(definition.id).await?;
        }
        // Wait for DNS, because the container may send a query as soon as it starts. Skip the wait
        // if the namespace does not exist yet: engines before version 28 create it after this call.
        if !matches!(open_namespace(key), Ok(None)) {
            self.dns.wait_until_served(key).await;
        }
        Ok(response)
    }

    pub(super) async fn leave(&self, request: EndpointRequest) -> Answer<()> {
        let id = checked_id("EndpointID", &request.endpoint_id)?;
        self.endpoint_called(id).await;
        let Some(endpoint) = self.engine_endpoints.find(id).await? else { return Ok(()) };
        self.engine_endpoints.leave(endpoint.id).await?;
        if let Some(container) = self.engine_state.containers().id_of(id).map(str::to_owned) {
            let restore = move |all: &[_], address| hosts_file::restore(all, &container, address);
            self.edit_hosts_file(&endpoint, Box::new(restore)).await;
        }
        Ok(())
    }

    /// Edits the line of an endpoint's IPv4 address. A failure does not stop the container.
    async fn edit_hosts_file(&self, endpoint: &Endpoint, edit: HostsEdit) {
        let Some(IpAddr::V4(address)) = endpoint.address.map(|it| it.ip()) else { return };
        let socket = self.engine.socket().to_owned();
        let edited = tokio::task::spawn_blocking(move || {
            let settings = EngineSettings::read(&socket).map_err(|error| error.message)?;
            edit(&settings.container_directories(), address).map_err(|error| error.to_string())
        });
        if let Ok(Err(error)) = edited.await {
            tracing::warn!(%address, error, "cannot correct a container's /etc/hosts");
        }
    }

    /// Publishes ports. The engine calls this on the driver that provides the sandbox's egress.
    pub(super) async fn program_external_connectivity(&self, request: JoinRequest) -> Answer<()> {
        let (hold, definition) = self.held(&request.network_id).await?;
        let endpoint = self.endpoint(&request.network_id, &request.endpoint_id).await?;
        let ports = request.options.get(PORT_MAP).cloned().unwrap_or(Value::Null);
        let is_empty = ports.as_array().is_none_or(Vec::is_empty);
        if is_empty || hold.way_out == EgressProvider::Engine || definition.internal {
            return Ok(());
        }
        let family = own_family(&endpoint, &definition).await?;
        // With one family here, another network publishes the other family.
        let is_served = |host| family.is_some() || has_family(&endpoint, host);
        let ports = with_default_address(ports, self.engine.socket(), &is_served)?;
        let ports = own_ports(ports, family);
        check_families(&endpoint, &ports)?;
        self.engine_endpoints.publish_ports(endpoint.id, ports).await
    }

    pub(super) async fn revoke_external_connectivity(
        &self,
        request: EndpointRequest,
    ) -> Answer<()> {
        let id = checked_id("EndpointID", &request.endpoint_id)?;
        match self.engine_endpoints.find(id).await? {
            Some(endpoint) => self.engine_endpoints.unpublish_ports(endpoint.id).await,
            None => Ok(()),
        }
    }

    /// Records that an endpoint is about to be created, to join or to leave a sandbox.
    async fn endpoint_called(&self, engine_endpoint: &str) {
        // There is nothing to record if the endpoint is unknown or the agent is stopping.
        if let Ok(Some(endpoint)) = self.engine_endpoints.find(engine_endpoint).await {
            self.state.orphans().handle_endpoint_call(endpoint.id, Instant::now());
        }
    }

    /// Deletes the endpoint that has `address` if that endpoint is orphaned. Called when the engine
    /// requests the address for another endpoint, which shows that the engine has forgotten the old
    /// one.
    pub(super) async fn delete_orphan_at(&self, network: NetworkId, address: IpAddr) -> Answer<()> {
        let unjoined = self.engine_endpoints.unjoined().await?;
        match unjoined.iter().find(|it| it.network == network && it.has(address)) {
            Some(holder) => self.delete_unjoined(holder, Orphans::is_past_joining).await,
            None => Ok(()),
        }
    }

    /// Deletes an endpoint without a sandbox, unless the engine has made a call for it meanwhile.
    pub(super) async fn delete_unjoined(
        &self,
        endpoint: &Endpoint,
        still: fn(&Orphans, &Endpoint, Instant) -> bool,
    ) -> Answer<()> {
        let (Some(engine), state) = (&endpoint.engine, self.state.clone()) else { return Ok(()) };
        let is_left = move |endpoint: &Endpoint| {
            let left = still(&state.orphans(), endpoint, Instant::now());
            if left {
                tracing::info!(endpoint = %endpoint.id, "deleting endpoint orphaned by the engine");
            }
            left
        };
        self.engine_endpoints.delete_unjoined(&engine.engine_endpoint, is_left).await
    }

    /// Returns this node's record that the engine uses a network (the hold), and the cluster's
    /// definition of that network.
    async fn held(&self, network_id: &str) -> Answer<(Hold, Definition)> {
        let id = checked_id("NetworkID", network_id)?;
        let hold = self.holds.find(id).await?.ok_or_else(|| {
            AgentError::not_found(format!("no network ({id}) exists"))
                .with_hint("the agent does not know this network; remove and recreate it")
        })?;
        let definition = self.definitions.get(hold.network).await?.ok_or_else(|| {
            AgentError::not_found(format!(
                "the Weft network that Docker network ({id}) uses has been deleted"
            ))
            .with_hint("remove and recreate the network")
        })?;
        Ok((hold, definition))
    }

    async fn endpoint(&self, network_id: &str, endpoint_id: &str) -> Answer<Endpoint> {
        checked_id("NetworkID", network_id)?;
        let id = checked_id("EndpointID", endpoint_id)?;
        self.engine_endpoints.find(id).await?.ok_or_else(|| {
            AgentError::not_found(format!("no endpoint ({id}) exists"))
                .with_hint("start the container again")
        })
    }
}

/// Builds the response's interface, which contains only fields that the request left empty.
fn response_interface(asked: &EndpointInterface, made: &Endpoint) -> EndpointInterface {
    let mut interface = EndpointInterface::default();
    let none_asked = asked.address.is_empty() && asked.address_ipv6.is_empty();
    if none_asked && let Some(address) = made.address {
        interface.address = address.to_string();
    }
    if none_asked && let Some(address) = made.address_ipv6 {
        interface.address_ipv6 = address.to_string();
    }
    if asked.mac_address.is_empty()
        && let Some(mac) = made.mac
    {
        interface.mac_address = mac.to_string();
    }
    interface
}

/// Returns a container's published ports, except those whose host port the engine will choose.
fn fixed_ports(options: &Options) -> Vec<Binding> {
    let all = options.get(PORT_MAP).and_then(|ports| portmap::bindings_of(ports).ok());
    let fixed = all.into_iter().flatten().filter(|it| it.host_port_end <= it.host_port);
    Binding::merged(fixed.filter_map(|it| {
        let port = Port { protocol: Protocol(it.proto), number: it.host_port };
        Binding::new(Publisher::Engine, it.host_ip.parse().ok(), port, it.port)
    }))
}

/// Returns the options that the user set with `--driver-opt`.
fn user_options(options: &Options) -> BTreeMap<String, String> {
    let own = options.iter().filter(|(key, _)| !key.starts_with(LABELS) || *key == INTERFACE_NAME);
    let own = own.filter(|(key, _)| !is_reserved_option(key));
    own.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

/// Gives the ports that name no host address the one that the engine's settings give to a bridge's.
/// Fails if those settings are unknown, because the ports might then open too widely.
fn with_default_address(
    ports: Value,
    engine_socket: &Path,
    is_served: &dyn Fn(IpAddr) -> bool,
) -> Answer<Value> {
    // The overlay driver reports malformed bindings.
    let Ok(mut bindings) = portmap::bindings_of(&ports) else { return Ok(ports) };
    if bindings.iter().all(|binding| !binding.host_ip.is_empty()) {
        return Ok(ports);
    }
    let setting = EngineSettings::read(engine_socket)?.binding_address()?;
    let Some(address) = usable_default(setting, is_served)? else { return Ok(ports) };
    for binding in bindings.iter_mut().filter(|binding| binding.host_ip.is_empty()) {
        binding.host_ip = address.to_string();
    }
    Ok(json!(bindings))
}

/// Checks the default binding address against the container's address families. In a family that
/// the container lacks, the unspecified address stands for all addresses of the other family.
fn usable_default(
    setting: Option<IpAddr>,
    is_served: &dyn Fn(IpAddr) -> bool,
) -> Answer<Option<IpAddr>> {
    let Some(address) = setting.filter(|address| !is_served(*address)) else { return Ok(setting) };
    if address.is_unspecified() {
        return Ok(None);
    }
    Err(AgentError::invalid(format!(
        "cannot publish a port: Docker's `default-network-opts` set `{HOST_BINDING}` to {address}, \
         but the container has no address of that IP family"
    ))
    .with_hint("name another address with `-p ADDRESS:PORT:PORT`"))
}

fn has_family(endpoint: &Endpoint, host: IpAddr) -> bool {
    endpoint.addresses().any(|it| it.is_ipv4() == host.is_ipv4())
}

/// Refuses a host address of a family that the endpoint lacks. A bridge would proxy such a port.
fn check_families(endpoint: &Endpoint, ports: &Value) -> Answer<()> {
    let bindings = portmap::bindings_of(ports).unwrap_or_default();
    let mut hosts = bindings.iter().filter_map(|binding| binding.host_ip.parse::<IpAddr>().ok());
    let Some(host) = hosts.find(|host| !has_family(endpoint, *host)) else { return Ok(()) };
    let family = if host.is_ipv4() { "IPv4" } else { "IPv6" };
    Err(AgentError::invalid(format!(
        "cannot publish a port at {host}: the container has no {family} address in network `{}`",
        endpoint.network_name
    ))
    .with_hint(format!(
        "remove that port, or create the network with {family} or without `-o gateway=weft`"
    )))
}

/// Returns the unspecified address of the only family that this endpoint must publish, if any.
///
/// If a container's IPv4 and IPv6 gateways are in different networks, the engine sends all ports to
/// both drivers, and each must publish only its own address family. The request does not name that
/// family, but the container's routes are already in place.
async fn own_family(endpoint: &Endpoint, definition: &Definition) -> Answer<Option<IpAddr>> {
    let routes = default_routes(endpoint).await.map_err(|error| {
        AgentError::internal(format!("cannot read the container's routes: {error}"))
    })?;
    Ok(only_family(&routes, definition))
}

/// Returns the part of the engine's port bindings that belongs to the result of [`own_family`].
fn own_ports(ports: Value, family: Option<IpAddr>) -> Value {
    let Some(any) = family else { return ports };
    // The overlay driver reports malformed bindings.
    let Ok(mut bindings) = portmap::bindings_of(&ports) else { return ports };
    bindings.retain_mut(|binding| {
        if binding.host_ip.is_empty() {
            binding.host_ip = any.to_string();
        }
        binding.host_ip.parse::<IpAddr>().ok().is_none_or(|host| host.is_ipv4() == any.is_ipv4())
    });
    json!(bindings)
}

/// Lists the container's default routes. Engines before version 28 create the namespace later, and
/// use one network for both families.
async fn default_routes(endpoint: &Endpoint) -> Result<Vec<route::Entry>, NetlinkError> {
    let key = endpoint.sandbox.as_ref().map_or("", |sandbox| &sandbox.key);
    let Some(namespace) = open_namespace(key)? else { return Ok(Vec::new()) };
    let mut all = route::list(&mut Connection::open(&namespace).await?).await?;
    all.retain(|entry| entry.table == route::MAIN && entry.route.to.prefix() == 0);
    Ok(all)
}

/// If this network has the container's default route of one family and another network has the
/// other, returns the unspecified address of this network's family.
fn only_family(defaults: &[route::Entry], definition: &Definition) -> Option<IpAddr> {
    let is_gateway = |via| definition.subnets.iter().any(|subnet| subnet.gateway == Some(via));
    let families = [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)];
    let [has_v4, has_v6] = families.map(|any| {
        let default = defaults.iter().find(|entry| entry.route.to.ip() == any)?;
        Some(default.route.via.is_some_and(is_gateway))
    });
    match (has_v4?, has_v6?) {
        (true, false) => Some(families[0]),
        (false, true) => Some(families[1]),
        (true, true) | (false, false) => None,
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn user_options_exclude_libnetwork_labels_and_a_projects_identity() {
        let options = serde_json::from_value(serde_json::json!({
            "com.docker.network.portmap": [], "com.docker.network.endpoint.exposedports": [],
            "color": "red", "number": 7, "weft.endpoint.service_label_digests": "0",
            "weft.label.com.docker.compose.project": "wiki",
        }))
        .unwrap();
        assert_eq!(user_options(&options), BTreeMap::from([("color".into(), "red".into())]));
    }

    #[test]
    fn a_default_address_of_a_missing_family_fails_only_if_it_is_specific() {
        let in_ipv4_network = |text: &str| usable_default(text.parse().ok(), &|it| it.is_ipv4());
        assert_eq!(in_ipv4_network("::").unwrap(), None);
        assert_eq!(in_ipv4_network("127.0.0.1").unwrap(), Some(Ipv4Addr::LOCALHOST.into()));
        let error = in_ipv4_network("::1").unwrap_err();
        assert!(error.message.contains(HOST_BINDING));
        assert!(error.hint.unwrap().contains("-p ADDRESS:PORT:PORT"));
    }
}
