//! The netavark plugin, through which podman uses Weft networks.
//!
//! podman runs `create` for a new network. netavark runs `setup` and `teardown` for each container.
//! Input and output are JSON, as `plugin-API.md` in netavark's repository specifies. Containers
//! become attachments, as with CNI.

mod name_server;
mod network;
mod startup;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;

use serde::Deserialize;
use serde_json::{Value, json};
use weft_agent_client::ports::{PortMapping, PublishedAttachmentAdd};
use weft_agent_client::runtimes::{PODMAN_PREFIX, has_owned_tables};
use weft_api::control::{
    AgentError, AttachmentAdd, AttachmentAddresses, AttachmentKey, AttachmentRef, EndpointResource,
    ErrorCode, NamedAttachmentAdd,
};
use weft_api::id::Mac;

use crate::del;
use crate::socket::CallError;
use name_server::NameServers;
use network::Network;

/// The directory name that all of podman's default plugin directories end in.
const DIRECTORY: &str = "netavark";
/// The version of netavark's plugin API.
const API_VERSION: &str = "1.0.0";
/// Maximum size of the input in bytes.
const STDIN_MAX: u64 = 1 << 20;
/// The environment variable that holds the real user id under rootless podman. Plugins run as root
/// in a user namespace there, so their own user id does not show rootless mode.
const ROOTLESS_UID: &str = "_CONTAINERS_ROOTLESS_UID";

/// Returns whether `program` (`argv[0]`) selects the netavark plugin. The plugin and the command
/// line tool are both named `weft`, so only the parent directory distinguishes them.
pub fn is_called_by(program: Option<&OsStr>) -> bool {
    let directory = program.and_then(|path| Path::new(path).parent()?.file_name());
    directory.is_some_and(|name| name == DIRECTORY)
}

/// The plugin's `main`. Handles one call on the standard streams.
pub fn run() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(|one| one.to_str().unwrap_or("")).collect();
    let (output, code) = match dispatch(&arguments) {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(output)) => (output, ExitCode::SUCCESS),
        Err(AgentError { message, hint, .. }) => {
            let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
            (json!({"error": message + &hint}), ExitCode::FAILURE)
        }
    };
    writeln!(io::stdout(), "{output}").map_or(ExitCode::FAILURE, |()| code)
}

fn dispatch(arguments: &[&str]) -> Result<Option<Value>, AgentError> {
    match arguments {
        ["info"] => {
            Ok(Some(json!({"version": env!("CARGO_PKG_VERSION"), "api_version": API_VERSION})))
        }
        ["create"] | ["setup", _] if is_rootless() => {
            // Read the input, so that the caller reports this error instead of a broken pipe.
            drop(input());
            Err(AgentError::forbidden("Weft networks do not support rootless podman")
                .with_hint("run podman as root"))
        }
        ["create"] => network::create(input()?).map(Some),
        ["setup", netns] => setup(&decode(&input()?)?, netns).map(Some),
        ["teardown", _] => teardown(&decode(&input()?)?).map(|()| None),
        _ => Err(AgentError::invalid("this is Weft's netavark plugin, which podman runs")
            .with_hint("its commands are `info`, `create`, `setup NETNS` and `teardown NETNS`")),
    }
}

fn is_rootless() -> bool {
    let real_user = std::env::var(ROOTLESS_UID).ok().and_then(|uid| uid.parse::<u32>().ok());
    !nix::unistd::geteuid().is_root() || real_user.is_some_and(|uid| uid != 0)
}

fn input() -> Result<Value, AgentError> {
    serde_json::from_reader(io::stdin().lock().take(STDIN_MAX)).map_err(invalid_input)
}

fn decode<'a, T: Deserialize<'a>>(input: &'a Value) -> Result<T, AgentError> {
    T::deserialize(input).map_err(invalid_input)
}

fn invalid_input(error: serde_json::Error) -> AgentError {
    AgentError::invalid(format!("invalid input for the netavark plugin: {error}"))
}

/// Converts the error of a failed call to the agent into the error that is reported to podman.
fn call_error(error: CallError) -> AgentError {
    match error {
        CallError::Refused(error) => error,
        CallError::Absent(reason) | CallError::Lost(reason) | CallError::Unusable(reason) => {
            AgentError::unavailable(format!("cannot reach the Weft agent: {reason}"))
                .with_hint("check the agent with `weft status`")
        }
    }
}

/// One container on one network.
#[derive(Debug, Deserialize)]
struct Container {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<Ports>>,
    network: Network,
    network_options: Interface,
}

#[derive(Debug, Deserialize)]
struct Interface {
    interface_name: String,
    aliases: Option<Vec<String>>,
    /// This is a set because `podman network reload` repeats an address that was given with `--ip`.
    static_ips: Option<BTreeSet<IpAddr>>,
    static_mac: Option<Mac>,
}

#[derive(Debug, Deserialize)]
struct Ports {
    /// One protocol, or several separated by commas.
    protocol: String,
    host_ip: String,
    host_port: u16,
    container_port: u16,
    /// The number of consecutive ports. 0 also means one port.
    range: u16,
}

/// Attaches the container, and returns netavark's status block.
fn setup(container: &Container, netns: &str) -> Result<Value, AgentError> {
    let Container { container_name, network, network_options: interface, .. } = container;
    let AttachmentRef { configuration, key, .. } = container.reference();
    let attachment = AttachmentAdd {
        network: network.request()?,
        key,
        configuration,
        netns: netns.to_owned(),
        addresses: AttachmentAddresses::Network {
            wanted: interface.static_ips.iter().flatten().copied().collect(),
            ranges: network.ranges()?,
        },
        mac: interface.static_mac,
        bandwidth: None,
    };
    let names = [container_name].into_iter().chain(interface.aliases.iter().flatten());
    let request = NamedAttachmentAdd { attachment, names: names.cloned().collect() };
    let mut request = PublishedAttachmentAdd::new(request, container.ports()?);
    request.no_default_route = network.has_no_default_route()?;
    let agent = network.started_agent()?;
    let (has_dns, key) = (network.has_dns()?, &request.attachment.key);
    let all = agent.attachments().map_err(call_error)?;
    let joined = all.iter().filter(|it| it.endpoint.sandbox.is_some()).map(|it| &it.key);
    let name_servers = NameServers::beside(&agent.socket);
    let server = has_dns.then(|| name_servers.choose(key, joined, has_owned_tables()));
    let servers = Vec::from_iter(server);
    if has_dns { name_servers.forget(key) } else { name_servers.record_opt_out(key) }?;
    let attached = agent.add_published(&request).inspect_err(|_| drop(name_servers.forget(key)));
    let attached = attached.map_err(call_error).map_err(with_reservation_hint)?;
    Ok(json!({
        "dns_server_ips": servers,
        "dns_search_domains": [],
        "interfaces": {&interface.interface_name: status(&attached.endpoint)},
    }))
}

/// Detaches the container. If the agent is down, queues the deletion.
fn teardown(container: &Container) -> Result<(), AgentError> {
    let (agent, reference) = (container.network.agent()?, container.reference());
    del::detach(&agent, &reference).map_err(|error| AgentError::internal(error.to_string()))?;
    NameServers::beside(&agent.socket).forget(&reference.key)
}

impl Container {
    fn reference(&self) -> AttachmentRef {
        AttachmentRef {
            network: self.network.cluster_name().to_owned(),
            configuration: format!("{PODMAN_PREFIX}{}", self.network.name),
            key: AttachmentKey {
                container_id: self.container_id.clone(),
                ifname: self.network_options.interface_name.clone(),
            },
        }
    }

    fn ports(&self) -> Result<Vec<PortMapping>, AgentError> {
        let mut mappings = Vec::new();
        for ports in self.port_mappings.iter().flatten() {
            let Ports { protocol, host_ip, host_port, container_port, range } = ports;
            for protocol in protocol.split(',') {
                let mut mapping =
                    PortMapping::parse(protocol, host_ip, *host_port, *container_port)
                        .map_err(AgentError::invalid)?;
                mapping.count = (*range).max(1);
                mappings.push(mapping);
            }
        }
        Ok(mappings)
    }
}

/// Adds a hint to a port-in-use error. By default podman itself reserves each published port, so
/// the agent cannot reserve the same port.
fn with_reservation_hint(error: AgentError) -> AgentError {
    if error.code != ErrorCode::PortInUse {
        return error;
    }
    error.with_hint(
        "if no other program uses the port, podman has reserved it: set \
         `enable_port_reservation = false` under `[engine]` in containers.conf",
    )
}

fn status(endpoint: &EndpointResource) -> Value {
    let sandbox = endpoint.sandbox.as_ref();
    let families = [
        (endpoint.address, sandbox.and_then(|sandbox| sandbox.gateway)),
        (endpoint.address_ipv6, sandbox.and_then(|sandbox| sandbox.gateway_ipv6)),
    ];
    let subnets = families
        .into_iter()
        .filter_map(|(address, gateway)| Some(json!({"ipnet": address?, "gateway": gateway})));
    json!({
        "mac_address": endpoint.mac.map(|mac| mac.to_string()).unwrap_or_default(),
        "subnets": subnets.collect::<Vec<_>>(),
    })
}
