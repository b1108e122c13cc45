//! The containers on the host that runs the command.

use std::net::Ipv4Addr;

use serde_json::Value;
use weft_agent_client::docker_names::SHORT_ID_LENGTH;

use super::document::Document;
use super::network::{Network, address};

/// The fields of an endpoint that the engine has filled in. A request carries all other fields.
const OPERATIONAL: [&str; 12] = [
    "NetworkID",
    "EndpointID",
    "Gateway",
    "IPAddress",
    "IPPrefixLen",
    "IPv6Gateway",
    "GlobalIPv6Address",
    "GlobalIPv6PrefixLen",
    "MacAddress",
    "DesiredMacAddress",
    "DNSNames",
    "IPAMOperational",
];

/// An item of the engine's list of containers.
#[derive(Debug, Clone)]
pub(crate) struct Listed {
    pub id: String,
    /// The key of the container's endpoint in the network: the network's name or id.
    pub key: Option<String>,
    /// Whether `--network` has named the network by its id.
    pub depends_on_id: bool,
    /// Whether the engine is removing the container, or has failed to.
    pub is_dead: bool,
    /// Whether the container belongs to a task of a Swarm service.
    pub is_task: bool,
}

/// A standalone container.
#[derive(Debug, Clone)]
pub(crate) struct Container {
    pub id: String,
    pub depends_on_id: bool,
    pub state: ContainerState,
    /// `None` if an unfinished move has disconnected the container.
    pub attachment: Option<Attachment>,
}

/// The result of inspecting a container.
#[derive(Debug, Clone)]
pub(crate) struct ContainerState {
    pub is_running: bool,
    /// Whether the container has exited, and the engine is waiting to restart it.
    pub is_restarting: bool,
    pub has_restarted: bool,
    /// The time of the last start, in seconds since 1970.
    pub started: i64,
    /// Whether the restart policy demands a restart after the last exit.
    pub needs_restart: bool,
    pub is_attached: bool,
    /// After a failed connection, the engine lists the network without an endpoint.
    pub has_failed_connection: bool,
}

/// The settings with which a standalone container uses the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attachment {
    /// The container's name.
    pub name: String,
    /// The network's name or id.
    pub key: String,
    /// Whether the container ran before the move.
    pub runs: bool,
    pub is_connected: bool,
    /// Whether the user has chosen an address of either family.
    pub is_fixed: bool,
    pub fixed_ipv4: Option<Ipv4Addr>,
    /// The keys of the driver options.
    pub driver_options: Vec<String>,
    endpoint: Document,
}

impl Listed {
    pub(crate) fn read(container: &Document, network: Option<&Network>) -> Self {
        let is_id = |key: &str| {
            key.len() >= SHORT_ID_LENGTH && network.is_some_and(|it| it.id.starts_with(key))
        };
        let is_name = |key: &str| network.is_some_and(|it| it.spec.name == key);
        let mut keys = container.entries("NetworkSettings/Networks").into_iter().map(|it| it.0);
        let state = container.text("State");
        Self {
            id: container.text("Id"),
            key: keys.find(|key| is_name(key) || is_id(key)),
            depends_on_id: is_id(&container.text("HostConfig/NetworkMode")),
            is_dead: matches!(state.as_str(), "dead" | "removing"),
            is_task: container.has("Labels/com.docker.swarm.task.id"),
        }
    }
}

impl ContainerState {
    pub(crate) fn read(container: &Document, network_name: &str) -> Self {
        let endpoint = container.part(&format!("NetworkSettings/Networks/{network_name}"));
        let is_restarting = container.flag("State/Restarting");
        let is_running = container.flag("State/Running") && !is_restarting;
        let needs_restart = match container.text("HostConfig/RestartPolicy/Name").as_str() {
            "always" | "unless-stopped" => true,
            "on-failure" => container.part("State/ExitCode").0 != 0,
            _ => false,
        };
        let is_attached = endpoint.has("");
        Self {
            is_running,
            is_restarting,
            has_restarted: container.number("RestartCount") > 0,
            started: container.time("State/StartedAt"),
            needs_restart,
            is_attached,
            has_failed_connection: is_running
                && is_attached
                && endpoint.text("EndpointID").is_empty(),
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.is_attached && !self.has_failed_connection
    }
}

impl Attachment {
    /// Reads the engine's file of a container. The API reports every address in a Swarm network as
    /// a fixed one, and only that file shows whether the user has chosen the address.
    pub(crate) fn read_stored(stored: &Document, key: &str) -> Self {
        let old = stored.part(&format!("NetworkSettings/Networks/{key}"));
        let mut endpoint = old.clone();
        for field in OPERATIONAL {
            endpoint.remove(field);
        }
        endpoint.set("MacAddress", old.part("DesiredMacAddress").0);
        let is_set = |(_, value): &(String, Document)| value.has("") && value.0 != "";
        if old.flag("IPAMOperational") || !old.entries("IPAMConfig").iter().any(is_set) {
            endpoint.set("IPAMConfig", Value::Null);
        }
        let mut saved = Document::object();
        saved.set("Name", stored.text("Name").trim_start_matches('/').into());
        saved.set("Key", key.into());
        saved.set("Runs", stored.flag("State/Running").into());
        saved.set("IsConnected", (!old.text("EndpointID").is_empty()).into());
        saved.set("Endpoint", endpoint.0);
        Self::read(&saved)
    }

    /// Reads an attachment from the record of a move.
    pub(super) fn read(saved: &Document) -> Self {
        let endpoint = saved.part("Endpoint");
        Self {
            name: saved.text("Name"),
            key: saved.text("Key"),
            runs: saved.flag("Runs"),
            is_connected: saved.flag("IsConnected"),
            is_fixed: endpoint.has("IPAMConfig"),
            fixed_ipv4: address(&endpoint.text("IPAMConfig/IPv4Address")),
            driver_options: endpoint.entries("DriverOpts").into_iter().map(|it| it.0).collect(),
            endpoint,
        }
    }

    pub(super) fn write(&self) -> Value {
        let mut saved = Document::object();
        saved.set("Name", self.name.as_str().into());
        saved.set("Key", self.key.as_str().into());
        saved.set("Runs", self.runs.into());
        saved.set("IsConnected", self.is_connected.into());
        saved.set("Endpoint", self.endpoint.0.clone());
        saved.0
    }

    /// Returns the `EndpointConfig` of the request that connects the container.
    pub(crate) fn endpoint(&self) -> &Value {
        &self.endpoint.0
    }
}
