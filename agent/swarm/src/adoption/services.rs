//! Stops the services of a network, detaches them, and restores them. The update that stops a
//! service also saves its mode and networks in a label.

use serde_json::{Value, json};
use weft_agent_client::client::segment;
use weft_agent_client::engine::swarm::{items, text};

use super::{LABEL, Outcome, saved, wait};
use crate::node::LocalNode;

/// A constraint that no node meets. It stops a global service, which cannot be scaled.
const NO_NODE: &str = "node.id==weft-adoption";
/// The states in which a task can have a container.
const ASSIGNED: [&str; 6] = ["assigned", "accepted", "preparing", "ready", "starting", "running"];
/// Attempts to update a service. The Swarm updates it too, for example to allocate a virtual IP.
const ATTEMPTS: usize = 5;

/// Lists the services that use a network, or that an earlier run has stopped.
pub(super) async fn affected(node: &LocalNode, network: &Value) -> Outcome<Vec<Value>> {
    let all = node.engine.read::<Vec<Value>>("/services").await?.into_iter();
    Ok(all.filter(|one| is_stopped(&one["Spec"]) || uses(&one["Spec"], network)).collect())
}

/// Lists the active tasks, including those that attach standalone containers to networks.
pub(super) async fn tasks(node: &LocalNode) -> Outcome<Vec<Value>> {
    let filter = segment(r#"{"runtime":["container","attachment"]}"#);
    let mut all: Vec<Value> = node.engine.read(&format!("/tasks?filters={filter}")).await?;
    all.retain(|task| ASSIGNED.iter().any(|state| task["Status"]["State"] == *state));
    Ok(all)
}

/// Counts a service's running tasks, without the surplus of a rolling update.
pub(super) fn running(service: &Value, tasks: &[Value]) -> u64 {
    let runs = |it: &Value| it["DesiredState"] == "running" && it["Status"]["State"] == "running";
    let count = tasks.iter().filter(|it| it["ServiceID"] == service["ID"] && runs(it)).count();
    service["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(u64::MAX).min(count as u64)
}

pub(super) async fn stop(node: &mut LocalNode, network: &Value, name: &str) -> Outcome {
    let stop = |service: &Value| {
        let mut spec = service["Spec"].clone();
        if !is_stopped(&spec) && uses(&spec, network) {
            let mut all = networks(&spec);
            // The Swarm cannot update the deprecated field that older clients use instead.
            spec["TaskTemplate"]["Networks"] = all.clone().into();
            let own = all.iter_mut().filter(|one| one["Target"] == *network);
            own.for_each(|attachment| attachment["Target"] = name.into());
            let before = json!({"Mode": spec["Mode"], "Networks": all});
            spec["Labels"][LABEL] = before.to_string().into();
        }
        saved(&spec, LABEL)?;
        match spec.pointer_mut("/Mode/Replicated/Replicas") {
            Some(replicas) => *replicas = 0.into(),
            None => constrain(&mut spec, Some(NO_NODE)),
        }
        Some(spec).filter(|spec| *spec != service["Spec"])
    };
    update(node, "stopping", &stop).await
}

/// Waits until neither the network nor a stopped service has a task, except on failed nodes.
pub(super) async fn await_stopped(node: &LocalNode, network: &Value) -> Outcome {
    let (services, nodes) = (affected(node, network).await?, node.engine.swarm_nodes().await?);
    let name = |task: Value| {
        nodes.iter().find(|one| one.is_ready && task["NodeID"] == one.id)?;
        let service = services.iter().find(|service| service["ID"] == task["ServiceID"]);
        let other = uses(&task["Spec"], network).then(|| "containers".into());
        service.map(|service| service["Spec"]["Name"].clone()).or(other)
    };
    wait(node, "stop", async || Ok(tasks(node).await?.into_iter().filter_map(name).collect())).await
}

pub(super) async fn detach(node: &mut LocalNode, network: &Value) -> Outcome {
    let detach = |service: &Value| {
        let spec = &service["Spec"];
        let mut spec = (is_stopped(spec) && uses(spec, network)).then(|| spec.clone())?;
        let others = networks(&spec).into_iter().filter(|one| one["Target"] != *network);
        spec["TaskTemplate"]["Networks"] = others.collect();
        spec["Networks"] = Value::Null;
        Some(spec)
    };
    update(node, "detaching", &detach).await
}

pub(super) async fn restore(node: &mut LocalNode) -> Outcome {
    let start = |service: &Value| {
        let (mut spec, before) = (service["Spec"].clone(), saved(&service["Spec"], LABEL)?);
        constrain(&mut spec, None);
        spec["Mode"] = before["Mode"].clone();
        spec["TaskTemplate"]["Networks"] = before["Networks"].clone();
        spec["Labels"].as_object_mut()?.remove(LABEL);
        Some(spec)
    };
    update(node, "starting", &start).await
}

/// Repeats the last update, because `docker service rollback` would otherwise stop the service.
pub(super) async fn reset_rollback(node: &mut LocalNode) -> Outcome {
    let repeat = |one: &Value| is_stopped(&one["PreviousSpec"]).then(|| one["Spec"].clone());
    update(node, "resetting the rollback of", &repeat).await
}

/// Waits until each service runs as many tasks as `counts` has for its id.
pub(super) async fn await_started(node: &LocalNode, counts: &Value) -> Outcome {
    let pending = async || {
        let all: Vec<Value> = node.engine.read("/services").await?;
        let tasks = tasks(node).await?;
        let is_late = |one: &&Value| counts[text(&one["ID"])].as_u64() > Some(running(one, &tasks));
        Ok(all.iter().filter(is_late).map(|service| service["Spec"]["Name"].clone()).collect())
    };
    wait(node, "start", pending).await
}

/// Returns a service's new specification, or `None` to leave the service alone.
type Change<'a> = &'a dyn Fn(&Value) -> Option<Value>;

/// One service's rejected update does not keep the others from theirs.
async fn update(node: &mut LocalNode, verb: &str, change: Change<'_>) -> Outcome {
    let (all, mut outcome): (Vec<Value>, Outcome) = (node.engine.read("/services").await?, Ok(()));
    for listed in all.iter().filter(|service| change(service).is_some()) {
        node.step(format!("{verb} the service `{}`", text(&listed["Spec"]["Name"])));
        let path = format!("/services/{}", text(&listed["ID"]));
        for attempt in 1..=ATTEMPTS {
            let Some(service) = node.newest_api.find::<Value>(&path).await? else { break };
            let Some(spec) = change(&service) else { break };
            let path = format!("{path}/update?version={}", service["Version"]["Index"]);
            match node.newest_api.send(&path, &spec).await {
                Err(error) if attempt == ATTEMPTS => outcome = outcome.and(Err(error.into())),
                Err(_) => {}
                Ok(_) => break,
            }
        }
    }
    outcome
}

fn constrain(spec: &mut Value, added: Option<&str>) {
    let constraints = &mut spec["TaskTemplate"]["Placement"]["Constraints"];
    let own = items(constraints).filter(|one| **one != NO_NODE).cloned();
    *constraints = own.chain(added.map(Value::from)).collect();
}

/// Returns the networks in the specification of a service or a task.
fn networks(spec: &Value) -> Vec<Value> {
    let current: Vec<Value> = items(&spec["TaskTemplate"]["Networks"]).cloned().collect();
    if current.is_empty() { items(&spec["Networks"]).cloned().collect() } else { current }
}

pub(super) fn uses(spec: &Value, network: &Value) -> bool {
    networks(spec).iter().any(|one| one["Target"] == *network)
}

fn is_stopped(spec: &Value) -> bool {
    saved(spec, LABEL).is_some()
}
