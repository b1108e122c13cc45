//! Decides whether the network's standalone containers can be disconnected and connected again.

use weft_agent_client::docker_names::ADOPTION;

use super::Plan;
use super::concern::Kind;
use crate::adoption::swarm::{Attachment, Driver, Swarm};

/// Adds this host's containers to the plan, and refuses those of other nodes.
pub(super) fn examine(swarm: &Swarm, plan: &mut Plan) {
    let Some(old) = plan.old.clone() else { return };
    for container in &swarm.containers {
        // The engine keeps the network in use until such a container stops. Its list of containers
        // can lack the failed attachment, so the name may be only in the record.
        let known = container.attachment.as_ref().or(plan.record.containers.get(&container.id));
        if let Some(Attachment { name, .. }) = known
            && container.state.has_failed_connection
        {
            plan.concerns.add(Kind::FailedConnection, name, &format!("`docker stop {name}`"));
        }
        let Some(mut attachment) = container.attachment.clone() else { continue };
        let name = attachment.name.clone();
        plan.disconnects.push((container.id.clone(), attachment.key.clone()));
        if container.depends_on_id {
            plan.concerns.add(Kind::NetworkId, &name, "");
        }
        if plan.target == Driver::Weft {
            warn_of_options(&attachment.driver_options, &name, plan);
        }
        // An earlier run may have stopped the container, and a failed connection leaves incomplete
        // settings in the engine. So does the temporary connection that releases its task.
        if let Some(saved) = plan.record.containers.get(&container.id) {
            let runs = attachment.runs || saved.runs;
            let is_temporary = attachment.driver_options.iter().any(|key| key == ADOPTION);
            if !attachment.is_connected || is_temporary {
                attachment = saved.clone();
            }
            attachment.runs = runs;
        }
        plan.record.containers.insert(container.id.clone(), attachment);
    }
    for task in swarm.tasks.iter().filter(|task| task.may_have_container() && task.uses(&old.id)) {
        let Some(id) = &task.attached_container else { continue };
        if task.node_id == swarm.node_id && plan.record.containers.contains_key(id) {
            // The task briefly outlasts a disconnection. From Engine 29.10 on, it also remains
            // after a failed connection.
            let mut containers = swarm.containers.iter().map(|it| (&it.id, &it.state));
            if containers.any(|(own, state)| own == id && state.is_running && !state.is_attached) {
                plan.disconnects.push((id.clone(), old.spec.name.clone()));
            }
            continue;
        }
        let host = swarm.node_name(&task.node_id);
        let subject = format!("{id:.12} on {host}");
        if swarm.is_ready(&task.node_id) {
            let command = format!("`docker network disconnect {} {id:.12}`", old.spec.name);
            plan.concerns.add(Kind::ForeignContainer, &subject, &format!("{command} on `{host}`"));
        } else if task.is_desired {
            let command = format!("`docker node rm --force {host}`");
            plan.concerns.add(Kind::ContainerOnLostNode, &subject, &command);
        }
    }
}

/// Warns if a service or a container has driver options that only Weft acts on.
pub(super) fn warn_of_options(keys: &[String], name: &str, plan: &mut Plan) {
    if keys.iter().any(|key| key.starts_with("weft.")) {
        plan.concerns.add(Kind::DriverOptions, name, "");
    }
}
