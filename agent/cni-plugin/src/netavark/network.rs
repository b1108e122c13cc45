//! podman's network definition, and the `create` command.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};
use weft_agent_client::client::DEFAULT_SOCKET;
use weft_agent_client::network_options::{self, EncryptionRequest, invalid_value};
use weft_api::control::{AgentError, NetworkCreate, SubnetRequest};

use super::{call_error, decode, startup};
use crate::socket::Agent;

/// The podman network option that gives the network's name in the Weft cluster. The default is the
/// network's name in podman.
const NETWORK: &str = "network";
/// The podman network option that gives the path of the agent's control socket.
const SOCKET: &str = "socket";
/// Option that, if `false`, keeps Weft's resolver out of the containers' `resolv.conf`. The field
/// `dns_enabled` cannot do this, because podman's Docker API sets it only for bridge networks.
const DNS: &str = "dns";
/// Option that, if `true`, leaves the default routes to the containers' other networks. podman's
/// bridge networks have the same option.
const NO_DEFAULT_ROUTE: &str = "no_default_route";
/// podman's name for the MTU option.
const MTU: &str = "mtu";
/// The name of the IPAM driver that makes podman leave address allocation to this plugin.
const NO_IPAM: &str = "none";

/// A network as podman stores it. Absent lists and maps may be `null`.
#[derive(Debug, Deserialize)]
pub(super) struct Network {
    pub(super) name: String,
    subnets: Option<Vec<Subnet>>,
    #[serde(default)]
    ipv6_enabled: bool,
    #[serde(default)]
    internal: bool,
    options: Option<BTreeMap<String, String>>,
    ipam_options: Option<BTreeMap<String, String>>,
    network_interface: Option<String>,
    network_dns_servers: Option<Vec<String>>,
    routes: Option<Vec<Value>>,
}

#[derive(Debug, Deserialize)]
struct Subnet {
    subnet: IpNetwork,
    gateway: Option<IpAddr>,
    lease_range: Option<LeaseRange>,
}

#[derive(Debug, Deserialize)]
struct LeaseRange {
    start_ip: Option<IpAddr>,
    end_ip: Option<IpAddr>,
}

/// Finds or creates the Weft network, and returns the network definition for podman to store.
pub(super) fn create(mut definition: Value) -> Result<Value, AgentError> {
    let network: Network = decode(&definition)?;
    network.refuse_unsupported()?;
    network.ranges()?;
    network.has_dns()?;
    network.has_no_default_route()?;
    let request = network.request()?;
    let found = network.started_agent()?.ensure_network(&request).map_err(call_error)?;
    // Set each subnet's gateway. podman would otherwise assume the subnet's first address, which
    // may be wrong.
    for (index, own) in network.subnets.iter().flatten().enumerate() {
        let subnet = found.subnets.iter().find(|subnet| subnet.pool == own.subnet);
        definition["subnets"][index]["gateway"] = json!(subnet.and_then(|subnet| subnet.gateway));
    }
    definition["ipam_options"] = json!({"driver": NO_IPAM});
    // This disables podman's own DNS server, aardvark-dns.
    definition["dns_enabled"] = false.into();
    Ok(definition)
}

impl Network {
    /// Returns the network's name in the cluster.
    pub(super) fn cluster_name(&self) -> &str {
        self.option(NETWORK).unwrap_or(&self.name)
    }

    /// Returns a client for the local agent.
    pub(super) fn agent(&self) -> Result<Agent, AgentError> {
        let socket = self.option(SOCKET).unwrap_or(DEFAULT_SOCKET);
        if !socket.starts_with('/') {
            return Err(invalid_value(SOCKET, socket, "an absolute path"));
        }
        Ok(Agent { socket: PathBuf::from(socket) })
    }

    /// Like [`Self::agent`], but first waits for an agent that is starting.
    pub(super) fn started_agent(&self) -> Result<Agent, AgentError> {
        self.agent().inspect(|agent| startup::await_agent(&agent.socket))
    }

    /// Returns whether the network leaves the default routes to other networks.
    pub(super) fn has_no_default_route(&self) -> Result<bool, AgentError> {
        match self.option(NO_DEFAULT_ROUTE) {
            Some("true" | "1") => Ok(true),
            Some("false" | "0") | None => Ok(false),
            Some(value) => Err(invalid_value(NO_DEFAULT_ROUTE, value, "`true` or `false`")),
        }
    }

    /// Returns whether containers use Weft's resolver.
    pub(super) fn has_dns(&self) -> Result<bool, AgentError> {
        let value = self.option(DNS).unwrap_or("true");
        value.parse().map_err(|_| invalid_value(DNS, value, "`true` or `false`"))
    }

    /// Builds the request that finds or creates the cluster's network.
    pub(super) fn request(&self) -> Result<NetworkCreate, AgentError> {
        let subnets = self.subnets.iter().flatten();
        let subnets = subnets
            .map(|own| SubnetRequest { gateway: own.gateway, ..SubnetRequest::of(own.subnet) });
        let mut request = NetworkCreate {
            subnets: subnets.collect(),
            ipv6: self.ipv6_enabled,
            internal: self.internal,
            ..NetworkCreate::named(self.cluster_name())
        };
        for (key, value) in self.options.iter().flatten() {
            match key.as_str() {
                NETWORK | SOCKET | DNS | NO_DEFAULT_ROUTE => {}
                MTU | network_options::MTU => {
                    let mtu = value.parse();
                    request.mtu = Some(mtu.map_err(|_| invalid_value(key, value, "a number"))?);
                }
                _ => drop(request.options.insert(key.clone(), value.clone())),
            }
        }
        network_options::check(&request.options)?;
        let unknown = request.options.iter().find(|(key, value)| {
            !network_options::is_read(key)
                && network_options::encryption(key, value) == EncryptionRequest::Unsaid
        });
        if let Some((key, _)) = unknown {
            return Err(AgentError::invalid(format!("Weft networks have no option `{key}`"))
                .with_hint(
                    "use network, mtu, encrypted, multicast, floating, dns, no_default_route or \
                     socket",
                ));
        }
        network_options::settle_encryption(&mut request)?;
        Ok(request)
    }

    /// Returns the ranges of `--ip-range`, which apply to this host's containers only.
    pub(super) fn ranges(&self) -> Result<Vec<IpNetwork>, AgentError> {
        let subnets = self.subnets.iter().flatten();
        subnets.filter_map(|own| Some(own.lease_range.as_ref()?.block(own.subnet))).collect()
    }

    fn refuse_unsupported(&self) -> Result<(), AgentError> {
        let ipam = self.ipam_options.as_ref().and_then(|options| options.get("driver"));
        let flags = [
            ("--ipam-driver", ipam.is_some_and(|driver| !driver.is_empty() && driver != NO_IPAM)),
            ("--interface-name", self.network_interface.iter().any(|name| !name.is_empty())),
            ("--dns", self.network_dns_servers.iter().any(|servers| !servers.is_empty())),
            ("--route", self.routes.iter().any(|routes| !routes.is_empty())),
        ];
        let Some((flag, _)) = flags.iter().find(|(_, is_given)| *is_given) else { return Ok(()) };
        Err(AgentError::invalid(format!("Weft networks do not support `{flag}`"))
            .with_hint("create the network without it"))
    }

    fn option(&self, key: &str) -> Option<&str> {
        self.options.as_ref()?.get(key).map(String::as_str)
    }
}

impl LeaseRange {
    /// Converts the range to a CIDR block. The range may start at the block's second address,
    /// because podman leaves out the network address when it converts `--ip-range` to a range.
    fn block(&self, subnet: IpNetwork) -> Result<IpNetwork, AgentError> {
        let start = self.start_ip.unwrap_or_else(|| subnet.network());
        let end = self.end_ip.unwrap_or_else(|| subnet.broadcast());
        let longest = if start.is_ipv4() { 32 } else { 128 };
        let block = (subnet.prefix()..=longest)
            .filter_map(|prefix| IpNetwork::new(start, prefix).ok())
            .filter_map(|block| IpNetwork::new(block.network(), block.prefix()).ok())
            .find(|block| block.broadcast() == end && block.iter().take(2).any(|ip| ip == start));
        block.filter(|block| subnet.contains(block.ip())).ok_or_else(|| {
            AgentError::invalid(format!("range `{start}-{end}` is not a CIDR block in {subnet}"))
                .with_hint("pass a CIDR block to --ip-range")
        })
    }
}
