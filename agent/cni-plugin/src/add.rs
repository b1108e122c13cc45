//! The ADD command.

use std::fs;

use cni::invoke::blocking::{Exec, delegate_add, delegate_del};
use cni::skel::{CmdArgs, Reply};
use cni::types::{Code, Dns, PluginError, v100};
use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Map, Value};
use weft_agent_client::ports::PortMapping;
use weft_api::control::{
    AttachmentAdd, AttachmentAddresses, AttachmentResource, NamedAttachmentAdd, NetworkCreate,
    SubnetRequest,
};

use super::configuration::Configuration;
use super::field::{self, invalid, unsupported};
use super::requested::Requested;
use super::result::{self, AddResult};
use super::{delegated, errors, log};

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
    let previous = result::previous(&configuration.standard)?;
    let requested = Requested::read(&configuration, &args.args)?;
    let ports = read_ports(&configuration)?;
    let Some(plugin) = configuration.ipam() else {
        let (request, dns) = request(args, requested, Dns::default());
        let attached = attach(&configuration, args, &request, &ports)?;
        return reply(&configuration, args, &AddResult { attached, dns }, previous);
    };
    let given = delegate_add(plugin, &args.stdin, exec).map_err(|e| delegated(plugin, &e))?;
    let made = given
        .to_current()
        .map_err(|error| invalid("ipam", error))
        .and_then(|given| merge_ipam_result(requested, &given))
        .and_then(|(requested, addresses, dns)| {
            let (mut request, dns) = request(args, requested, dns);
            request.attachment.addresses = AttachmentAddresses::Given { addresses };
            let attached = attach(&configuration, args, &request, &ports)?;
            reply(&configuration, args, &AddResult { attached, dns }, previous)
        });
    if made.is_err()
        && let Err(error) = delegate_del(plugin, &args.stdin, exec)
    {
        log(&format!("cannot release the addresses from `{plugin}`: {error}"));
    }
    made
}

fn request(args: &CmdArgs, requested: Requested, given: Dns) -> (NamedAttachmentAdd, Dns) {
    let Requested { configuration, network, ips, ranges, mac, bandwidth, names, dns } = requested;
    let key = weft_api::control::AttachmentKey {
        container_id: args.container_id.clone(),
        ifname: args.if_name.clone(),
    };
    let addresses = AttachmentAddresses::Network { wanted: ips, ranges };
    let netns = args.netns.clone();
    let attachment =
        AttachmentAdd { network, key, configuration, netns, addresses, mac, bandwidth };
    let request = NamedAttachmentAdd { attachment, names };
    (request, if dns.is_empty() { given } else { dns })
}

fn attach(
    configuration: &Configuration,
    args: &CmdArgs,
    request: &NamedAttachmentAdd,
    ports: &[PortMapping],
) -> Result<AttachmentResource, PluginError> {
    let attached = configuration.agent()?.add_published(request, ports).map_err(errors::of)?;
    if attached.key.container_id == args.container_id && attached.key.ifname == args.if_name {
        return Ok(attached);
    }
    Err(PluginError::new(Code::INTERNAL, "the agent returned another container's attachment"))
}

/// Builds the CNI result. If that fails, deletes the attachment that was just created.
fn reply(
    configuration: &Configuration,
    args: &CmdArgs,
    made: &AddResult,
    previous: result::Previous,
) -> Result<Reply, PluginError> {
    result::reply(args, made, previous).inspect_err(|_| {
        let undone = configuration.agent().and_then(|agent| {
            let attachment = configuration.attachment(&args.container_id, &args.if_name)?;
            agent.delete(&attachment).map_err(errors::of)
        });
        if let Err(error) = undone {
            log(&format!("cannot roll back the attachment: {error}"));
        }
    })
}

/// Merges the IPAM plugin's result into the request.
fn merge_ipam_result(
    requested: Requested,
    given: &v100::Result,
) -> Result<(Requested, Vec<IpNetwork>, Dns), PluginError> {
    if given.ips.is_empty() {
        return Err(invalid("ipam", "the IPAM plugin returned no address"));
    }
    let mut network = requested.network;
    for ip in &given.ips {
        add_subnet(&mut network, ip)?;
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
    Ok((Requested { network, ..requested }, addresses, given.dns.clone()))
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
