//! The objects of the engine's API, with the fields that Weft reads. The engine omits empty fields,
//! or sends `null` for them.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde::de::IgnoredAny;
use weft_agent_client::docker_networks::{CLUSTER_NETWORK_OPTION, DOCKER_OPTION};
use weft_api::NetworkId;
use weft_api::plugin::nullable;

use super::container::{NetworkSettings, SERVICE};

/// The `filters` of `GET /events`.
pub const EVENT_FILTER: &str = concat!(
    r#"{"type":["container","network","service","node","plugin"],"event":["start","die","rename","#,
    r#""connect","disconnect","pause","unpause","health_status","kill","create","update","#,
    r#""remove","destroy","enable","disable"]}"#
);

/// A line of `GET /events`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Event {
    #[serde(rename = "Type")]
    pub(super) kind: String,
    pub(super) action: String,
    pub(super) actor: Actor,
    /// The event's time, in nanoseconds since 1970.
    #[serde(rename = "timeNano", default)]
    pub time_ns: Option<u64>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Actor {
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) attributes: BTreeMap<String, String>,
}

/// An item of `GET /containers/json`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerSummary {
    pub(super) id: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) names: Vec<String>,
    /// Text such as `Up 2 minutes (unhealthy)`.
    #[serde(default)]
    pub(super) status: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) network_settings: NetworkSettings,
    #[serde(default, deserialize_with = "nullable")]
    pub(super) labels: BTreeMap<String, String>,
}

impl ContainerSummary {
    /// Returns the container's name and the network's, if the container refers to a removed network
    /// of that name. A Swarm replaces its tasks, so they are omitted.
    pub fn stranded<'a>(&'a self, network: &'a Network) -> Option<(&'a str, &'a str)> {
        let id = &self.network_settings.networks.as_ref()?.get(&network.name)?.network_id;
        // A container that has never run has no id here.
        let is_stranded = id.len() == network.id.len() && *id != network.id;
        self.standalone_name().filter(|_| is_stranded).zip(Some(&*network.name))
    }

    /// Returns the name of a standalone container that is in this network but does not run.
    pub fn stopped_in(&self, network: &str) -> Option<&str> {
        self.network_settings.networks.as_ref()?.get(network)?;
        self.standalone_name().filter(|_| !self.status.starts_with("Up"))
    }

    /// Returns the name of a standalone container in one of these networks whose last start may
    /// have failed. Such a container never has the exit code 0, and can lack its networks.
    pub fn possibly_failed_in(&self, networks: &[&Network]) -> Option<&str> {
        let own = self.network_settings.networks.as_ref().filter(|all| !all.is_empty());
        let is_in = own.is_none_or(|all| networks.iter().any(|it| all.contains_key(&it.name)));
        let is_normal = ["Up", "Exited (0)"].iter().any(|status| self.status.starts_with(status));
        self.standalone_name().filter(|_| is_in && !is_normal)
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    pub(super) fn standalone_name(&self) -> Option<&str> {
        let mut names = self.names.iter().filter_map(|it| it.strip_prefix('/'));
        names.find(|it| !it.contains('/')).filter(|_| !self.labels.contains_key(SERVICE))
    }
}

/// An item of `GET /networks`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub(crate) id: String,
    pub(crate) name: String,
    /// Empty until a Swarm's leader has allocated the network.
    pub(crate) driver: String,
    scope: String,
    ingress: bool,
    pub(crate) internal: bool,
    #[serde(deserialize_with = "nullable")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    options: BTreeMap<String, String>,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    pub(crate) containers: Option<IgnoredAny>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Ipam {
    #[serde(deserialize_with = "nullable")]
    config: Vec<Pool>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Pool {
    subnet: String,
}

impl Network {
    /// Whether this is the network of the Swarm's routing mesh.
    pub const fn is_ingress(&self) -> bool {
        self.ingress
    }

    /// Returns the network's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the network's driver, if that is known and is not one of Weft's.
    pub fn other_driver(&self) -> Option<&str> {
        let is_wefts = self.target().is_some() || self.driver.split(':').next() == Some("weft");
        Some(self.driver.as_str()).filter(|driver| !driver.is_empty() && !is_wefts)
    }

    /// Returns whether this is an application's network on Docker's overlay, without encryption.
    pub fn is_unencrypted_overlay(&self) -> bool {
        self.driver == "overlay" && !self.ingress && self.option("encrypted").is_none()
    }

    /// Returns the stack whose file defines the network.
    pub fn stack(&self) -> Option<&str> {
        self.label("com.docker.stack.namespace")
    }

    /// Returns a label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    /// Returns a driver option.
    pub fn option(&self, key: &str) -> Option<&str> {
        self.options.get(key).map(String::as_str)
    }

    /// Returns whether an agent created the network for `weft network create --docker`.
    pub fn is_provisioned(&self) -> bool {
        self.labels.contains_key(DOCKER_OPTION)
    }

    pub(crate) fn is_swarms(&self) -> bool {
        self.scope == "swarm"
    }

    /// Returns the cluster's network in the driver options. A Swarm adds it during the allocation.
    pub(crate) fn target(&self) -> Option<NetworkId> {
        self.option(CLUSTER_NETWORK_OPTION)?.parse().ok()
    }

    pub(crate) fn subnets(&self) -> Vec<IpNetwork> {
        self.ipam.config.iter().filter_map(|pool| pool.subnet.parse().ok()).collect()
    }
}

/// An item of `GET /plugins`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Plugin {
    pub(crate) name: String,
    pub(crate) enabled: bool,
}

/// An item of `GET /services`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Service {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) spec: ServiceSpec,
    #[serde(default)]
    pub(crate) endpoint: ServiceEndpoint,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceSpec {
    pub(crate) name: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) labels: BTreeMap<String, String>,
    task_template: TaskTemplate,
    networks: Vec<Attachment>,
    pub(crate) mode: ServiceMode,
    endpoint_spec: EndpointSpec,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TaskTemplate {
    networks: Vec<Attachment>,
    container_spec: ContainerSpec,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerSpec {
    hostname: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Attachment {
    pub(crate) target: String,
    pub(crate) aliases: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceMode {
    pub(crate) replicated: Replicated,
    pub(crate) global: Option<serde::de::IgnoredAny>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Replicated {
    pub(crate) replicas: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct EndpointSpec {
    mode: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceEndpoint {
    #[serde(rename = "VirtualIPs")]
    pub(crate) virtual_ips: Vec<VirtualIp>,
    pub(crate) ports: Vec<ServicePort>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    pub(crate) addr: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServicePort {
    pub(crate) protocol: String,
    pub(crate) target_port: u32,
    pub(crate) published_port: u32,
    pub(crate) publish_mode: String,
}

impl ServiceSpec {
    /// Old clients put the networks in the service instead of its task template.
    pub(crate) fn networks(&self) -> &[Attachment] {
        let own = &self.task_template.networks;
        if own.is_empty() { &self.networks } else { own }
    }

    /// Returns the tasks' host name, which may be a template.
    pub(crate) const fn host_name(&self) -> Option<&String> {
        self.task_template.container_spec.hostname.as_ref()
    }

    pub(crate) fn is_dnsrr(&self) -> bool {
        self.endpoint_spec.mode == "dnsrr"
    }
}
