//! Reads what runs in the Swarm from its engines, and compares two observations.

use std::collections::BTreeMap;

use serde_json::{Value, json};
pub(super) use weft_agent_client::engine::swarm::{items, text};

use super::swarm::Swarm;
use super::workloads::{CRASH, fixed_address};
use crate::adoption::stack::NETWORK;

/// A running container of a service. Containers that are about to crash or to finish are omitted.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Task {
    pub(super) host: usize,
    pub(super) id: String,
    pub(super) address: String,
    command: String,
    /// The content of the local volume, which differs on each node.
    data: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Service {
    spec: Value,
    rollback_target: Value,
    pub(super) tasks: Vec<Task>,
}

/// A standalone container.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Container {
    pub(super) runs: bool,
    /// The aliases, and the fixed address of a running container.
    settings: Value,
    /// The start time of a running container.
    started: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Observation {
    pub(super) network_id: String,
    pub(super) driver: String,
    network: Value,
    configs: Vec<String>,
    pub(super) services: BTreeMap<String, Service>,
    pub(super) containers: BTreeMap<String, Container>,
    /// A line for each run of a service that finishes.
    pub(super) runs: String,
}

impl Swarm {
    pub(super) fn observe(&self) -> Result<Observation, String> {
        let networks = self.list("/networks")?;
        let network = networks.iter().find(|it| it["Name"] == NETWORK).cloned().unwrap_or_default();
        let mut services = BTreeMap::new();
        for service in self.list("/services")? {
            let [spec, rollback_target] =
                ["Spec", "PreviousSpec"].map(|key| normalised(&service[key], &networks));
            services.insert(text(&spec["Name"]), Service { spec, rollback_target, tasks: vec![] });
        }
        let mut containers = BTreeMap::new();
        for (host, engine) in self.docker.engines.iter().enumerate().filter(|it| it.1.runs()) {
            let mut all = engine.cli.list("/containers/json?all=1").ok_or("no containers")?;
            all.sort_by_key(|container| text(&container["Id"]));
            for listed in all {
                let name = text(&listed["Labels"]["com.docker.swarm.service.name"]);
                if name.is_empty() {
                    let path = format!("/containers/{}/json", text(&listed["Id"]));
                    let (name, found) = container(&engine.cli.get(&path).ok_or("no container")?);
                    containers.insert(name, found);
                } else if let Some(service) = services.get_mut(&name) {
                    service.tasks.extend(self.task(host, &name, &listed)?);
                }
            }
        }
        let configs = self.list("/configs")?;
        let subnet = &network["IPAM"]["Config"][0]["Subnet"];
        let stack = &network["Labels"]["com.docker.stack.namespace"];
        Ok(Observation {
            network_id: text(&network["Id"]),
            driver: text(&network["Driver"]),
            network: json!([subnet, network["Attachable"], stack]),
            configs: configs.iter().map(|config| text(&config["Spec"]["Name"])).collect(),
            services,
            containers,
            runs: std::fs::read_to_string(self.docker.testbed.path("runs/log")).unwrap_or_default(),
        })
    }

    fn task(&self, host: usize, service: &str, listed: &Value) -> Result<Option<Task>, String> {
        let command = text(&listed["Command"]);
        if listed["State"] != "running" || !command.contains("httpd") {
            return Ok(None);
        }
        let mut data = None;
        if command.contains("/data/id") {
            let path = format!("h{}/var-lib/docker/volumes/{service}/_data/id", host + 1);
            data = std::fs::read_to_string(self.docker.testbed.path(&path)).ok();
            data.as_ref().filter(|it| !it.is_empty()).ok_or(format!("{service} has no data"))?;
        }
        let address = text(&listed["NetworkSettings"]["Networks"][NETWORK]["IPAddress"]);
        Ok(Some(Task { host, id: text(&listed["Id"]), address, command, data }))
    }

    /// Waits until the Swarm has nothing left to do, except to restart crashing tasks.
    pub(super) fn settled(&self) -> Observation {
        let mut last = None;
        self.until("the Swarm settles", &mut || {
            let previous = last.take();
            self.check_idle()?;
            last = Some(self.observe()?);
            previous.filter(|it| Some(it) == last.as_ref()).ok_or("it still changes".to_owned())
        })
    }

    fn check_idle(&self) -> Result<(), String> {
        let (nodes, tasks) = (self.list("/nodes")?, self.list("/tasks")?);
        let ready = Vec::from_iter(nodes.iter().filter(|it| it["Status"]["State"] == "ready"));
        for service in self.list("/services")? {
            let (name, mode) = (text(&service["Spec"]["Name"]), &service["Spec"]["Mode"]);
            let mut places = Vec::new();
            for task in tasks.iter().filter(|task| task["ServiceID"] == service["ID"]) {
                let is_assigned = !task["NodeID"].is_null();
                if is_assigned && ready.iter().all(|node| node["ID"] != task["NodeID"]) {
                    // A finished task keeps its slot when its node fails.
                    places.extend((task["Status"]["State"] == "complete").then(|| place(task)));
                    continue;
                }
                let script = task["Spec"]["ContainerSpec"]["Args"].to_string();
                let (state, desired) = (text(&task["Status"]["State"]), &task["DesiredState"]);
                let is_active = desired == "running" || desired == "ready";
                let has_ended = ["complete", "shutdown", "failed", "rejected"].contains(&&*state);
                let serves = script.contains("httpd");
                // `--force` can keep a job from running again with a constraint that no node meets.
                let has_no_node = state == "pending" && task["Status"]["Err"].is_string();
                let is_in_place = match serves {
                    true => state == "running" && desired == "running",
                    false => script.contains(CRASH) || state == "complete" || has_no_node,
                };
                if is_in_place {
                    places.push(place(task));
                } else if is_active || !has_ended {
                    return Err(format!("a task of {name} is {state}, with the goal {desired}"));
                }
            }
            places.sort();
            places.dedup();
            let replicas = mode["Replicated"]["Replicas"].as_u64().map(|count| count as usize);
            let jobs = mode["ReplicatedJob"]["TotalCompletions"].as_u64().map(|it| it as usize);
            if places.len() < replicas.or(jobs).unwrap_or(ready.len()) {
                return Err(format!("{name} lacks tasks"));
            }
            if service["UpdateStatus"]["State"] == "rollback_started" {
                return Err(format!("{name} is rolling back"));
            }
        }
        Ok(())
    }
}

/// Returns a task's slot, or the node of a global service's task.
fn place(task: &Value) -> String {
    task.get("Slot").unwrap_or(&task["NodeID"]).to_string()
}

fn container(inspected: &Value) -> (String, Container) {
    let (name, id) = (text(&inspected["Name"]).replace('/', ""), text(&inspected["Id"]));
    let runs = inspected["State"]["Running"] == true;
    let attachment = &inspected["NetworkSettings"]["Networks"][NETWORK];
    // Some engines add the short id whenever they connect a container.
    let aliases = items(&attachment["Aliases"]).filter(|alias| **alias != id[..12]);
    let address = fixed_address(&name).filter(|_| runs).map(|_| &attachment["IPAddress"]);
    let settings = json!([Vec::from_iter(aliases), address]);
    let started = runs.then(|| text(&inspected["State"]["StartedAt"]));
    (name, Container { runs, settings, started })
}

/// Replaces the ids of existing networks with their names, and removes empty values.
fn normalised(value: &Value, networks: &[Value]) -> Value {
    let is_empty = |it: &Value| it.is_null() || *it == json!({}) || *it == json!([]);
    match value {
        Value::Object(fields) => {
            let fields = fields.iter().map(|(key, it)| (key.clone(), normalised(it, networks)));
            Value::Object(fields.filter(|(_, it)| !is_empty(it)).collect())
        }
        Value::Array(all) => all.iter().map(|it| normalised(it, networks)).collect(),
        Value::String(id) => {
            networks.iter().find(|it| it["Id"] == *id).map_or(value, |it| &it["Name"]).clone()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

impl Observation {
    /// Checks that everything of `before` runs with the same definition and data. `output` is what
    /// the commands have printed, and `forfeited` has the services that `--force` may damage.
    pub(super) fn keeps(
        &self,
        before: &Self,
        output: &str,
        forfeited: &[String],
    ) -> Result<(), String> {
        same("the log of finished services", &before.runs, &self.runs)?;
        for (name, old) in &before.services {
            let new = self.services.get(name).ok_or(format!("{name} is gone"))?;
            if !forfeited.contains(name) {
                new.keeps(old, name, output)?;
            }
        }
        same("the number of services", &before.services.len(), &self.services.len())?;
        same("the network", &before.network, &self.network)?;
        same("the containers", &before.containers, &self.containers)?;
        same("the configs", &before.configs, &self.configs)
    }
}

impl Service {
    fn keeps(&self, old: &Self, name: &str, output: &str) -> Result<(), String> {
        let count = |service: &Self, task: &Task| {
            let is_same = |it: &&Task| (&it.command, &it.data) == (&task.command, &task.data);
            service.tasks.iter().filter(is_same).count()
        };
        if old.tasks.iter().any(|task| count(self, task) < count(old, task)) {
            return Err(format!("{name} ran {:?}, but runs {:?}", old.tasks, self.tasks));
        }
        same(&format!("the definition of {name}"), &old.spec, &self.spec)?;
        // A rollback may become a no-op, but only after a warning if it had an effect.
        let had_effect = !old.rollback_target.is_null() && old.rollback_target != old.spec;
        let is_named = output.lines().any(|line| line.contains("rollback") && line.contains(name));
        if self.rollback_target == self.spec && (is_named || !had_effect) {
            return Ok(());
        }
        same(&format!("the rollback target of {name}"), &old.rollback_target, &self.rollback_target)
    }
}

fn same<T: PartialEq + std::fmt::Debug>(what: &str, old: &T, new: &T) -> Result<(), String> {
    if old == new { Ok(()) } else { Err(format!("{what} has changed from {old:?} to {new:?}")) }
}
