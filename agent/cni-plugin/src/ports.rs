//! Reads the ports that the runtime asks the plugin to publish.

use cni::types::PluginError;
use serde::Deserialize;
use serde_json::{Map, Value};
use weft_agent_client::ports::PortMapping;

use super::configuration::Configuration;
use super::field::{self, invalid};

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
pub(super) fn read(conf: &Configuration) -> Result<Vec<PortMapping>, PluginError> {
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
