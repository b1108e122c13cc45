//! Removes the old network, and creates the new one.

use std::time::Duration;

use weft_agent_client::failure::Failure;

use super::wait::Wait;
use crate::Outcome;
use crate::adoption::checks;
use crate::adoption::engine::{self, Method};
use crate::adoption::plan::Plan;
use crate::adoption::swarm::Driver;
use crate::node::LocalNode;

/// The limit of each wait. The relay plugin can wait for its agent for 60 s.
const TIMEOUT: Duration = Duration::from_secs(75);

pub(super) async fn remove(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let Some(old) = &plan.old else { return Ok(()) };
    let name = &old.spec.name;
    // The leader or its agent may have changed while the tasks stopped.
    if plan.needs_leader() {
        checks::leader(node, &engine::workload(node).await?.nodes).await?;
    }
    node.step(format!("removing the old network `{name}`"));
    engine::request(node, Method::Delete, &format!("/networks/{}", old.id)).await.map(drop)
}

pub(super) async fn create(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let (name, mut wait) = (&plan.new.name, Wait::new());
    let is_old = |id: &str| plan.old.as_ref().is_some_and(|old| old.id == id);
    loop {
        let event = match engine::network(node, name).await? {
            // This host's engine lists a removed network until it has deleted its own copy.
            Some(network) if is_old(&network.id) && wait.elapsed() >= TIMEOUT => {
                let error = format!("this host's engine still has the removed network `{name}`");
                return Err(Failure::failed(error).with_hint("restart Docker on this host"));
            }
            Some(network) if is_old(&network.id) => "be removed",
            Some(network) if network.driver() != plan.target => {
                let error = format!("another program has created the network `{name}`");
                return Err(Failure::failed(error).with_hint("stop that program"));
            }
            Some(network) if network.is_allocated() => return Ok(()),
            _ if wait.elapsed() >= TIMEOUT => return Err(unallocated(node, plan).await),
            Some(_) => "get its new driver",
            None => {
                node.step(format!("creating the new network `{name}`"));
                let body = Method::Post(Some(plan.new.json()));
                engine::require(node, body, "/networks/create").await?;
                continue;
            }
        };
        wait.pause(node, format!("{name} to {event}")).await;
    }
}

async fn unallocated(node: &LocalNode, plan: &Plan) -> Failure {
    let nodes = engine::workload(node).await.map(|swarm| swarm.nodes).unwrap_or_default();
    let leader = nodes.iter().find(|one| one.is_leader).map_or("the leader", |one| &one.name);
    let error = format!("the Swarm's leader does not allocate the network `{}`", plan.new.name);
    match plan.target {
        Driver::Weft => {
            Failure::failed(format!("{error}, because Weft refuses it or is not running"))
                .with_hint(format!("run `weft doctor` on `{leader}`"))
        }
        Driver::Overlay => Failure::failed(format!("{error}, because its subnet is still in use"))
            .with_hint(format!("run `systemctl restart docker` on `{leader}`")),
    }
}
