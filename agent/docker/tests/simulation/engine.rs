//! A model engine's state, and the JSON that describes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde_json::{Map, Value, json};
use weft_agent_client::docker_networks::{CLUSTER_NETWORK_OPTION, DOCKER_OPTION};
use weft_api::{EndpointId, NetworkId};

use crate::rebuild::Absence;
use crate::swarm::Task;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Running,
    /// The engine has closed its socket, but still serves its connections.
    Stopping,
    Stopped,
}

#[derive(Debug, Default)]
pub(crate) struct Engine {
    pub(crate) phase: Phase,
    /// The number of restarts.
    pub(crate) run: u64,
    /// The engine behaves like version 28 instead of 20.10: it reports `DNSNames`, disconnects a
    /// container before `die`, and closes idle connections as soon as it begins to stop.
    pub(crate) is_modern: bool,
    /// systemd holds the socket. Otherwise, the agent connects through a proxy.
    pub(crate) is_activated: bool,
    pub(crate) has_live_restore: bool,
    pub(crate) absence: Option<Absence>,
    pub(crate) containers: BTreeMap<u64, Container>,
    /// The local networks.
    pub(crate) networks: Vec<Network>,
    /// The events of the current run.
    pub(crate) events: Vec<(Instant, Event)>,
    /// The names of the plugin calls.
    pub(crate) calls: Vec<&'static str>,
    /// The endpoints whose sandbox is gone.
    pub(crate) released: BTreeSet<EndpointId>,
}

#[derive(Debug, Clone)]
pub(crate) struct Event {
    pub(crate) json: Value,
    /// For `die`, the endpoints that the container had.
    pub(crate) exited: Vec<EndpointId>,
}

#[derive(Debug, Clone)]
pub(crate) struct Network {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) target: NetworkId,
    pub(crate) pool: IpNetwork,
    pub(crate) is_swarms: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Attachment {
    pub(crate) network: Network,
    pub(crate) endpoint: EndpointId,
    /// Set once the endpoint has joined the sandbox.
    pub(crate) address: Option<IpNetwork>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    #[default]
    Exited,
    /// Inspections wait, and lists omit the container.
    Starting,
    Running,
}

#[derive(Debug, Default)]
pub(crate) struct Container {
    pub(crate) key: u64,
    pub(crate) name: String,
    /// The aliases in the network `blue`.
    pub(crate) aliases: Vec<String>,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) state: State,
    /// Identifies the current run.
    pub(crate) run: u64,
    /// `None` without a health check.
    pub(crate) health: Option<&'static str>,
    pub(crate) is_paused: bool,
    pub(crate) is_stopping: bool,
    pub(crate) attachments: Vec<Attachment>,
    pub(crate) task: Option<Task>,
}

/// Returns an id of 64 digits whose short form is unique.
pub(crate) fn long_id(key: u64) -> String {
    format!("{key:012x}{:052x}", 0)
}

impl Event {
    pub(crate) fn new(kind: &str, action: &str, id: &str, attributes: &Value) -> Self {
        let actor = json!({"ID": id, "Attributes": attributes});
        Self { json: json!({"Type": kind, "Action": action, "Actor": actor}), exited: Vec::new() }
    }
}

impl Engine {
    pub(crate) fn running(&self) -> impl Iterator<Item = &Container> {
        self.containers.values().filter(|container| container.state == State::Running)
    }

    pub(crate) fn attachments(&self) -> impl Iterator<Item = &Attachment> {
        self.containers.values().flat_map(|container| &container.attachments)
    }

    pub(crate) fn network(&self, name: &str) -> Option<Network> {
        self.networks.iter().find(|network| network.name == name).cloned()
    }

    pub(crate) fn find(&self, id: &str) -> Option<&Container> {
        self.containers.get(&u64::from_str_radix(id.get(..12)?, 16).ok()?)
    }

    /// `GET /containers/json`.
    pub(crate) fn list(&self) -> Value {
        self.running().map(Container::summary).collect()
    }

    /// `GET /containers/json?all=1`, with the filter for Compose's containers.
    pub(crate) fn list_projects(&self) -> Value {
        let all = self.containers.values();
        all.filter(|it| it.labels.contains_key("com.docker.compose.oneoff"))
            .map(Container::summary)
            .collect()
    }
}

impl Network {
    /// An item of `GET /networks`.
    pub(crate) fn json(&self) -> Value {
        let (scope, containers, labels) = match self.is_swarms {
            true => ("swarm", Value::Null, Value::Null),
            false => ("local", json!({}), json!({DOCKER_OPTION: "true"})),
        };
        json!({
            "Name": self.name, "Id": self.id, "Scope": scope, "Driver": "weft", "Internal": false,
            "IPAM": {"Config": [{"Subnet": self.pool.to_string()}]},
            "Containers": containers, "Labels": labels,
            "Options": {CLUSTER_NETWORK_OPTION: self.target.to_string()},
        })
    }
}

impl Attachment {
    pub(crate) fn sandbox(&self) -> String {
        format!("/netns/{}", self.endpoint)
    }
}

impl Container {
    pub(crate) fn id(&self) -> String {
        long_id(self.key)
    }

    pub(crate) fn joined(&self) -> impl Iterator<Item = &Attachment> {
        self.attachments.iter().filter(|attachment| attachment.address.is_some())
    }

    pub(crate) fn is_unhealthy(&self) -> bool {
        self.is_paused || self.health == Some("unhealthy")
    }

    /// The aliases and the short id.
    pub(crate) fn aliases_in(&self, network: &Network) -> Vec<String> {
        let own = self.aliases.iter().filter(|_| network.name == "blue");
        own.cloned().chain([format!("{:012x}", self.key)]).collect()
    }

    /// `GET /containers/ID/json`.
    pub(crate) fn inspection(&self, engine: &Engine) -> Value {
        let mut state = json!({
            "Running": self.state == State::Running, "Paused": self.is_paused, "Restarting": false,
            "StartedAt": format!("{:020}", self.run),
        });
        if let Some(status) = self.health {
            state["Health"] = json!({"Status": status});
        }
        let mut networks = self.networks();
        for Attachment { network, .. } in self.joined() {
            let (mut aliases, settings) = (self.aliases_in(network), &mut networks[&network.name]);
            if engine.is_modern {
                settings["DNSNames"] = [&self.name].into_iter().chain(&aliases).cloned().collect();
                aliases.pop();
            }
            settings["Aliases"] = aliases.into();
        }
        json!({
            "Id": self.id(), "Name": format!("/{}", self.name), "State": state,
            "HostConfig": {"NetworkMode": "default"},
            "Config": {"Labels": self.labels},
            "NetworkSettings": {"Ports": {}, "Networks": networks},
        })
    }

    fn summary(&self) -> Value {
        let status = match (self.is_paused, self.health) {
            (true, _) => "Up 2 seconds (Paused)".to_owned(),
            (false, Some("starting")) => "Up 2 seconds (health: starting)".to_owned(),
            (false, Some(health)) => format!("Up 2 seconds ({health})"),
            (false, None) => "Up 2 seconds".to_owned(),
        };
        json!({
            "Id": self.id(), "Names": [format!("/{}", self.name)], "Status": status,
            "NetworkSettings": {"Networks": self.networks()},
        })
    }

    fn networks(&self) -> Value {
        let all = self.joined().map(|Attachment { network, endpoint, address }| {
            let settings = json!({
                "NetworkID": network.id, "EndpointID": endpoint.to_string(), "Aliases": null,
                "IPAddress": address.map(|address| address.ip()),
            });
            (network.name.clone(), settings)
        });
        all.collect::<Map<_, _>>().into()
    }
}
