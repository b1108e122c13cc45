//! `weft swarm adopt`: replaces a Swarm network with one of the same name and another driver
//! (ADR 82). Each step reads the engine and changes only what is still missing, so the same steps
//! start a move, resume it and reverse it.

mod checks;
mod containers;
mod network;
mod services;

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};
use weft_agent_client::engine::swarm::{items, text};
use weft_agent_client::failure::Failure;

pub use self::network::Driver;
use crate::Outcome;
use crate::node::{LocalNode, POLL_INTERVAL};

/// The name of the Swarm config that records an unfinished move. Only one network moves at a time.
const NAME: &str = "weft-adoption";
/// The label with the state on that config and on stopped services. Agents reserve `weft.*`.
const LABEL: &str = NAME;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The limit of each wait. Tasks can take minutes to stop, or to pass their health checks.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

type Names = Vec<Value>;

/// The work that remains to move a network to another driver.
#[derive(Debug)]
pub struct Adoption {
    /// The original `Overlay`, the `Host` and its `Containers`, and each service's `Tasks`.
    record: Value,
    /// The version of the config with the record, if an earlier run has created it.
    version: Option<u64>,
    /// The network to remove, or `null` if it is gone.
    old: Value,
    /// The request that creates the new network.
    new: Value,
    /// The services that use the old network, or that an earlier run has stopped.
    services: Vec<Value>,
    /// This host's containers in the old network, by id.
    attached: Map<String, Value>,
}

impl Adoption {
    /// Reads the network and its users. Returns `None` if the move is already complete.
    pub async fn read(node: &LocalNode, name: &str, target: Driver) -> Outcome<Option<Self>> {
        node.require_manager()?;
        let current = network::find(node, name).await?;
        let config = Value::from(node.engine.find::<Value>(&format!("/configs/{NAME}")).await?);
        let wrap = |overlay: Value| json!({"Overlay": overlay, "Host": node.host.name});
        let fresh = || network::overlay_of(name, &current).map(wrap);
        let mut record = saved(&config["Spec"], LABEL).map_or_else(fresh, Ok)?;
        checks::resumption(node, name, &record).await?;
        // A platform can create its own overlay while the network is missing.
        let is_foreign =
            target == Driver::Overlay && !network::is_same(&current, &record["Overlay"]);
        let old = if Driver::of(&current) == target && !is_foreign { Value::Null } else { current };
        let version = config["Version"]["Index"].as_u64();
        if old.is_null() && version.is_none() {
            return Ok(None);
        }
        let services = services::affected(node, &old["Id"]).await?;
        let tasks = services::tasks(node).await?;
        for service in &services {
            let count = &mut record["Tasks"][text(&service["ID"])];
            *count = count.as_u64().unwrap_or(services::running(service, &tasks)).into();
        }
        let attached = containers::attached(node, &old).await?;
        for (id, container) in &attached {
            // An earlier run may have stopped the container, and a failed connection leaves
            // incomplete settings in the engine.
            let saved = &mut record["Containers"][id];
            if saved.is_null() || container["IsConnected"] == true {
                *saved = container.clone();
            }
            saved["Runs"] = (saved["Runs"] == true || container["Runs"] == true).into();
        }
        let new = network::request(node, &record["Overlay"], target).await?;
        let adoption = Self { record, version, old, new, services, attached };
        checks::users(node, &adoption, &tasks).await?;
        checks::connections(node, &adoption).await?;
        Ok(Some(adoption))
    }

    /// Checks that all nodes can run the new network, and describes the move.
    pub async fn plan(&self, node: &LocalNode) -> Outcome<String> {
        if self.version.is_none() {
            node.show_progress("checking all nodes");
            if Driver::of(&self.new) == Driver::Weft {
                checks::nodes(node, &self.new).await?;
            }
            checks::stopped_users(node, &self.new).await?;
        }
        let [name, driver] = ["Name", "Driver"].map(|key| text(&self.new[key]));
        let subnets = list(items(&self.new["IPAM"]["Config"]).map(|one| &one["Subnet"]));
        let mode = if network::is_encrypted(&self.new) { "encrypted" } else { "unencrypted" };
        let services = list(self.services.iter().map(|service| &service["Spec"]["Name"]));
        let containers = list(fields(&self.record["Containers"]).map(|(_, one)| &one["Name"]));
        // A rough estimate: Swarm's own delays, and the time to stop and start a small container.
        let downtime_s = 6 + (self.services.len() + self.attached.len()) / 2;
        Ok(format!(
            "plan: move `{name}` ({subnets}, {mode}) to the driver `{driver}`\n\
             - restart these services, possibly on other nodes: {services}\n\
             - reconnect these containers: {containers}\n\
             expected downtime: about {downtime_s} s, more if applications stop or start slowly"
        ))
    }

    /// Moves the network, and waits until the services run again.
    pub async fn run(&self, node: &mut LocalNode) -> Outcome {
        let data = BASE64_STANDARD.encode("`weft swarm adopt` needs this config to continue.\n");
        let spec = json!({"Name": NAME, "Data": data, "Labels": {LABEL: self.record.to_string()}});
        let update = self.version.map(|it| format!("/configs/{NAME}/update?version={it}"));
        node.step(format!("saving the attachments in the config `{NAME}`"));
        node.engine.send(update.as_deref().unwrap_or("/configs/create"), &spec).await?;
        let hint = "the move is unfinished; repeat `weft swarm adopt` with or without --undo";
        self.replace(node).await.map_err(|failure| failure.with_hint(hint))?;
        let started = services::await_started(node, &self.record["Tasks"]).await;
        // A container may exit until the services run, and the engine can fail to restart it.
        let connected = containers::connect(node, &self.record, |_| true).await;
        connected.map_err(|failure| failure.with_hint(hint))?;
        let host = text(&self.record["Host"]);
        if host != node.host.name && fields(&self.record["Containers"]).next().is_some() {
            let hint =
                format!("repeat this command there; if it is gone, run `docker config rm {NAME}`");
            let error = format!("the services have moved, but not the containers on `{host}`");
            return Err(Failure::failed(error).with_hint(hint));
        }
        node.step(format!("removing the config `{NAME}`"));
        node.engine.delete(&format!("/configs/{NAME}")).await?;
        let hint = "the network has moved; see `docker service ps --no-trunc SERVICE`";
        started.map_err(|failure| failure.with_hint(hint))
    }

    async fn replace(&self, node: &mut LocalNode) -> Outcome {
        let (old, name) = (&self.old["Id"], text(&self.new["Name"]));
        services::stop(node, old, &name).await?;
        containers::disconnect(node, &self.attached).await?;
        // A new task must not share a volume with its predecessor. An engine also cannot create the
        // new network while it has a container in the old one.
        services::await_stopped(node, old).await?;
        services::detach(node, old).await?;
        network::replace(node, old, &self.new).await?;
        // Connect containers with fixed addresses first, before the Swarm gives those to others.
        let fixed = containers::connect(node, &self.record, Value::is_object).await;
        let restored = services::restore(node).await;
        containers::connect(node, &self.record, Value::is_null).await.and(fixed).and(restored)?;
        services::reset_rollback(node).await
    }
}

/// Waits until `pending` returns no names, and shows them while the wait lasts.
async fn wait(node: &LocalNode, event: &str, pending: impl AsyncFn() -> Outcome<Names>) -> Outcome {
    let (start, mut shown) = (Instant::now(), (Instant::now(), String::new()));
    loop {
        let names = pending().await?;
        let message = format!("waiting for {} to {event}", list(&names));
        if names.is_empty() {
            return Ok(());
        } else if start.elapsed() >= WAIT_TIMEOUT {
            return Err(Failure::failed(format!("timed out {message}")));
        } else if shown.0.elapsed() >= PROGRESS_INTERVAL && shown.1 != message {
            node.show_progress(&message);
            shown = (Instant::now(), message);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Parses the JSON that this command has saved in a label.
fn saved(object: &Value, label: &str) -> Option<Value> {
    serde_json::from_str(object["Labels"][label].as_str()?).ok().filter(Value::is_object)
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn list<'a>(names: impl IntoIterator<Item = &'a Value>) -> String {
    let mut names: Vec<String> = names.into_iter().map(text).collect();
    names.sort();
    names.dedup();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}
