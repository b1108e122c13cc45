//! Disconnects this host's standalone containers from a network, and connects them again.

use std::{fs, sync::Once, time::Duration};

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use tokio::time::sleep;
use weft_agent_client::client::segment;
use weft_agent_client::docker_names::SHORT_ID_LENGTH;
use weft_agent_client::engine::{EngineError, swarm::text};
use weft_agent_client::failure::Failure;

use super::{Outcome, POLL_INTERVAL, fields};
use crate::node::LocalNode;

/// How often a connection is retried if the engine does not find the network. The engine deletes
/// its copy of a Swarm network with the last local task, even while it connects a container.
const CONNECT_RETRIES: usize = 5;
/// A restarted container that has run for this long is not expected to crash soon. The value avoids
/// common timeouts. It is below 10 s, after which the engine stops doubling the restart delay.
const STABLE_UPTIME: Duration = Duration::from_secs(7);

type Filter = fn(&Value) -> bool;

/// Describes the running and stopped containers of a network, by id.
pub(super) async fn attached(node: &LocalNode, network: &Value) -> Outcome<Map<String, Value>> {
    let (mut attached, network_id) = (Map::new(), text(&network["Id"]));
    let is_id = |key: &str| key.len() >= SHORT_ID_LENGTH && network_id.starts_with(key);
    for listed in node.engine.read::<Vec<Value>>("/containers/json?all=1").await? {
        let is_task = !listed["Labels"]["com.docker.swarm.task.id"].is_null();
        let mut all = fields(&listed["NetworkSettings"]["Networks"]).map(|(key, _)| key);
        let key = all.find(|key| network["Name"] == **key || is_id(key));
        let Some(key) = key.filter(|_| !is_task && listed["State"] != "dead") else { continue };
        // The API reports every address in a Swarm network as a fixed one. Only the engine's file
        // shows whether the user chose the address.
        let id = text(&listed["Id"]);
        let path = node.host.docker_root_dir.join(format!("containers/{id}/config.v2.json"));
        let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let stored: Value = read.map_err(|error| {
            Failure::failed(format!("cannot read `{}`: {error}", path.display()))
                .with_hint("run this command as root, with access to Docker's data directory")
        })?;
        let name = text(&stored["Name"]).replace('/', "");
        if is_id(&text(&listed["HostConfig"]["NetworkMode"])) {
            return Err(Failure::failed(format!("container `{name}` depends on the network's ID"))
                .with_hint("create the container again, with the network's name in --network"));
        }
        let old = &stored["NetworkSettings"]["Networks"][key];
        let has_address = fields(&old["IPAMConfig"]).any(|(_, value)| !value.is_null());
        let fixed = (has_address && old["IPAMOperational"] != true).then(|| &old["IPAMConfig"]);
        let endpoint = json!({"Aliases": old["Aliases"], "DriverOpts": old["DriverOpts"],
            "Links": old["Links"], "GwPriority": old["GwPriority"],
            "MacAddress": old["DesiredMacAddress"], "IPAMConfig": fixed});
        let container = json!({"Name": name, "Key": key, "Runs": stored["State"]["Running"],
            "IsConnected": old["EndpointID"] != "", "Endpoint": endpoint});
        attached.insert(id, container);
    }
    Ok(attached)
}

pub(super) async fn disconnect(node: &mut LocalNode, attached: &Map<String, Value>) -> Outcome {
    for (id, saved) in attached {
        node.step(format!("disconnecting the container `{}`", text(&saved["Name"])));
        let Some(_) = settled(node, id).await? else { continue };
        let path = format!("/networks/{}/disconnect", segment(&text(&saved["Key"])));
        node.engine.send(&path, &json!({"Container": id, "Force": true})).await?;
    }
    Ok(())
}

/// Connects the saved containers whose `IPAMConfig` matches `selects`, unless they are gone. One
/// container's failure does not keep the others disconnected.
pub(super) async fn connect(node: &mut LocalNode, record: &Value, selects: Filter) -> Outcome {
    let (network, all) = (&text(&record["Overlay"]["Name"]), fields(&record["Containers"]));
    let mut outcome = Ok(());
    for (id, saved) in all.filter(|(_, saved)| selects(&saved["Endpoint"]["IPAMConfig"])) {
        outcome = outcome.and(connect_one(node, network, id, saved).await);
    }
    outcome
}

async fn connect_one(node: &mut LocalNode, network: &str, id: &str, saved: &Value) -> Outcome {
    let Some(container) = settled(node, id).await? else { return Ok(()) };
    let (name, state) = (text(&saved["Name"]), &container["State"]);
    let attachment = &container["NetworkSettings"]["Networks"][network];
    if attachment.is_null() || has_failed_connection(&container, network) {
        node.step(format!("connecting the container `{name}`"));
        let request = json!({"Container": id, "EndpointConfig": saved["Endpoint"]});
        let path = format!("/networks/{}/connect", segment(network));
        let mut sent = node.engine.send(&path, &request).await;
        for _ in 0..CONNECT_RETRIES {
            let Err(EngineError::Absent { .. }) = sent else { break };
            sleep(POLL_INTERVAL).await;
            sent = node.engine.send(&path, &request).await;
        }
        sent?;
    }
    // Start what the engine would have restarted, but no job that has ended by itself.
    let policy = text(&container["HostConfig"]["RestartPolicy"]["Name"]);
    let restarts = matches!(policy.as_str(), "always" | "unless-stopped")
        || (policy == "on-failure" && state["ExitCode"] != 0);
    if restarts && is_down(&container) && saved["Runs"] == true {
        node.step(format!("starting the container `{name}`"));
        node.engine.post(&format!("/containers/{id}/start")).await?;
    }
    Ok(())
}

fn is_down(container: &Value) -> bool {
    container["State"]["Running"] != true || container["State"]["Restarting"] == true
}

/// After a failed connection, the engine lists the network without an endpoint.
pub(super) fn has_failed_connection(container: &Value, network: &str) -> bool {
    !is_down(container) && container["NetworkSettings"]["Networks"][network]["EndpointID"] == ""
}

/// Inspects a container until it is unlikely to crash soon. Stops a container that is waiting for a
/// restart, because a change of its networks in that state fails or breaks its next start.
async fn settled(node: &LocalNode, id: &str) -> Outcome<Option<Value>> {
    let (path, notice) = (format!("/containers/{id}"), Once::new());
    while let Some(container) = node.engine.find::<Value>(&format!("{path}/json")).await? {
        if container["State"]["Restarting"] == true {
            node.engine.post(&format!("{path}/stop")).await?;
        }
        let start = text(&container["State"]["StartedAt"]).parse().unwrap_or_default();
        let is_stable = Timestamp::now().duration_since(start).unsigned_abs() > STABLE_UPTIME;
        if is_stable || is_down(&container) || container["RestartCount"] == 0 {
            return Ok(Some(container));
        }
        notice.call_once(|| node.show_progress("waiting for a restarted container to stabilise"));
        sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}
