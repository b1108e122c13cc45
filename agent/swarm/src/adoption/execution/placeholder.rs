//! The temporary service that makes the Swarm skip the containers' fixed addresses. Its tasks get
//! addresses, but never a node.

use std::time::Duration;

use serde_json::json;
use weft_agent_client::docker_names::ADOPTION;
use weft_agent_client::failure::Failure;

use super::services::update;
use super::wait::Wait;
use crate::Outcome;
use crate::adoption::engine::{self, Method};
use crate::adoption::plan::{Plan, is_placeholder};
use crate::adoption::swarm::{Mode, NO_NODE, Service, TaskState};
use crate::node::LocalNode;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The Swarm normally deletes the tasks within a second of scaling the service down.
const SCALE_DOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Uses up the first `count` addresses, and releases them. The service stays without replicas, so
/// that a resumed move does not skip them twice, unless only its removal releases them.
pub(super) async fn skip_addresses(node: &mut LocalNode, plan: &Plan, count: u32) -> Outcome {
    if count > 0 && find(node).await?.is_none() {
        create(node, &plan.new.name, count).await?;
    }
    let Some(service) = find(node).await? else { return Ok(()) };
    let Mode::Replicated(replicas) = service.spec.mode else { return Ok(()) };
    let is_allocated = |states: &[TaskState]| {
        states.iter().filter(|state| **state != TaskState::New).count() as u64 >= replicas
    };
    let allocated = await_tasks(node, &service, &is_allocated, TIMEOUT).await;
    let change = |it: &Service| (it.spec.mode != Mode::Replicated(0)).then(|| it.spec.scaled(0));
    update(node, "stopping", &service, &change).await?;
    let is_released = |states: &[TaskState]| states.is_empty();
    if await_tasks(node, &service, &is_released, SCALE_DOWN_TIMEOUT).await.is_err() {
        // The Swarm can keep such tasks, and their addresses, until their service is removed.
        remove(node).await?;
        await_tasks(node, &service, &is_released, TIMEOUT).await?;
    }
    allocated
}

pub(super) async fn remove(node: &mut LocalNode) -> Outcome {
    let Some(service) = find(node).await? else { return Ok(()) };
    node.step(format!("removing the service `{ADOPTION}`"));
    engine::request(node, Method::Delete, &format!("/services/{}", service.id)).await.map(drop)
}

async fn find(node: &LocalNode) -> Outcome<Option<Service>> {
    Ok(engine::service(node, ADOPTION).await?.filter(|service| is_placeholder(&service.spec)))
}

async fn create(node: &mut LocalNode, network: &str, replicas: u32) -> Outcome {
    node.step(format!("creating the service `{ADOPTION}` to skip the fixed addresses"));
    let service = json!({
        "Name": ADOPTION,
        "TaskTemplate": {
            "ContainerSpec": {"Image": ADOPTION},
            "Placement": {"Constraints": [NO_NODE]},
            "Networks": [{"Target": network}],
        },
        "Mode": {"Replicated": {"Replicas": replicas}},
        "EndpointSpec": {"Mode": "dnsrr"},
    });
    engine::require(node, Method::Post(Some(&service)), "/services/create").await.map(drop)
}

async fn await_tasks(
    node: &LocalNode,
    service: &Service,
    is_done: &dyn Fn(&[TaskState]) -> bool,
    timeout: Duration,
) -> Outcome {
    let mut wait = Wait::new();
    while wait.elapsed() < timeout {
        let swarm = engine::workload(node).await?;
        if is_done(&Vec::from_iter(swarm.tasks_of(service).iter().map(|task| task.state))) {
            return Ok(());
        }
        wait.pause(node, "the Swarm to skip the fixed addresses".to_owned()).await;
    }
    Err(Failure::failed("the Swarm's leader does not assign or release addresses")
        .with_hint("see Docker's log on the leader"))
}
