//! The ADD command.

use std::fs;

use cni::invoke::blocking::{Exec, delegate_add, delegate_del};
use cni::skel::{CmdArgs, Reply};
use cni::types::{Code, PluginError, v100};
use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Map, Value};
use weft_agent_client::ports::{PortMapping, PublishedAttachmentAdd};
use weft_api::control::{AttachmentAddresses, NetworkCreate, SubnetRequest};

use super::configuration::Configuration;
use super::field::{self, invalid, unsupported};
use super::requested::Requested;
use super::{delegated, errors, log, result};

/// Attaches a container. Rolls back on failure.
pub(super) fn exec(exec: &dyn Exec, args: &CmdArgs) -> Result<Reply, PluginError> {
    let configuration = Configuration::decode(&args.stdin)?;
    configuration.refuse_mistyped()?;
    for key in configuration.unknown() {
        log(&format!("ignoring unknown configuration key `{key}`"));
    }
    if let Err(error) = fs::metadata(&args.netns) {
        return Err(PluginError::new(
            Code::INVALID_ENVIRONMENT,
            "CNI_NETNS is not a network namespace",
        )
        .with_details(format!("`{}`: {error}", args.netns)));
    }
    result::previous(&configuration.standard)?;
    let requested = Requested::read(&configuration, args)?;
    let ports = read_ports(&configuration)?;
    let Some(plugin) = configuration.ipam() else {
        return attach(&configuration, args, &requested, &ports);
    };
    let given = delegate_add(plugin, &args.stdin, exec).map_err(|e| delegated(plugin, &e))?;
    let made = given
        .to_current()
        .map_err(|error| invalid("ipam", error))
        .and_then(|given| merge_ipam_result(requested, &given))
        .and_then(|requested| attach(&configuration, args, &requested, &ports));
    if made.is_err()
        && let Err(error) = delegate_del(plugin, &args.stdin, exec)
    {
        log(&format!("cannot release the addresses from `{plugin}`: {error}"));
    }
    made
}

/// Creates the attachment, and builds the CNI result. If building it fails, deletes the attachment.
fn attach(
    configuration: &Configuration,
    args: &CmdArgs,
    Requested { request, dns }: &Requested,
    ports: &[PortMapping],
) -> Result<Reply, PluginError> {
    let agent = configuration.agent()?;
    let published = PublishedAttachmentAdd::new(request.clone(), ports.to_vec());
    let attached = agent.add_published(&published).map_err(errors::of)?;
    if attached.key != request.attachment.key {
        let error = "the agent returned another container's attachment";
        return Err(PluginError::new(Code::INTERNAL, error));
    }
    result::reply(args, &attached, dns, &configuration.standard).inspect_err(|_| {
        let undone =
            configuration.attachment(args).and_then(|it| agent.delete(&it).map_err(errors::of));
        if let Err(error) = undone {
            log(&format!("cannot roll back the attachment: {error}"));
        }
    })
}

/// Merges the IPAM plugin's result into the request.
fn merge_ipam_result(
    Requested { mut request, dns }: Requested,
    given: &v100::Result,
) -> Result<Requested, PluginError> {
    if given.ips.is_empty() {
        return Err(invalid("ipam", "the IPAM plugin returned no address"));
    }
    let network = &mut request.attachment.network;
    for ip in &given.ips {
        add_subnet(network, ip)?;
    }
    let gateways: Vec<_> = given.ips.iter().filter_map(|ip| ip.gateway).collect();
    for route in &given.routes {
        let through_gateway = route.gw.is_none_or(|gw| gateways.contains(&gw));
        if !through_gateway || (network.internal && route.dst.prefix() != 0) {
            let reason = format!("the IPAM plugin's route `{route}` does not use the gateway");
            return Err(unsupported("ipam", &reason));
        }
    }
    let addresses = given.ips.iter().map(|ip| ip.address).collect();
    request.attachment.addresses = AttachmentAddresses::Given { addresses };
    Ok(Requested { request, dns: if dns.is_empty() { given.dns.clone() } else { dns } })
}

/// Adds the address's subnet and gateway to the network.
fn add_subnet(network: &mut NetworkCreate, ip: &v100::IpConfig) -> Result<(), PluginError> {
    let subnet = network.subnets.iter_mut().find(|subnet| subnet.pool.contains(ip.address.ip()));
    if let Some(subnet) = subnet {
        subnet.gateway = ip.gateway.or(subnet.gateway);
        return Ok(());
    }
    if network.subnets.iter().any(|s| s.pool.is_ipv4() == ip.address.is_ipv4()) {
        let reason = format!("the IPAM plugin's address `{}` is not in any subnet", ip.address);
        return Err(invalid("subnet", reason));
    }
    let pool = IpNetwork::new(ip.address.network(), ip.address.prefix())
        .map_err(|error| invalid("ipam", error))?;
    network.subnets.push(SubnetRequest { gateway: ip.gateway, ..SubnetRequest::of(pool) });
    Ok(())
}

/// An entry of `portMappings`, spelled as in the CNI conventions or capitalised as by Nomad.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    #[serde(alias = "HostPort")]
    host_port: u16,
    #[serde(alias = "ContainerPort")]
    container_port: u16,
    #[serde(default, alias = "Protocol")]
    protocol: String,
    #[serde(default, rename = "hostIP", alias = "HostIP")]
    host_ip: String,
}

/// Returns the ports that Weft must publish. Returns none unless the configuration sets
/// `publishPorts`, because a chained `portmap` plugin publishes them otherwise.
fn read_ports(conf: &Configuration) -> Result<Vec<PortMapping>, PluginError> {
    if field::read(&conf.members, "publishPorts")? != Some(true) {
        return Ok(Vec::new());
    }
    let runtime: Map<String, Value> =
        field::read(&conf.members, "runtimeConfig")?.unwrap_or_default();
    let entries: Vec<Entry> = field::read(&runtime, "portMappings")?.unwrap_or_default();
    let parse = |Entry { host_port, container_port, protocol, host_ip }| {
        PortMapping::parse(&protocol, &host_ip, host_port, container_port)
            .map_err(|error| invalid("portMappings", error))
    };
    entries.into_iter().map(parse).collect()
}
