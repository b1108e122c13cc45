//! Checks the Swarm networks that do not work on a mesh node (ADR 101).

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::{Condition, Finding};

/// Reports a network whose tasks this node refuses. The Swarm keeps scheduling them here.
pub fn refused_tasks(network: &str) -> Finding {
    let detail = format!(
        "the Swarm's containers in `{network}` cannot start here, because a mesh node can use only \
         encrypted networks"
    );
    let hint = format!("run `weft network encrypt {network}`");
    Finding::fail(Condition::MeshTasksRefused(network), detail, hint)
}

/// Reports the containers in one of Docker's overlay networks, on a worker behind NAT.
pub fn in_overlay(network: &str, is_ingress: bool, containers: &[String]) -> Finding {
    let detail = format!(
        "Docker's overlay `{network}` does not cross this host's NAT, so other sites cannot reach {}",
        abridged(containers)
    );
    let hint = if is_ingress {
        "publish the service's ports with the label `weft.publish`".to_owned()
    } else {
        format!("run `weft swarm adopt {network}` on a manager")
    };
    let hint = format!("{hint}, or keep the service off this node with a constraint");
    Finding::warn(Condition::MeshOverlayUsed(network), detail, hint)
}
