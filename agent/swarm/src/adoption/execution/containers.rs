//! Disconnects this host's standalone containers from a network, and connects them again.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use tokio::time::sleep;
use weft_agent_client::client::segment;
use weft_agent_client::docker_names::ADOPTION;
use weft_agent_client::failure::Failure;

use super::wait::Wait;
use crate::Outcome;
use crate::adoption::engine::{self, Method};
use crate::adoption::plan::Plan;
use crate::adoption::swarm::{Attachment, ContainerState};
use crate::node::{LocalNode, POLL_INTERVAL};

/// How often a connection is retried if the engine does not find the network. The engine deletes
/// its copy of a Swarm network with the last local task, even while it connects a container.
const CONNECT_RETRIES: usize = 5;
/// A restarted container that has run for this many seconds is not expected to crash soon. The
/// value avoids common timeouts. After 10 s, the engine would stop doubling the restart delay.
const STABLE_UPTIME_S: u64 = 7;
/// The limit of the wait for a container that restarts faster than it can be stopped.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the Swarm may take to remove the attachment task of a disconnected container.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn disconnect(node: &mut LocalNode, plan: &Plan) -> Outcome {
    for (id, key) in &plan.disconnects {
        let name = plan.record.containers.get(id).map_or(id, |saved| &saved.name);
        node.step(format!("disconnecting the container `{name}`"));
        let Some(state) = settled(node, id, key).await? else { continue };
        if state.is_running && !state.is_attached {
            if !keeps_attachment_task(node, plan, id).await? {
                continue;
            }
            // The engine releases that task only at the end of a successful connection.
            let path = format!("/networks/{}/connect", segment(key));
            let body = json!({"Container": id, "EndpointConfig": {"DriverOpts": {ADOPTION: ""}}});
            engine::require(node, Method::Post(Some(&body)), &path).await.map_err(|error| {
                Failure::failed(format!("cannot release the attachment task of `{name}`: {error}"))
                    .with_hint("start the agent if it is stopped, or else restart Docker")
            })?;
        }
        let path = format!("/networks/{}/disconnect", segment(key));
        let body = json!({"Container": id, "Force": true});
        engine::request(node, Method::Post(Some(&body)), &path).await.map_err(|error| {
            Failure::failed(format!("cannot disconnect the container `{name}`: {error}"))
                .with_hint(format!("run `docker stop {name}`"))
        })?;
    }
    Ok(())
}

/// Returns whether a disconnected container keeps its attachment task in the old network, as it
/// does after a failed connection from Engine 29.10 on.
async fn keeps_attachment_task(node: &mut LocalNode, plan: &Plan, id: &str) -> Outcome<bool> {
    let Some(old) = &plan.old else { return Ok(false) };
    let mut wait = Wait::new();
    while wait.elapsed() < DETACH_TIMEOUT {
        let tasks = engine::workload(node).await?.tasks;
        let mut own = tasks.iter().filter(|task| task.attached_container.as_deref() == Some(id));
        if !own.any(|task| task.may_have_container() && task.uses(&old.id)) {
            return Ok(false);
        }
        wait.pause(node, "the Swarm to detach a container".to_owned()).await;
    }
    Ok(true)
}

/// Connects the selected containers, unless they are gone. One container's failure does not keep
/// the others disconnected.
pub(super) async fn connect(
    node: &mut LocalNode,
    plan: &Plan,
    selects: fn(&Attachment) -> bool,
) -> Outcome {
    let (network, mut outcome) = (&plan.new.name, Ok(()));
    for (id, saved) in plan.record.containers.iter().filter(|(_, saved)| selects(saved)) {
        let connected = connect_one(node, network, id, saved).await.map_err(|error| {
            let (name, address) = (&saved.name, saved.fixed_ipv4.map(|it| format!(" with {it}")));
            let address = address.unwrap_or_default();
            Failure::failed(format!("cannot connect the container `{name}`{address}: {error}"))
                .with_hint(format!("if that persists, connect or remove `{name}` by hand"))
        });
        outcome = outcome.and(connected);
    }
    outcome
}

async fn connect_one(node: &mut LocalNode, network: &str, id: &str, saved: &Attachment) -> Outcome {
    let Some(state) = settled(node, id, network).await? else { return Ok(()) };
    if !state.is_connected() {
        node.step(format!("connecting the container `{}`", saved.name));
        let body = json!({"Container": id, "EndpointConfig": saved.endpoint()});
        let (path, mut retries) = (format!("/networks/{}/connect", segment(network)), 0);
        while engine::request(node, Method::Post(Some(&body)), &path).await?.is_none() {
            if retries == CONNECT_RETRIES {
                return Err(Failure::failed("Docker does not find the network"));
            }
            retries += 1;
            sleep(POLL_INTERVAL).await;
        }
    }
    // Start what the engine would have restarted, but no job that has ended by itself.
    if state.needs_restart && !state.is_running && saved.runs {
        node.step(format!("starting the container `{}`", saved.name));
        engine::require(node, Method::Post(None), &format!("/containers/{id}/start")).await?;
    }
    Ok(())
}

/// Inspects a container until it is unlikely to crash soon. Stops a container that is waiting for a
/// restart, because a change of its networks in that state fails or breaks its next start.
async fn settled(node: &LocalNode, id: &str, network: &str) -> Outcome<Option<ContainerState>> {
    let mut wait = Wait::new();
    while let Some(state) = engine::container(node, id, network).await? {
        if state.is_restarting {
            engine::request(node, Method::Post(None), &format!("/containers/{id}/stop")).await?;
        }
        let is_stable = Timestamp::now().as_second().abs_diff(state.started) > STABLE_UPTIME_S;
        if is_stable || !state.is_running || !state.has_restarted || wait.elapsed() > SETTLE_TIMEOUT
        {
            return Ok(Some(state));
        }
        wait.pause(node, "a restarted container to stabilise".to_owned()).await;
    }
    Ok(None)
}
